"""A job as the coordinator stores it: its tasks, rounds, log and usage, and what its workers report. Read `job.py` first."""

from typing import TYPE_CHECKING

from fog_common.compat.deprecation import old_names

if not TYPE_CHECKING:
    __getattr__ = old_names(__name__)
