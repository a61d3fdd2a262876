"""Each matrix as the product of two thin factors, found by power iteration (PowerSGD, Vogels et al. 2019, algorithm 1); other tensors as float16.

PowerSGD makes one step from the last round's factor. A codec has no state, so this one makes two from a random factor.
"""

from __future__ import annotations

from math import prod
from typing import Final

import numpy as np

from fog_learning.compression.codecs.fields import SMALLEST_SCALE, FieldReader, halves
from fog_learning.core.arrays import Array
from fog_learning.core.costs.codec_sizes import Shapes, factored, size_of

POWER_STEPS: Final = 2
SPARE_DIRECTIONS: Final = 4
"""Searched beyond the rank, so that an unlucky first factor misses no strong direction (Halko et al. 2011, section 4.2)."""


def write_lowrank(values: Array, shapes: Shapes, rank: int, random: np.random.Generator) -> bytes:
    fields, start = [], 0
    for shape in shapes:
        tensor, start = values[start : start + prod(shape)], start + prod(shape)
        matrix = factored(shape, rank)
        fields += [halves(part) for part in (_factors(tensor.reshape(matrix), rank, random) if matrix else [tensor])]
    return b"".join(fields)


def _factors(matrix: Array, rank: int, random: np.random.Generator) -> tuple[Array, Array]:
    """left (rank, rows), orthonormal, and right (rank, columns): their product is a projection of the matrix."""
    right = random.standard_normal((rank + SPARE_DIRECTIONS, matrix.shape[1]), np.float32)
    for _ in range(POWER_STEPS):
        left = np.linalg.qr(matrix @ (right / max(np.abs(right).max(), SMALLEST_SCALE)).T)[0].T
        right = left @ matrix
    wide = right.astype(np.float64)
    strongest = np.linalg.eigh(wide @ wide.T)[1][:, -rank:].T
    return strongest @ left, strongest @ wide


def read_lowrank(reader: FieldReader, shapes: Shapes, rank: int) -> Array:
    """float64."""
    layout = [(prod(shape), factored(shape, rank)) for shape in shapes]
    parts = [[reader.halves(rank * side) for side in matrix] if matrix else [reader.halves(size)] for size, matrix in layout]
    values, start = np.zeros(size_of(shapes)), 0
    for (size, matrix), fields in zip(layout, parts, strict=True):
        tensor, start = values[start : start + size], start + size
        if matrix is None:
            tensor[:] = fields[0]
            continue
        # Each product is exact in float64 and the sums have one order; a matrix product's order depends on the machine.
        for left, right in zip(*(field.astype(np.float64).reshape(rank, -1) for field in fields), strict=True):
            tensor += np.multiply.outer(left, right).reshape(-1)
    values[np.abs(values) < SMALLEST_SCALE] = 0
    return values
