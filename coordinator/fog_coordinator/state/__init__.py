"""What the coordinator knows about jobs, nodes and served models, and how that is stored in the journal.

Read `jobs/job.py` first, then `effects.py`.
"""
