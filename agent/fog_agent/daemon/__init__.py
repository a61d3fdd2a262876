"""The daemon: it announces its node, sends heartbeats, and starts and watches workers. It imports neither numpy nor torch.

Read `core.py` first, which decides. `service.py` runs it live.
"""

from fog_common.compat.deprecation import keep_old_names

keep_old_names(__name__)
