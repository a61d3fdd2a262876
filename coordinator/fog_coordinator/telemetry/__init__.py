"""Processes what nodes report (heartbeats, energy and faults), and relays operators' questions to them.

Read `heartbeats.py` first.
"""
