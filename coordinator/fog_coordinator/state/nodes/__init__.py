"""A node as the coordinator knows it: its connection, its profile and the operators' record of it.

Read `node.py` first.
"""

from fog_common.compat.deprecation import alias_deprecated_names

alias_deprecated_names(__name__)
