"""What the coordinator tells a node to serve, and what the node reports back. Read `deployment.py` first."""

from fog_common.compat.deprecation import keep_old_names

keep_old_names(__name__)
