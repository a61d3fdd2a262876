"""Monitors a served model on its node: measures drift, captures rows and stores their labels (ADR 70).

Read `monitor.py` first.
"""
