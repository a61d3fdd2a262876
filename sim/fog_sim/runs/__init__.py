"""Results of simulated runs, stored for reuse. Read `store.py` first."""
