"""Differentially private SGD (DP-SGD) for torch modules, in foglearn's own training loops. Read `sgd.py` first."""
