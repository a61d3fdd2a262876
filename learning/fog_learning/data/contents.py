"""`python -m fog_learning.data.contents NAME PATH [headers]`: what a data set holds, as JSON on standard output.

With `headers` it is for the agent's announcement, which is not sealed.
"""

from __future__ import annotations

import os
import sys
from dataclasses import replace
from math import prod
from pathlib import Path
from typing import Final

import msgspec
import numpy as np

from fog_common.disclosure import SEE_CHECK, problem_of
from fog_common.wire.data.contents import Contents
from fog_learning.data import Columns
from fog_learning.data.base import DataError, Unclear
from fog_learning.data.images.folders import load_folders
from fog_learning.data.images.rows import DEFAULT_SIZE, PHOTO_PIXELS
from fog_learning.data.loading import load_dataset, unpacked
from fog_learning.data.tables.column_roles import listed
from fog_learning.data.tables.files import table_files
from fog_learning.data.tables.reader import open_table

SHOWN: Final = 10
"""Classes and columns that are named."""


def contents(name: str, path: str, headers: bool = False) -> Contents:
    """Of the files at `path`, read as a job reads them that says nothing of columns. headers: leave images and large arrays unread,
    and quote no value in an error."""
    try:
        dataset = load_dataset(name, {name: path}, {}, Columns(reading="headers") if headers else surveyed(name, path, Columns(reading="lazy")))
    except DataError as error:
        unclear, problem = isinstance(error, Unclear), problem_of(error).unsealed if headers else str(error)
        if problem != str(error):
            problem += f"; {SEE_CHECK}"
        return Contents(name, notes=_of_table(Path(path).expanduser(), headers) if unclear else (), problem=problem, open=unclear)
    counts = np.bincount(np.concatenate([dataset.train_y, dataset.test_y]), minlength=dataset.classes)
    names = dataset.class_names or tuple(map(str, range(dataset.classes)))
    return Contents(
        name,
        len(dataset.train_y),
        len(dataset.test_y),
        dataset.input_shape,
        dataset.classes,
        dict(zip(names[:SHOWN], counts.tolist(), strict=False)),
        dataset.features[:SHOWN],
        dataset.notes,
    )


def surveyed(name: str, path: str, columns: Columns) -> Columns:
    """The columns with a size for large photos, where no job gives one."""
    try:
        found = load_folders(name, unpacked(Path(path).expanduser()), Columns(reading="headers"))
    except (DataError, OSError):  # the data set may be of another kind
        return columns
    large = found is not None and prod(found.input_shape[1:]) > PHOTO_PIXELS
    return replace(columns, input_shape=(found.input_shape[0], *DEFAULT_SIZE)) if found and large else columns


def _of_table(place: Path, announced: bool) -> tuple[str, ...]:
    """What a person needs to know of a table to say in a job how it is read; () for other files, and for a table that cannot be read."""
    try:
        if (files := table_files(place)) is None:
            return ()
        source = open_table(files.train)
        table = source.read(dict.fromkeys(at for at, name in enumerate(source.names) if name))
    except (DataError, OSError):
        return ()
    names = source.names if source.names_certain or not announced else [str(at + 1) for at in range(len(source.names))]
    kinds = [f"{names[at][:30]} ({column.kind})" for at, column in table.columns.items() if column.kind != "number"]
    return (*files.notes, *table.notes, f"{table.rows} rows" + (f", with numbers in all columns but {listed(kinds, SHOWN)}" if kinds else ""))


if __name__ == "__main__":
    os.nice(10)  # the node may be at work
    sys.stdout.buffer.write(msgspec.json.encode(contents(sys.argv[1], sys.argv[2], "headers" in sys.argv[3:])))
