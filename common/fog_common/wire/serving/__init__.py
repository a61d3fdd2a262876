"""What a node is told to serve, and what it reports of that. Read `deployment.py` first."""

from typing import TYPE_CHECKING

from fog_common.compat.deprecation import old_names

if not TYPE_CHECKING:
    __getattr__ = old_names(__name__)
