"""What the coordinator knows about jobs, nodes and served models, and how the journal, its database, stores that.

Read `jobs/job.py` first, then `effects.py`.
"""
