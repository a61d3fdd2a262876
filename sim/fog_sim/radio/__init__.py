"""A simulated radio cell. Read `station.py` first."""
