"""Per-FedAvg (Fallah et al. 2020): trains a shared model that each node personalises with one gradient step.

Read `method.py` first.
"""
