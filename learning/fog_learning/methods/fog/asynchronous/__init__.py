"""Fog with `rounds: {mode: async}`: synchronous clusters under a root that merges their changes as they come (ADR 63). Read descriptor.py first."""
