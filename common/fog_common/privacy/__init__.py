"""Accounting for differential privacy.

Read `ledger.py` first. `accountant.py` computes the ε of a ledger, and `budget.py` defines the limits on it.
"""
