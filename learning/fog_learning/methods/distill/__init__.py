"""Federated distillation: nodes exchange outputs in place of weights. Read `method.py` first."""
