"""What the coordinator knows of nodes and jobs, and its rows in the journal. Read `jobs.py` first."""
