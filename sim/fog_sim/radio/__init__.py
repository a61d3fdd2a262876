"""The link modes of a simulated radio cell, which decide how the nodes' updates use its uplink.

The modes are block scheduling and over-the-air aggregation. Read `station.py` first.
"""
