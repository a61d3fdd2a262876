"""Asynchronous rounds, which close when a buffer of updates is full (FedBuff, Nguyen et al. 2022).

Read `descriptor.py` first, which describes the protocol. `server.py` and `trainer.py` are its two sides, `channel.py`
handles compression, and `ops.py` has the arithmetic.
"""
