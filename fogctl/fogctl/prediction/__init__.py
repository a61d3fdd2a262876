"""`fogctl predict` and `fogctl infer`: from a file to rows, and from outputs to answers. Read `request_rows.py` first."""
