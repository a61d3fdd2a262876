"""Experiments with a model for each node: local fine-tuning, and multi-task learning for activity recognition.

Read `adaptation.py` first.
"""
