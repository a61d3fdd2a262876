"""The job that exports a model on a node. Read `method.py` first."""
