"""Finds the order in which a node's table has the columns that a job takes.

Nodes read the columns sorted by name, so that they match. A model gets the order of the files if all nodes report the
same one.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from fog_learning.data.base import DataError, LoadOptions
from fog_learning.data.tables.dataset import open_table_part
from fog_learning.data.tables.files import find_table_files


def file_order(path: Path, options: LoadOptions, features: tuple[str, ...]) -> tuple[str, ...]:
    """Return `features` in the order of the table at `path`, or () if they have that order or the job lists them."""
    with suppress(DataError, OSError, ValueError):  # the quantities of a long table are not in its header
        if features and not options.features and (files := find_table_files(path, options)):
            order = tuple(sorted(features, key=open_table_part(files.train, options).names.index))
            return () if order == features else order
    return ()
