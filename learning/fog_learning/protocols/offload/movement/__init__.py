"""Rows that are processed on the node where it costs least (Tu et al., INFOCOM 2020; docs/methods/network-aware.md).

Read `row_queue.py` first for the protocol, and `problem.py` for the optimiser.
"""
