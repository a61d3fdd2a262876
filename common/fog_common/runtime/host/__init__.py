"""The host, which runs the tasks of one job on one node and carries out their commands. Read `host.py` first."""

from fog_common.compat.deprecation import keep_old_names

keep_old_names(__name__)
