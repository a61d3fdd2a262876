"""Rows that are read when a batch needs them. Choosing some of them copies only their numbers."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    import numpy as np

    Array = np.ndarray[Any, Any]


class RowReader(Protocol):
    """Gives rows by their numbers."""

    row_shape: tuple[int, ...]
    dtype: np.dtype[Any]
    augments: bool
    """Whether seeds change the rows."""

    def read(self, rows: Array, seeds: Array | None = None) -> Array:
        """Return a new array (rows, *row_shape). seeds: one for each row of a training batch, which alone decides its augmentation."""
        ...


@dataclass(frozen=True, slots=True, eq=False)
class LazyRows:
    """Stands for an array (rows, *row_shape) in a Dataset. index: the numbers that its rows have in the reader."""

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

    def __getitem__(self, chosen: slice | Array) -> LazyRows:
        return LazyRows(self.reader, self.index[chosen])

    def read(self, seeds: Array | None = None) -> Array:
        """Read all of these rows. seeds: as of RowReader."""
        return self.reader.read(self.index, seeds)

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> Array:
        return self.read().astype(dtype or self.dtype, copy=False)
