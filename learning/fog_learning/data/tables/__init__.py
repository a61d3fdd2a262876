"""Data sets from CSV, Parquet, JSON Lines and spreadsheets. Read `dataset.py` first; `reader/` parses the files."""

from fog_common.compat.deprecation import keep_old_names

keep_old_names(__name__)
