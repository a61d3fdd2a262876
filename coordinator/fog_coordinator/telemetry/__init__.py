"""What heartbeats report: energy, budgets, logs and results. Read `intake.py` first."""
