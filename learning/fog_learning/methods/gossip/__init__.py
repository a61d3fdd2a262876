"""Decentralised SGD: peers average with their neighbours, and an observer keeps the history. Read `method.py` first."""
