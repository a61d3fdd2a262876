"""The bookkeeping of messages between a job's tasks, and the check of whether they may carry raw data rows.

Read `unacknowledged.py` first.
"""
