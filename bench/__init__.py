"""Benchmarks that measure what foglearn costs, mostly beside a minimal program that does the same work.

Run `python -m bench` from the root of the repository.
"""
