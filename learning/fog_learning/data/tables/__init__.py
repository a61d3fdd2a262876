"""Data sets from CSV, Parquet, JSON Lines and spreadsheets. Read `dataset.py` first; `reader/` parses the files."""

from typing import TYPE_CHECKING

from fog_common.compat.deprecation import old_names

if not TYPE_CHECKING:
    __getattr__ = old_names(__name__)
