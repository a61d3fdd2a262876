"""Network-aware learning: federated averaging over rows that move to cheaper nodes. Read `method.py` first."""
