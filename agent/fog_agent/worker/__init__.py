"""The worker process, which runs the tasks of one job on one node. Read `core.py` first, which decides. `threads.py` runs it live."""

from typing import TYPE_CHECKING

from fog_common.compat.deprecation import old_names

if not TYPE_CHECKING:
    __getattr__ = old_names(__name__)
