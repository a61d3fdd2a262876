"""Data sets from CSV, Parquet, JSON Lines and spreadsheets. Read `dataset.py` first; `reader/` parses the files."""

from fog_common.compat.deprecation import alias_deprecated_names

alias_deprecated_names(__name__)
