"""Benchmarks of data movement in network-aware learning (Tu et al. 2020).

A plan decides whether each training example is processed on its node, sent to another node, or discarded. `scale.py`
measures how fast plans are computed.
"""
