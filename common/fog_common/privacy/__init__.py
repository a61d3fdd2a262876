"""The accounting of differential privacy. Read `ledger.py` first: `accountant.py` sums a ledger up, and `budget.py` limits it."""
