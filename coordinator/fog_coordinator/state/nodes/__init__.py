"""A node as the coordinator knows it: its connection, its profile and the operators' record of it.

Read `node.py` first.
"""
