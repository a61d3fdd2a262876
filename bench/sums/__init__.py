"""Benchmarks of the models from sums, each beside its reference. Run one with `python -m bench.sums.NAME`."""
