"""Fog with `rounds: {mode: async}`: synchronous clusters under a root that merges updates as they arrive (ADR 63).

Read `descriptor.py` first.
"""
