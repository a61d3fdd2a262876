"""The worker process, which runs the tasks of one job on one node. Read `core.py` first, which decides. `threads.py` runs it live."""

from fog_common.compat.deprecation import keep_old_names

keep_old_names(__name__)
