"""What a job's task stores: its checkpoints, the sent messages and completed rounds in them, and its log.

Read `record.py` first.
"""
