"""Measures what a small node holds: `make bench-node` for the ratios, and `make soak-node` for an hour in a hall."""
