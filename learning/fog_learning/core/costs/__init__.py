"""Estimates a job's FLOPs, bytes and memory by formula, for placement and status. Read `demands.py` first."""
