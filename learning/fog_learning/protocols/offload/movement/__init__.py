"""Moves training rows to the node where processing them costs least.

The method is network-aware learning (Tu et al. 2020; docs/methods/network-aware.md). Read `row_queue.py` first for the
protocol, and `problem.py` for the optimiser.
"""
