"""What the coordinator tells a node to serve, and what the node reports back. Read `deployment.py` first."""

from fog_common.compat.deprecation import alias_deprecated_names

alias_deprecated_names(__name__)
