"""The one reader of tables, for training, `predict`, `infer` and `check`. Read `table.py` first.

`open_table` finds the columns of files, and `TableFiles.read` gives those that a caller wants, typed. What the columns are for is decided in
`fog_learning.data`.
"""

from __future__ import annotations

from fog_learning.data.tables.reader.files import TABLE_SUFFIXES, TableFiles, open_table
from fog_learning.data.tables.reader.table import Column, Table

__all__ = ["TABLE_SUFFIXES", "Column", "Table", "TableFiles", "open_table"]
