"""Stored files, such as models and projects, and their download in chunks. Read `store.py` first, then `fetch.py`."""
