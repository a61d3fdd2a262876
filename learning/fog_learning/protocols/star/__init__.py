"""Synchronous rounds between one server and its trainers. Read `descriptor.py` first."""
