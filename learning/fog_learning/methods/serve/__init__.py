"""Serving a model of the registry. Read `method.py` first, then `entry.py`."""
