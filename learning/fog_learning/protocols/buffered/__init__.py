"""Asynchronous rounds, which close when a buffer of updates is full (FedBuff). Read `descriptor.py` first."""
