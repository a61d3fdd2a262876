"""The handlers of operators' requests, both reads and writes, and the metrics for Prometheus.

The handlers do no I/O. They work on the core, which holds the coordinator's state. Read `job_commands.py` and
`job_status.py` first.
"""
