"""A node as the coordinator knows it: its connection, its profile and the operators' record of it. Read `node.py` first."""

from typing import TYPE_CHECKING

from fog_common.compat.deprecation import old_names

if not TYPE_CHECKING:
    __getattr__ = old_names(__name__)
