"""The agent's daemon, which announces its node to the coordinator, sends heartbeats, and runs a worker for each job.

It imports neither numpy nor torch. Read `core.py` first, which makes the decisions, and then `service.py`, which does
the I/O.
"""
