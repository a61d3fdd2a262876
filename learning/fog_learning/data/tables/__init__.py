"""Data sets from CSV, Parquet, JSON Lines and spreadsheets. Read `dataset.py` first; `reader/` parses the files."""
