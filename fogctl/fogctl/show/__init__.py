"""Formats the coordinator's replies for the terminal. Read `output.py` first."""
