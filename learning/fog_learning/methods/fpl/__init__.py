"""Flexible parallel learning. `method.py` defines the method, and `methods/vertical` has its protocol."""
