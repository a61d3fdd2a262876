"""The checks before a job begins: whether its workers are ready, and agree on data, model and privacy.

Read `readiness.py` first.
"""
