"""The job's section `compression`: how updates travel up, and models down."""

from __future__ import annotations

from typing import Annotated, Any, Final, Literal

from msgspec import Meta, Struct

from fog_learning.codecs.scheme import Scheme

KeptFraction = Annotated[float, Meta(gt=0, le=1)]
WITH_AMOUNT: Final = ("quantize", "topk", "ternary", "tcs", "lowrank")


class CodecChoice(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """One codec with its parameter, e.g. {ternary: 0.01}."""

    quantize: Literal[8, 4, 2, 1] | None = None
    """Bits of a value."""
    topk: KeptFraction | None = None
    """Fraction of the values that travel: the largest ones."""
    ternary: KeptFraction | None = None
    """As topk, with one magnitude for all of them."""
    tcs: KeptFraction | None = None
    """Time-correlated sparsification: fraction of the values that travel, most of them at positions that both ends know."""
    lowrank: Annotated[int, Meta(ge=1, le=256)] | None = None
    """Rank of the two factors of each matrix."""
    rounding: Literal["nearest", "stochastic"] = "nearest"
    """Of quantize."""

    def __post_init__(self) -> None:
        if sum(getattr(self, name) is not None for name in WITH_AMOUNT) != 1:
            raise ValueError(f"say one of {', '.join(WITH_AMOUNT)}, e.g. {{ternary: 0.01}}")
        if self.rounding != "nearest" and self.quantize is None:
            raise ValueError("rounding: only quantize reads it; remove the key")

    @property
    def scheme(self) -> Scheme:
        codec: Any = next(name for name in WITH_AMOUNT if getattr(self, name) is not None)
        return Scheme(codec, float(getattr(self, codec)), self.rounding == "stochastic")


class Compression(Struct, frozen=True, forbid_unknown_fields=True):
    up: Literal["none", "float16", "sign", "auto"] | CodecChoice = "none"
    """Of updates. sign: the majority's sign moves each weight. auto: chosen for each node by its link."""
    down: Literal["none", "float16", "sign", "union", "auto"] | CodecChoice | None = None
    """Of models. union: exactly the values that the round's updates have changed. None: as `up`."""
    feedback: bool = True
    """Error feedback: a sender adds to its next update what the codec has left out of this one."""
    step: Annotated[float, Meta(gt=0, le=1e6)] = 0.001
    """up: sign: by so much each weight moves in a round."""

    @property
    def up_scheme(self) -> Scheme | None:
        """None: auto."""
        return _scheme(self.up)

    @property
    def down_scheme(self) -> Scheme | None:
        """None: auto."""
        return _scheme(self.up if self.down is None else self.down)


def _scheme(said: Any) -> Scheme | None:
    return said.scheme if isinstance(said, CodecChoice) else None if said == "auto" else Scheme(said)
