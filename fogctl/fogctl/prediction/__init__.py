"""Reads samples from files, and turns a model's outputs for them into predictions.

`fogctl predict` runs the model on this machine, and `fogctl infer` asks the nodes that serve it. Read `request_rows.py`
first.
"""
