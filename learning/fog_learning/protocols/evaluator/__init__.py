"""Evaluate a job's model on nodes with data, in place of the server that aggregates it.

`remote.py`, which is best read first, delegates to one such node (`evaluation.by: data_node`). `federated.py` asks all
of them (`evaluation.where: federated`).
"""
