"""Federated averaging, in synchronous or asynchronous rounds. Read `method.py` first."""
