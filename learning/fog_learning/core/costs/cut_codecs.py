"""The names and sizes of the codecs for activations that cross a cut, in training and in serving.

A row holds the values of one example at that point. A `Scheme` names a codec and its `amount`. `quantize` sends that
many bits per value. `topk` sends that fraction of the values, the largest ones, and `ternary` sends only their signs.
This module does not import numpy.
"""

from __future__ import annotations

from functools import cache
from math import ceil
from typing import Final, Literal

from fog_common.errors import ConfigError
from fog_learning.core.costs.codec_sizes import kept_value_count
from fog_learning.job.compression import CodecChoice
from fog_learning.job.compression_scheme import Scheme

CutType = Literal["float32", "float16", "int8"]
CutCodec = CutType | CodecChoice
"""A value of the job file's key `method.wire` (in training) or `method.activations` (in serving).

It is the name of a dtype, or a `CodecChoice`, which holds a `Scheme`.
"""
BYTES_PER_VALUE: Final = {"float16": 2, "int8": 1}
"""The size of one encoded value."""
SCALE_BYTES: Final = 4
"""The size of the scale factors that are sent with each row, and by which its values are restored.

Serving differs in two cases: there a float16 row has no scale, and that of an int8 row takes twice this size.
"""
PER_ROW_CODECS: Final = ("quantize", "topk", "ternary")


def check_cut_codec(codec: CutCodec, key: str) -> None:
    """Raise ConfigError for a codec that cannot encode each row separately."""
    if isinstance(codec, str):
        return
    if codec.scheme.codec not in PER_ROW_CODECS:
        raise ConfigError(
            f"{key}: {codec.scheme.codec} compresses model updates, not activations; "
            f"use float16, int8, {', '.join(PER_ROW_CODECS)}"
        )
    if codec.scheme.stochastic:
        raise ConfigError(f"{key}.rounding: activations at a cut are rounded to the nearest value; remove the key")


@cache
def int8_groups(value_count: int) -> int:
    """Return into how many equal groups `int8` divides a row, each with a scale of its own.

    A transformer has a few tokens with huge values. With one scale, a typical token's gradient in ViT-base is off by up
    to 67 %, and with one for 128 values by 0.7 %.
    """
    return next((value_count // size for size in range(128, 1025) if value_count > 1024 and not value_count % size), 1)


def cut_codec_name(codec: CutCodec) -> str:
    """Return the codec as text: the name of the dtype, or the form that `Scheme.parse` reads."""
    return codec if isinstance(codec, str) else str(codec.scheme)


def position_encoding(count: int, size: int) -> tuple[int | None, int]:
    """Choose the shorter way for a sparse row to encode up to `count` of its `size` positions.

    Returns:
        The number of low bits of an Elias-Fano code, or None for a bitmap, and the encoded length in bits.
    """
    low_bits = (size // count).bit_length() - 1
    length = count * (low_bits + 1) + ((size - 1) >> low_bits)
    return (low_bits, length) if length < size else (None, size)


def coded_row_bytes(scheme: Scheme, value_count: int) -> int:
    """Return the exact size of a non-empty row that is encoded with one of PER_ROW_CODECS."""
    if scheme.codec == "quantize":
        return SCALE_BYTES + ceil(value_count * scheme.amount / 8)
    count = kept_value_count(scheme.amount, value_count)
    _, position_bits = position_encoding(count, value_count)
    value_bytes = 2 * count if scheme.codec == "topk" else ceil(count / 8)  # float16 values, or one sign bit each
    return SCALE_BYTES + ceil(position_bits / 8) + value_bytes
