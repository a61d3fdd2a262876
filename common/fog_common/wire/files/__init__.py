"""Requests for the chunks of a stored file, and the descriptions of shipped code. Read `chunks.py` first."""
