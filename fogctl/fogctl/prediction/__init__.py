"""Reads samples from files and turns model outputs into answers, for `fogctl predict` and `fogctl infer`.

Read `request_rows.py` first.
"""
