"""`python -m fog_learning.data.contents NAME PATH`: what a data set holds, as JSON on standard output."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Final

import msgspec

from fog_common.wire.contents import Contents
from fog_learning.data import load_dataset
from fog_learning.data.base import DataError, Unclear
from fog_learning.data.choice import listed
from fog_learning.data.table_files import table_files
from fog_learning.data.table_reader import open_table

SHOWN: Final = 10
"""Classes and columns that are named."""


def contents(name: str, path: str) -> Contents:
    """Of the files at `path`, read as a job reads them that says nothing of columns."""
    import numpy as np

    try:
        dataset = load_dataset(name, {name: path}, {})
    except DataError as error:
        unclear = isinstance(error, Unclear)
        return Contents(name, notes=_of_table(Path(path).expanduser()) if unclear else (), problem=str(error), open=unclear)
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


def _of_table(place: Path) -> tuple[str, ...]:
    """What a person needs to know of a table to say in a job how it is read; () for other files, and for a table that cannot be read."""
    try:
        if (files := table_files(place)) is None:
            return ()
        source = open_table(files.train)
        table = source.read(dict.fromkeys(at for at, name in enumerate(source.names) if name))
    except (DataError, OSError):
        return ()
    kinds = [f"{source.names[at][:30]} ({column.kind})" for at, column in table.columns.items() if column.kind != "number"]
    return (*files.notes, *table.notes, f"{table.rows} rows" + (f", with numbers in all columns but {listed(kinds, SHOWN)}" if kinds else ""))


if __name__ == "__main__":
    os.nice(10)  # the node may be at work
    sys.stdout.buffer.write(msgspec.json.encode(contents(*sys.argv[1:])))
