"""Descriptions of a node's data and of a model's inputs, and the rule for when rows may move. Read `inputs.py` first."""
