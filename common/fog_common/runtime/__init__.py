"""The task runtime, in which a host runs state machines, checkpoints them and replicates the checkpoints.

Read `machine.py` first, then `host/host.py`.
"""
