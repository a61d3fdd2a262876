"""Measures the coordinator with thousands of stand-in agents, which behave like real ones but do not train.

Run it with `python -m bench.scale`. The results are in docs/results/scale.md.
"""
