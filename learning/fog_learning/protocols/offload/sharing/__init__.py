"""Shares a sample of each node's rows, so that all nodes can train on it (`data.shared`). Read `keeper.py` first."""
