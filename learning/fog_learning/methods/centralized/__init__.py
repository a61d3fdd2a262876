"""Centralised training on the samples of all nodes, as a baseline. Read `method.py` first."""
