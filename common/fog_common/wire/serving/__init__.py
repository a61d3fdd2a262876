"""What a node is told to serve, and what it reports of that. Read `deployment.py` first."""

from fog_common.compat.deprecation import keep_old_names

keep_old_names(__name__)
