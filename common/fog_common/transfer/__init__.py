"""Reliable transfer of messages and blobs between hosts, with chunks, acknowledgements and retries.

Nothing in this package does I/O. Read `endpoint.py` first.
"""
