"""What each feature costs through `fogctl`, Python and HTTP, beside a plain program. Read `rows.py` first.

python -m bench.commands [ROW …]
"""
