"""The host, which runs the tasks of one job on one node and carries out their commands. Read `host.py` first."""

from fog_common.compat.deprecation import alias_deprecated_names

alias_deprecated_names(__name__)
