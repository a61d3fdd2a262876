"""The host, which runs the tasks of one job on one node and carries out their commands. Read `host.py` first."""

from typing import TYPE_CHECKING

from fog_common.compat.deprecation import old_names

if not TYPE_CHECKING:
    __getattr__ = old_names(__name__)
