"""Feeds a served model from the node's sources, and publishes its answers as events. Read `feed.py` first."""
