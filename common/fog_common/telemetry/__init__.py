"""Metrics and their pages for Prometheus. Read `metrics.py` first."""
