"""What the coordinator knows of jobs, nodes and served models, and its rows in the journal. Read `jobs/job.py` first, then `effects.py`."""
