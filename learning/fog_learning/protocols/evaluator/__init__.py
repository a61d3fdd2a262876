"""Evaluation on a node with data, in place of the root (`evaluation.by: data_node`). Read `remote.py` first."""
