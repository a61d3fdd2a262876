"""Replies as text for a person. Read `output.py` first."""
