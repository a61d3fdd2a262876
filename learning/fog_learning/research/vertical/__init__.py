"""Vertical federated learning: one model over several sources that see the same examples. Read `junction.py` first."""
