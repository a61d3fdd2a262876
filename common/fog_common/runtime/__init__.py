"""The runtime for a job's tasks, each of which is a state machine.

On each node, a *host* runs these machines, checkpoints them and replicates the checkpoints.
Read `machine.py` first, then `host/host.py`.
"""
