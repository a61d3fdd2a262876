"""Array-like rows that are read only when a batch needs them. Selecting rows copies just their indices.

They let a node train on image folders and arrays that are too large for its memory.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from math import prod
from typing import TYPE_CHECKING, Any, Final, Protocol

if TYPE_CHECKING:
    import numpy as np

    from fog_learning.array_type import Array

LARGE_BYTES: Final = 64 << 20
"""Data sets up to this size are kept as plain arrays, from which batches are taken faster."""
BLOCK_VALUES: Final = 1 << 20
"""The number of array elements that a pass over all rows reads at a time."""


class RowReader(Protocol):
    """A source of rows that can be read by index."""

    row_shape: tuple[int, ...]
    dtype: np.dtype[Any]
    augments: bool
    """Whether `read` augments the rows when it is given seeds."""

    def read(self, rows: Array, seeds: Array | None = None) -> Array:
        """Return a new array of shape (rows, *row_shape).

        For a training batch, `seeds` holds one seed per row, which fully determines that row's augmentation.
        """
        ...


@dataclass(frozen=True, slots=True, eq=False)
class LazyRows:
    """A stand-in for an array of shape (rows, *row_shape) in a `Dataset`. `index` selects rows of `reader`."""

    reader: RowReader
    index: Array

    @property
    def shape(self) -> tuple[int, ...]:
        return len(self.index), *self.reader.row_shape

    @property
    def ndim(self) -> int:
        return len(self.shape)

    @property
    def dtype(self) -> np.dtype[Any]:
        return self.reader.dtype

    def __len__(self) -> int:
        return len(self.index)

    def __getitem__(self, selection: slice | Array) -> LazyRows:
        return LazyRows(self.reader, self.index[selection])

    def read(self, seeds: Array | None = None) -> Array:
        """Read all these rows into memory. See `RowReader.read` for `seeds`."""
        return self.reader.read(self.index, seeds)

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> Array:
        return self.read().astype(dtype or self.dtype, copy=False)


def lazy_rows(reader: RowReader, count: int) -> Any:
    """Return all rows of a reader as `LazyRows`, typed as `Any` so that they can be used in place of an array."""
    import numpy as np

    return LazyRows(reader, np.arange(count))


class _InMemoryReader:
    augments = False

    def __init__(self, x: Array) -> None:
        self._x = x
        self.row_shape = tuple[int, ...](x.shape[1:])
        self.dtype = x.dtype

    def read(self, rows: Array, seeds: Array | None = None) -> Array:
        return self._x[rows]


def lazy_if_large(x: Array) -> Any:
    """Wrap a large array in `LazyRows`, so that selecting most of its rows does not double its memory."""
    return x if isinstance(x, LazyRows) or x.nbytes <= LARGE_BYTES else lazy_rows(_InMemoryReader(x), len(x))


class _ConcatenatedReader:
    def __init__(self, first: Array | LazyRows, second: Array | LazyRows) -> None:
        import numpy as np

        self._first, self._second = (
            x if isinstance(x, LazyRows) else lazy_rows(_InMemoryReader(x), len(x)) for x in (first, second)
        )
        self.row_shape = first.shape[1:]
        self.dtype = np.result_type(first.dtype, second.dtype)
        self.augments = self._first.reader.augments

    def read(self, rows: Array, seeds: Array | None = None) -> Array:
        import numpy as np

        result = np.empty((len(rows), *self.row_shape), self.dtype)
        in_first = rows < len(self._first)
        for part, mask, offset in ((self._first, in_first, 0), (self._second, ~in_first, len(self._first))):
            if mask.any():
                result[mask] = part[rows[mask] - offset].read(None if seeds is None else seeds[mask])
        return result


def concatenate_lazily(first: Array | LazyRows, second: Array | LazyRows) -> Any:
    """Concatenate two sets of rows without copying them."""
    return lazy_rows(_ConcatenatedReader(first, second), len(first) + len(second))


def iter_row_blocks(x: Array | LazyRows) -> Iterator[Array]:
    """Iterate over all rows in blocks of a few megabytes."""
    import numpy as np

    step = max(1, BLOCK_VALUES // max(1, prod(x.shape[1:])))
    return (np.asarray(x[first : first + step]) for first in range(0, len(x), step))
