"""Split learning on vertically divided data. `method.py` defines the method, and `research/vertical` its protocol."""
