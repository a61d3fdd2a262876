"""Federated multi-task learning (MOCHA): a linear model for each node, coupled by learned relations.

Read `method.py` first.
"""
