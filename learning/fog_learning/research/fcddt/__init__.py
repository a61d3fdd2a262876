"""Decomposed training: the front of a model on the nodes with data, its trunk on one node. Read `method.py` first."""
