"""What a job costs by formula: FLOPs, bytes and memory, for placement and status. Read `demands.py` first."""
