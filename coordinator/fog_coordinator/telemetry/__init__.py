"""Processes what nodes report (heartbeats, energy and faults), and relays their logs and data statistics.

Read `heartbeats.py` first.
"""
