"""A host's bookkeeping of messages between tasks, and the check of whether they may carry raw data rows.

Read `unacknowledged.py` first.
"""
