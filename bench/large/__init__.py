"""Measures the memory, disk writes and CPU time of training large models with TLS and end-to-end encryption.

`trial.py` runs and measures one job, and `figures.py` computes the reported figures from many such runs.
"""
