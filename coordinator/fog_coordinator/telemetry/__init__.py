"""What nodes report: heartbeats, energy and faults, and the relays for their logs and data statistics. Read `heartbeats.py` first."""
