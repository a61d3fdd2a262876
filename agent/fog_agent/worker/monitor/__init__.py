"""Drift, captured rows and their labels on a node that serves (ADR 70). Read `monitor.py` first."""
