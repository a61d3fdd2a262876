"""The daemon: it announces its node, sends heartbeats, and starts and watches workers. It imports neither numpy nor torch.

Read `core.py` first, which decides. `service.py` runs it live.
"""

from typing import TYPE_CHECKING

from fog_common.compat.deprecation import old_names

if not TYPE_CHECKING:
    __getattr__ = old_names(__name__)
