"""Copies checkpoints to other nodes, so that a task survives the loss of its node.

It also fetches the newest checkpoint for a task that has moved. Read `replication.py` first.
"""
