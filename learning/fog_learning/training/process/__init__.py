"""The process in which a user's Learner or Strategy runs. Read `parent.py`, the worker's end, and then `child.py`."""

from fog_common.compat.deprecation import keep_old_names

keep_old_names(__name__)
