"""A simulated radio cell. Read `modes.py` first."""
