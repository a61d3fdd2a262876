"""Decomposed training: a model's front runs on the nodes with data, its trunk on one node. Read `method.py` first."""
