"""The codecs of the rows that cross a cut of a model, in training and in serving: their names and sizes. Imports no numpy."""

from __future__ import annotations

from math import ceil
from typing import Final, Literal

from fog_common.errors import ConfigError
from fog_learning.core.costs.codec_sizes import kept_value_count
from fog_learning.job.compression import CodecChoice
from fog_learning.job.compression_scheme import Scheme

CutType = Literal["float32", "float16", "int8"]
CutCodec = CutType | CodecChoice
"""A value of `method.wire` or `method.activations`."""
BYTES_PER_VALUE: Final = {"float16": 2, "int8": 1}
"""Of a value."""
SCALE_BYTES: Final = 4
"""Of a row's scales. Serving's float16 has none, and its int8 has twice as many."""
PER_ROW_CODECS: Final = ("quantize", "topk", "ternary")


def check_cut_codec(codec: CutCodec, key: str) -> None:
    """Raises ConfigError for a codec that cannot code a row by itself."""
    if isinstance(codec, str):
        return
    if codec.scheme.codec not in PER_ROW_CODECS:
        raise ConfigError(
            f"{key}: {codec.scheme.codec} compresses model updates, not activations; use float16, int8, {', '.join(PER_ROW_CODECS)}"
        )
    if codec.scheme.stochastic:
        raise ConfigError(f"{key}.rounding: activations at a cut are rounded to the nearest value; remove the key")


def cut_codec_name(codec: CutCodec) -> str:
    """The form in the numbers of a Run: the type's name, or as `Scheme.parse` reads it."""
    return codec if isinstance(codec, str) else str(codec.scheme)


def position_encoding(count: int, size: int) -> tuple[int | None, int]:
    """How a row names up to `count` of its `size` positions: the low bits of an Elias-Fano code or None for a bitmap, and the length in bits."""
    low_bits = (size // count).bit_length() - 1
    length = count * (low_bits + 1) + (size - 1 >> low_bits)
    return (low_bits, length) if length < size else (None, size)


def coded_row_bytes(scheme: Scheme, value_count: int) -> int:
    """The exact length of a row of `value_count` > 0 values in one of PER_ROW_CODECS."""
    if scheme.codec == "quantize":
        return SCALE_BYTES + ceil(value_count * scheme.amount / 8)
    count = kept_value_count(scheme.amount, value_count)
    return (
        SCALE_BYTES
        + ceil(position_encoding(count, value_count)[1] / 8)
        + (2 * count if scheme.codec == "topk" else ceil(count / 8))
    )
