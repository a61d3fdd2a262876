"""The low-rank codec, which sends each matrix as two thin factors, and other tensors as float16.

The factors are found by power iteration (PowerSGD, Vogels et al. 2019, algorithm 1). PowerSGD iterates once from the
previous round's factor. A codec has no state, so this one iterates twice from a random factor.
"""

from __future__ import annotations

from math import prod
from typing import Final

import numpy as np

from fog_learning.compression.codecs.fields import MIN_SCALE, FieldReader, write_float16
from fog_learning.core.arrays import Array
from fog_learning.core.costs.codec_sizes import Shapes, low_rank_matrix_shape, total_values

POWER_STEPS: Final = 2
OVERSAMPLING: Final = 4
"""Extra directions to search, so that an unlucky first factor misses no strong one (Halko et al. 2011, section 4.2)."""


def write_lowrank(values: Array, shapes: Shapes, rank: int, rng: np.random.Generator) -> bytes:
    """Encode the vector `values`, which holds tensors of these shapes one after the other."""
    encoded_parts = []
    start = 0
    for shape in shapes:
        tensor = values[start : start + prod(shape)]
        start += prod(shape)
        matrix_shape = low_rank_matrix_shape(shape, rank)
        parts = _factors(tensor.reshape(matrix_shape), rank, rng) if matrix_shape else [tensor]
        encoded_parts += [write_float16(part) for part in parts]
    return b"".join(encoded_parts)


def _factors(matrix: Array, rank: int, rng: np.random.Generator) -> tuple[Array, Array]:
    """Return an orthonormal left factor (rank, rows) and a right one (rank, columns) that approximate the matrix."""
    right = rng.standard_normal((rank + OVERSAMPLING, matrix.shape[1]), np.float32)
    for _ in range(POWER_STEPS):
        # Rescaling keeps the product within the range of float32. The tiny MIN_SCALE prevents a division by zero.
        left = np.linalg.qr(matrix @ (right / max(np.abs(right).max(), MIN_SCALE)).T)[0].T
        right = left @ matrix
    # Of the `rank + OVERSAMPLING` directions, keep the `rank` with the largest singular values.
    right_float64 = right.astype(np.float64)
    _, eigenvectors = np.linalg.eigh(right_float64 @ right_float64.T)
    top_directions = eigenvectors[:, -rank:].T
    return top_directions @ left, top_directions @ right_float64


def read_lowrank(reader: FieldReader, shapes: Shapes, rank: int) -> Array:
    """Read what `write_lowrank` wrote, and return the products of the factors as one float64 vector."""
    layout = [(prod(shape), low_rank_matrix_shape(shape, rank)) for shape in shapes]
    parts = [
        [reader.read_float16(rank * side) for side in matrix_shape] if matrix_shape else [reader.read_float16(size)]
        for size, matrix_shape in layout
    ]
    values = np.zeros(total_values(shapes))
    start = 0
    for (size, matrix_shape), tensor_parts in zip(layout, parts, strict=True):
        tensor = values[start : start + size]
        start += size
        if matrix_shape is None:
            tensor[:] = tensor_parts[0]
            continue
        # Each product is exact in float64 and the sums have one order; a matrix product's order depends on the machine.
        for left, right in zip(*(factor.astype(np.float64).reshape(rank, -1) for factor in tensor_parts), strict=True):
            tensor += np.multiply.outer(left, right).reshape(-1)
    # Tiny values become 0, because processors differ in how they treat subnormal floats.
    values[np.abs(values) < MIN_SCALE] = 0
    return values
