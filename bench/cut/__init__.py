"""Measures what a cut saves a board, and what it costs, on real processes."""
