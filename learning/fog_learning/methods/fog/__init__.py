"""Fog learning, which averages models in a tree of clusters. Read `method.py` first.

`root.py`, `aggregator.py` and `trainer.py` hold the state machines of the three roles. `root_channel.py` and
`aggregator_channel.py` hold the parts of compression that are specific to those two roles.
"""
