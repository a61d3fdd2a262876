"""Descriptions of a node's data and of a model's inputs, and the rule for when rows may leave a node.

Read `inputs.py` first.
"""
