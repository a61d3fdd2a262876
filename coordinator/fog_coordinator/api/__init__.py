"""The answers to operators' requests, both reads and writes, and the metrics for Prometheus. Read `job_commands.py` and `job_status.py` first."""
