"""The inputs of a model from a request that has one input for each column, as MLServer's codec for pandas sends a table. Pure."""

from __future__ import annotations

import struct
from collections.abc import Mapping, Sequence
from itertools import chain
from math import prod
from typing import Final, NamedTuple

from fog_agent.http.values import struct_code
from fog_common.wire.serving import ServedColumn, TensorSpec
from fog_learning.data.served_columns import cells, fits
from fog_learning.serving.inference.messages import InferTensor
from fog_learning.serving.inference.texts import packed_texts

MOST_CELLS: Final = 200_000
"""Values of a request by name. Each becomes an object, on the thread of the server."""


class PostedColumn(NamedTuple):
    shape: tuple[int, ...]
    values: Sequence[object]
    """In row-major order."""


def joined_columns(spec: TensorSpec, columns: Sequence[ServedColumn], posted: Mapping[str, PostedColumn]) -> InferTensor:
    """One input of the model. posted: has all its columns. ValueError, without a value in it."""
    first = columns[0].name
    rows, *each_row = shape = _shape(spec, first, posted[first].shape)
    for column in columns:
        if _shape(spec, column.name, posted[column.name].shape) != shape:
            raise ValueError(f"column {column.name!r} has shape {list(posted[column.name].shape)}, but {first!r} has {list(posted[first].shape)}")
    step, values = prod(each_row), [cells(posted[column.name].values, column) for column in columns]
    pieces = zip(*values, strict=True) if step == 1 else (each[at : at + step] for at in range(0, rows * step, step) for each in values)
    return InferTensor(spec.name, spec.datatype, (rows, len(columns), *each_row), _packed(spec, list(chain.from_iterable(pieces))))


def _shape(spec: TensorSpec, name: str, given: tuple[int, ...]) -> tuple[int, ...]:
    """That of the input without its axis of columns."""
    wanted = (*spec.shape[:1], *spec.shape[2:])
    shape = given[:1] + given[2:] if len(given) == len(spec.shape) and given[1:2] == (1,) else given
    if not fits(shape, wanted):
        raise ValueError(f"column {name!r} has shape {list(given)}, the model takes {list(wanted)}, where -1 is any length")
    return shape


def _packed(spec: TensorSpec, values: list[float | str]) -> bytes:
    if spec.datatype == "BYTES":
        return packed_texts(map(str, values))
    if not spec.datatype.startswith("FP"):
        values = [int(value) if float(value).is_integer() else value for value in values]
    try:
        return struct.pack(f"<{len(values)}{'B' if spec.datatype == 'BOOL' else struct_code(spec.datatype)}", *values)
    except (struct.error, OverflowError):
        raise ValueError(f"a column has a value that {spec.datatype}, which the model takes, cannot hold") from None
