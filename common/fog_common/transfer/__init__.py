"""Reliable transfer of messages and their blobs between nodes over MQTT.

It uses chunks, acknowledgements and retries. Nothing in this package does I/O. Read `endpoint.py` first.
"""
