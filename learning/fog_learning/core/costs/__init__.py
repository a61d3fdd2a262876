"""Estimates a job's FLOPs, bytes and memory by formula, to choose its nodes and to show in its status.

Read `demands.py` first.
"""
