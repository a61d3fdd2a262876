"""Vertical federated learning: one model over sources that see the same examples. Read `junction.py` first."""
