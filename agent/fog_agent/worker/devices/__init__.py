"""Requests of devices that run no agent. Read `door.py` first."""
