"""`Scheme`, which names the codec with which model updates are compressed, for code that must not import numpy.

`topk` keeps the largest values, and `ternary` only their signs and one magnitude. `tcs` is time-correlated
sparsification (Ozfatura et al. 2021), `sign` is signSGD, and with `union` the server sends the nodes just the values
that their sparse updates have changed in a round.
"""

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
    """The bits for `quantize`, the fraction of values for `topk`, `ternary` and `tcs`, or the rank for `lowrank`. It is
    0 for the other codecs.
    """
    stochastic: bool = False
    """Whether `quantize` uses unbiased stochastic rounding (QSGD, Alistarh et al. 2017), not the nearest value."""

    @property
    def is_dense(self) -> bool:
        return self.codec in DENSE_CODECS

    def __str__(self) -> str:
        """Return a text such as 'ternary 0.01', for passing the scheme as a scalar param. `parse` is the inverse."""
        words: list[str] = [self.codec]
        if self.amount:
            words.append(f"{self.amount:.12g}")
        if self.stochastic:
            words.append("stochastic")
        return " ".join(words)

    @classmethod
    def parse(cls, text: str) -> Scheme:
        codec, *rest = text.split()
        return cls(codec, float(rest[0]) if rest else 0.0, "stochastic" in rest)  # type: ignore[arg-type]
