"""Fog learning: a tree of clusters. Read `method.py` first; `root.py`, `aggregator.py` and `trainer.py` hold the machines of its three roles."""
