"""Per-FedAvg: a shared model that each node adapts in one step. Read `method.py` first."""
