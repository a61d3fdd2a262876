"""Reliable transfer of messages and blobs between hosts: chunks, acknowledgements and retries, without I/O. Read `endpoint.py` first."""
