"""Metrics, and their export to Prometheus. Read `metrics.py` first."""
