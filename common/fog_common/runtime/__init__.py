"""The task runtime: a host runs state machines, and checkpoints and replicates them. Read `machine.py` first, then `host/host.py`."""
