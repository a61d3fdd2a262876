"""Ditto: a personalised model on each node, pulled towards the shared one. Read `method.py` first."""
