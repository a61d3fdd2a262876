"""A job as the coordinator stores it: its tasks, rounds, log and usage, and what its workers report.

Read `job.py` first.
"""
