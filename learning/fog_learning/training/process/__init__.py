"""The process in which a user's Learner or Strategy runs. Read `parent.py`, the worker's end, and then `child.py`."""

from typing import TYPE_CHECKING

from fog_common.compat.deprecation import old_names

if not TYPE_CHECKING:
    __getattr__ = old_names(__name__)
