"""Monitors a served model on its node: measures drift, and stores sampled requests and their labels (ADR 70).

Read `monitor.py` first.
"""
