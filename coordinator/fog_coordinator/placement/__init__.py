"""Decides which node runs which task (docs/design/placement.md). Read `eligible.py` first, then `by_cost.py`."""
