"""Executes simulated runs, and caches their results for reuse. Read `store.py` first."""
