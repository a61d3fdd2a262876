"""Experiments on federated learning in a radio cell (Chen et al. 2021). Read `runs.py` first.

They cover scheduling, the effect of each radio resource, and over-the-air computation.
"""
