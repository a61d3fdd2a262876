"""Keeps a file that is sent to a served model through `fogctl ui` from exhausting the server's memory.

Each row gets an answer of Python objects, so a small file of short or compressed rows grows a hundredfold. The rows and
values are therefore counted before the file is read. The readers themselves check what texts and images grow to.
"""

from __future__ import annotations

import os
import threading
import zipfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from math import prod
from pathlib import Path
from typing import IO, Final

import numpy as np

from fog_common.errors import ConfigError
from fog_common.system.child_process import resident_bytes
from fog_common.system.heap import return_freed_memory
from fog_common.system.memory import set_memory_limit
from fog_common.wire.serving.deployment import Signature, TensorSpec
from fog_learning.data.errors import DataError
from fog_learning.data.tables.files import table_suffix

MAX_ROWS: Final = 100_000
MAX_OUTPUT_VALUES: Final = 2_000_000
"""A model with many outputs takes fewer rows."""
MAX_ARRAY_VALUES: Final = 32 * 2**20
"""As many as the largest upload holds without compression."""
MAX_JSON_ITEMS: Final = 4_000_000
_JSON_CONTAINER_ITEMS: Final = 3
"""A list or an object takes about as much memory as this many numbers."""
READING_BYTES: Final = 400_000_000
"""The memory that the readers may take for one file."""
_REMEDY: Final = "send a part of it, or use `fogctl infer`"
_one_at_a_time: Final = threading.Lock()


@contextmanager
def limited_memory() -> Iterator[None]:
    """Wait for other files to be answered, and let the readers take at most `READING_BYTES`."""
    with _one_at_a_time:
        set_memory_limit(resident_bytes(os.getpid()) + READING_BYTES)
        try:
            yield
        finally:
            set_memory_limit(0)
            return_freed_memory()


def check_sample_size(file: Path, signature: Signature) -> None:
    """Raise `ConfigError` if the file has too many rows or values. A malformed file is left to its reader."""
    max_answers = max(1, MAX_OUTPUT_VALUES // _row_width(signature.outputs))
    rows_per_answer = signature.windows.step if signature.windows and table_suffix(file) else 1
    max_rows = min(MAX_ROWS, max_answers * rows_per_answer)
    suffix = file.suffix.lower()
    rows = 0
    if suffix == ".json":
        rows = _count_json_rows(file, signature)
    elif suffix in (".npy", ".npz"):
        rows = _count_array_rows(file, _row_width(signature.inputs))
    elif table_suffix(file):
        rows = _count_table_rows(file, max_rows)
    _check(file, rows, max_rows, "rows")


def _check(file: Path, actual: int, limit: int, unit: str) -> None:
    if actual > limit:
        raise ConfigError(f"{file} has more than {limit:,} {unit}, which is the limit of `fogctl ui`; {_REMEDY}")


def _row_width(specs: Sequence[TensorSpec]) -> int:
    """Return the least number of values in a row. An axis of any length, which is -1, counts as 1."""
    return max(1, sum(abs(prod(spec.shape[1:])) for spec in specs))


def _count_json_rows(file: Path, signature: Signature) -> int:
    content = file.read_bytes()
    values = content.count(b",") + 1
    containers = content.count(b"[") + content.count(b"{")
    _check(file, values + _JSON_CONTAINER_ITEMS * containers, MAX_JSON_ITEMS, "values and brackets")
    if signature.text:  # the commas may be those of sentences
        return content.count(b'"') // 2
    if any(-1 in spec.shape[1:] for spec in signature.inputs):  # one flat list may be a single row
        return containers
    return values // _row_width(signature.inputs)


def _count_array_rows(file: Path, row_width: int) -> int:
    shapes = []
    with suppress(Exception):  # zipfile, lzma, zlib and numpy each raise their own, which the reader reports
        if file.suffix.lower() == ".npy":
            with file.open("rb") as stream:
                shapes.append(_read_shape(stream))
        else:
            with zipfile.ZipFile(file) as archive:
                for name in archive.namelist():
                    with suppress(ValueError), archive.open(name) as stream:
                        shapes.append(_read_shape(stream))
    _check(file, sum(map(prod, shapes)), MAX_ARRAY_VALUES, "values")
    # An array without a row axis is a single row.
    return max((min(shape[0], prod(shape) // row_width) for shape in shapes if shape), default=0)


def _read_shape(stream: IO[bytes]) -> tuple[int, ...]:
    is_version_1 = np.lib.format.read_magic(stream) == (1, 0)
    read_header = np.lib.format.read_array_header_1_0 if is_version_1 else np.lib.format.read_array_header_2_0
    return tuple(read_header(stream)[0])


def _count_table_rows(file: Path, max_rows: int) -> int:
    """Count the rows, but only until there are too many. The first line of a text file is taken as its header."""
    from fog_learning.data.tables.reader.text import measure_lines

    rows = 0
    with suppress(DataError, ModuleNotFoundError):
        name = file.name.lower()
        if name.endswith((".parquet", ".xlsx")):
            from fog_learning.data.tables.reader.records import ParquetSource, WorkbookSource
            from fog_learning.job.table_format import TableFormat

            source = ParquetSource(file) if name.endswith(".parquet") else WorkbookSource(file, TableFormat(), ())
            return sum(size.rows for size in source.measure(()))
        for size in measure_lines(file, min_row_bytes=1):
            rows += size.rows
            if rows > max_rows + 1:
                break
    return rows - 1
