"""Fog learning: a tree of clusters. Read `method.py` first; `root.py`, `aggregator.py` and `trainer.py` hold the machines of its three roles.

`root_channel.py` and `aggregator_channel.py` add to a cluster's channels what only these roles do with compression.
"""
