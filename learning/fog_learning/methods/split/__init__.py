"""Split learning on vertically divided data. `method.py` defines the method, and `methods/vertical` its protocol."""
