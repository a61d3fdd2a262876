"""What a task stores: its checkpoints, the messages and closed rounds in them, and its log. Read `record.py` first."""

from typing import TYPE_CHECKING

from fog_common.compat.deprecation import old_names

if not TYPE_CHECKING:
    __getattr__ = old_names(__name__)
