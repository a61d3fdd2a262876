"""The answers to operators' requests, both reads and writes, and to Prometheus. Read `verbs.py` first."""
