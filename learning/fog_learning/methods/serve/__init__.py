"""The method that serves a model from the registry. Read `method.py` first, then `entry.py`."""
