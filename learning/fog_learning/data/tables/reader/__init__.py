"""The table reader that training shares with the commands `predict`, `infer` and `check`. Read `table.py` first.

`open_table` finds the columns of some files, and `TableFiles.read` returns the requested columns with typed values.
Which column is a feature or a label is decided in `fog_learning.data.tables`.
"""

from __future__ import annotations

from fog_learning.data.tables.reader.files import TABLE_SUFFIXES, TableFiles, open_table
from fog_learning.data.tables.reader.table import Column, Table

__all__ = ["TABLE_SUFFIXES", "Column", "Table", "TableFiles", "open_table"]
