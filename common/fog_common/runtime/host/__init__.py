"""The host, which runs the tasks of one job on one node and carries out their commands. Read `host.py` first."""
