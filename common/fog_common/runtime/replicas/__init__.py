"""Copies checkpoints to other nodes, so that a task (a job's server or trainer, say) survives the loss of its node.

It also fetches the newest checkpoint for a task that has moved. Read `replication.py` first.
"""
