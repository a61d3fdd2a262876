"""Estimates how many values and bytes a compression codec sends, for the cost models. It does not import numpy.

A `Scheme` names a codec and its `amount`: the bits per value for `quantize`, the rank for `lowrank`, and the fraction
of values that a sparse codec keeps. Of the sparse ones, `topk` sends the largest values and `ternary` only their signs.
`tcs` is time-correlated sparsification (Ozfatura, Ozfatura and Gündüz 2021), and `union` sends exactly the values that
a round's sparse updates changed.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import ceil, log2, prod
from typing import Final

from fog_learning.job.compression_scheme import Scheme

Shapes = Sequence[tuple[int, ...]]
"""The shapes of the tensors that are concatenated into one vector."""

QUANTIZE_BUCKET_SIZE: Final = 512
"""The number of a tensor's values that share their scale factors in `quantize`."""
TCS_LOCAL_SHARE: Final = 1 / 11
"""The share of the values sent by `tcs` whose positions the sender chooses, and so has to send.

In the paper, the sender chooses 0.001 of all positions, in addition to 0.01 that both ends know.
"""
TCS_BITS: Final = 5
"""The bits of one value in `tcs`: a sign, and one of 16 magnitudes."""


def total_values(shapes: Shapes) -> int:
    return sum(prod(shape) for shape in shapes)


def kept_value_count(fraction: float, size: int) -> int:
    """Return how many of `size` values a sparse codec sends at most. It is at least one, unless there are none."""
    return min(size, max(1, round(fraction * size)))


def scales_per_bucket(bits: int) -> int:
    """Return the number of scale factors that `quantize` sends for each bucket.

    With 2 bits, a value is a sign and one of two magnitudes, and both of these are sent.
    """
    return 2 if bits == 2 else 1


def low_rank_matrix_shape(shape: tuple[int, ...], rank: int) -> tuple[int, int] | None:
    """Return a tensor's shape as a matrix, or None if its low-rank factors would be no smaller than the tensor."""
    rows, columns = prod(shape[:1]), prod(shape[1:])
    return (rows, columns) if rank * (rows + columns) < rows * columns else None


def position_bits(count: int, size: int) -> float:
    """Return the entropy of `count` positions among `size`, if all sets of positions are equally likely."""
    if not 0 < count < size:
        return 0.0
    return count * log2(size / count) + (size - count) * log2(size / (size - count))


def payload_bytes(scheme: Scheme, shapes: Shapes, value_bytes: int = 4) -> int:
    """Estimate the size of an encoded update. `value_bytes` is the size of the model's dtype.

    Positions are assumed to be evenly spread; those of a real update cluster and cost a little less. For `union`, the
    scheme's amount is the expected fraction of changed values, and 0 means all of them.
    """
    size = total_values(shapes)
    amount = int(scheme.amount)
    count = kept_value_count(scheme.amount or 1.0, size)
    # The constant that begins each sum is the size of the codec's header and other fixed fields. The factors of
    # 2 are the bytes of a 16-bit float.
    match scheme.codec:
        case "none":
            return 2 + size * value_bytes
        case "float16":
            return 3 + 2 * size
        case "quantize":
            bucket_count = sum(ceil(prod(shape) / QUANTIZE_BUCKET_SIZE) for shape in shapes)
            return 2 + ceil(size * amount / 8) + 2 * scales_per_bucket(amount) * bucket_count
        case "sign":
            return 6 + ceil(size / 8)
        case "lowrank":
            # A tensor is sent as two factors with rank * (rows + columns) values in all, or whole if that is no larger.
            matrices = [(shape, low_rank_matrix_shape(shape, amount)) for shape in shapes]
            return 2 + sum(
                2 + 2 * amount * sum(matrix) if matrix else 1 + 2 * prod(shape) for shape, matrix in matrices
            )
        case "tcs":
            return 44 + ceil((count * TCS_BITS + position_bits(kept_value_count(TCS_LOCAL_SHARE, count), size)) / 8)
        case "topk" | "ternary" | "union":
            value_bits = {"topk": 16, "ternary": 1, "union": 8 * value_bytes}[scheme.codec]
            return 10 + ceil((count * value_bits + position_bits(count, size)) / 8)
