"""Decentralised SGD: peers average their models with their neighbours, without a server.

An observer, which takes no part in training, records the metrics of each round. Read `method.py` first.
"""
