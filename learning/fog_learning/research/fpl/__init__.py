"""Flexible parallel learning. `method.py` defines the method, and `research/vertical` has its protocol."""
