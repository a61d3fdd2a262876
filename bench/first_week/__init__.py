"""Benchmarks of what a new user meets in the first week."""
