"""The runtime for a job's tasks, such as its server and its trainers, each of which is a state machine.

On each node, a *host* runs these machines, checkpoints them and replicates the checkpoints.
Read `machine.py` first, then `host/host.py`.
"""
