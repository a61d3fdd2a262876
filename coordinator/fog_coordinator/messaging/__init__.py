"""The layer between the broker and the core, which validates and dispatches messages and encodes outgoing ones.

Read `exchange.py` first.
"""
