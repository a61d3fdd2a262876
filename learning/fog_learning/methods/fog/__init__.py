"""Fog learning (Hosseinalipour et al. 2020), which averages models in a tree of clusters. Read `method.py` first.

`root.py`, `aggregator.py` and `trainer.py` hold the state machines of the tree's root, inner nodes and leaves.
`root_channel.py` and `aggregator_channel.py` hold the parts of compression that are specific to the first two.
"""
