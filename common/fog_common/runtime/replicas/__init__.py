"""Replicas of checkpoints on other nodes: sending them, and fetching one for a task that has moved. Read `replication.py` first."""
