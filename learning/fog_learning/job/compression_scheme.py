"""The name of a way to compress tensors, for machines and messages. Imports no numpy."""

from __future__ import annotations

from typing import Final, Literal

from msgspec import Struct

from fog_common.wire.types import NonNegativeFloat

CodecName = Literal["none", "float16", "quantize", "topk", "ternary", "sign", "lowrank", "tcs", "union"]

DENSE_CODECS: Final = ("none", "float16", "quantize")
"""Codecs that keep something of every value, so that updates can be compared value by value."""


class Scheme(Struct, frozen=True, array_like=True, omit_defaults=True):
    """A codec and its parameter."""

    codec: CodecName = "none"
    amount: NonNegativeFloat = 0.0
    """quantize: bits; topk, ternary, tcs: fraction of the values; lowrank: rank; 0 for the others."""
    stochastic: bool = False
    """quantize: unbiased stochastic rounding (QSGD) in place of the nearest value."""

    @property
    def is_dense(self) -> bool:
        return self.codec in DENSE_CODECS

    def __str__(self) -> str:
        """The form in the numbers of a Run, e.g. 'ternary 0.01'; `parse` is the inverse."""
        return " ".join(
            [
                self.codec,
                *([f"{self.amount:.12g}"] if self.amount else []),
                *(["stochastic"] if self.stochastic else []),
            ]
        )

    @classmethod
    def parse(cls, text: str) -> Scheme:
        codec, *rest = text.split()
        return cls(codec, float(rest[0]) if rest else 0.0, "stochastic" in rest)  # type: ignore[arg-type]
