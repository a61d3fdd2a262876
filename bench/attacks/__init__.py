"""Tests that a local fleet survives forged messages from clients that have valid credentials for its broker.

The messages are recorded from honest nodes, changed, and sent again.
"""
