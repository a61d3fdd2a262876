"""Asynchronous fog learning, for jobs with `rounds: {mode: async}` (ADR 63).

Each cluster of the tree still runs synchronous rounds, but the server at the root merges the clusters' updates as they
arrive. Read `descriptor.py` first.
"""
