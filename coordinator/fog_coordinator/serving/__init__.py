"""Serving jobs: their nodes, their switches to other model versions, and the splitting of a model across nodes.

Read `lifecycle.py` first.
"""
