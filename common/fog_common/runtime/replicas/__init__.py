"""Sends replicas of checkpoints to other nodes, and fetches a checkpoint for a task that has moved.

Read `replication.py` first.
"""
