"""How many values and bytes a codec sends, for plans and cost models. Imports no numpy."""

from __future__ import annotations

from collections.abc import Sequence
from math import ceil, log2, prod
from typing import Final

from fog_learning.job.compression_scheme import Scheme

Shapes = Sequence[tuple[int, ...]]
"""Of the tensors that lie one after the other in a vector."""

QUANTIZE_BUCKET_SIZE: Final = 512
"""quantize: the values of a tensor that share their scales."""
TCS_LOCAL_SHARE: Final = 1 / 11
"""tcs: the part of the sent values whose positions the sender chooses; the paper has 0.001 beside 0.01."""
TCS_BITS: Final = 5
"""tcs: bits of a value, a sign and one of 16 magnitudes."""


def total_values(shapes: Shapes) -> int:
    return sum(prod(shape) for shape in shapes)


def kept_value_count(fraction: float, size: int) -> int:
    """The most values that a sparse codec sends of `size`; at least one if there is one."""
    return min(size, max(1, round(fraction * size)))


def scales_per_bucket(bits: int) -> int:
    """quantize: the scales of a bucket."""
    return 2 if bits == 2 else 1


def low_rank_matrix_shape(shape: tuple[int, ...], rank: int) -> tuple[int, int] | None:
    """lowrank: rows and columns of a tensor as a matrix; None if its factors are not smaller than the tensor."""
    rows, columns = prod(shape[:1]), prod(shape[1:])
    return (rows, columns) if rank * (rows + columns) < rows * columns else None


def position_bits(count: int, size: int) -> float:
    """The entropy of `count` positions among `size`, all sets being equally likely."""
    if not 0 < count < size:
        return 0.0
    return count * log2(size / count) + (size - count) * log2(size / (size - count))


def payload_bytes(scheme: Scheme, shapes: Shapes, value_bytes: int = 4) -> int:
    """An estimate of the length of `coding.encode`; value_bytes: of the model's dtype.

    Positions count as evenly spread; those of a real update cluster and cost a little less. For union the amount is the expected fraction of
    changed values, and all of them if it is 0.
    """
    size, amount = total_values(shapes), int(scheme.amount)
    count = kept_value_count(scheme.amount or 1.0, size)
    match scheme.codec:
        case "none":
            return 2 + size * value_bytes
        case "float16":
            return 3 + 2 * size
        case "quantize":
            return (
                2
                + ceil(size * amount / 8)
                + 2 * scales_per_bucket(amount) * sum(ceil(prod(shape) / QUANTIZE_BUCKET_SIZE) for shape in shapes)
            )
        case "sign":
            return 6 + ceil(size / 8)
        case "lowrank":
            matrices = [(shape, low_rank_matrix_shape(shape, amount)) for shape in shapes]
            return 2 + sum(
                2 + 2 * amount * sum(matrix) if matrix else 1 + 2 * prod(shape) for shape, matrix in matrices
            )
        case "tcs":
            return 44 + ceil((count * TCS_BITS + position_bits(kept_value_count(TCS_LOCAL_SHARE, count), size)) / 8)
        case "topk" | "ternary" | "union":
            value_bits = {"topk": 16, "ternary": 1, "union": 8 * value_bytes}[scheme.codec]
            return 10 + ceil((count * value_bits + position_bits(count, size)) / 8)
