"""The job file's section `compression`: the codecs for the updates that nodes send up to the server, and for the models
that it sends down.

The docstrings of the fields are shown to users in the reference. A `Scheme` is the parsed form of a codec with its
parameter. The codecs include QSGD (quantised SGD, Alistarh et al. 2017), signSGD (Bernstein et al. 2018) and
time-correlated sparsification (Ozfatura et al. 2021). Split learning uses `CodecChoice` for activations too.
"""

from __future__ import annotations

from typing import Annotated, Any, Final, Literal

from msgspec import UNSET, Meta, UnsetType

from fog_common.wire.control.task_progress import CodecChanges
from fog_common.wire.types import PositiveRatio, StrictStruct
from fog_learning.job.compression_scheme import Scheme

PARAMETERISED_CODECS: Final = ("quantize", "topk", "ternary", "tcs", "lowrank")


class CodecChoice(StrictStruct, omit_defaults=True):
    """One codec with its parameter, e.g. {ternary: 0.01}."""

    quantize: Literal[8, 4, 2, 1] | None = None
    """Quantises each value to this many bits."""
    topk: PositiveRatio | None = None
    """Sends only this fraction of the values, choosing those with the largest magnitude."""
    ternary: PositiveRatio | None = None
    """Like `topk`, but sends only the signs of the chosen values and one shared magnitude."""
    tcs: PositiveRatio | None = None
    """Sends this fraction of the values by time-correlated sparsification, in which both ends already know most of the
    positions. It cannot be used for activations.
    """
    lowrank: Annotated[int, Meta(ge=1, le=256)] | None = None
    """Sends each matrix as two factors of this rank. It cannot be used for activations."""
    rounding: Literal["nearest", "stochastic"] = "nearest"
    """How `quantize` rounds. `nearest` takes the nearest level. `stochastic` rounds at random so that the result is
    unbiased (QSGD), and cannot be used for activations.
    """

    def __post_init__(self) -> None:
        if sum(getattr(self, name) is not None for name in PARAMETERISED_CODECS) != 1:
            raise ValueError(f"choose one of {', '.join(PARAMETERISED_CODECS)}, e.g. {{ternary: 0.01}}")
        if self.rounding != "nearest" and self.quantize is None:
            raise ValueError("rounding: only quantize reads it; remove the key")

    @property
    def scheme(self) -> Scheme:
        codec: Any = next(name for name in PARAMETERISED_CODECS if getattr(self, name) is not None)
        return Scheme(codec, float(getattr(self, codec)), self.rounding == "stochastic")


class Compression(StrictStruct):
    up: Literal["none", "float16", "sign", "auto"] | CodecChoice = "none"
    """The codec for updates. `none` sends them uncompressed, and `float16` in half precision. `sign` sends one bit for
    each value, and moves each weight by majority vote (signSGD). `auto` chooses a codec for each node to suit its link.
    Codecs with a parameter are written as a mapping with one codec, such as `{ternary: 0.01}`.
    """
    down: Literal["none", "float16", "sign", "union", "auto"] | CodecChoice | None = None
    """The codec for the models that are sent to the nodes. It has the same choices as `up`, and also `union`, which
    sends exactly the values that the round's updates changed and needs `topk`, `ternary` or `tcs` for `up`. If it is
    left out, it is the same as `up`.
    """
    feedback: bool = True
    """Turns on error feedback: whatever the codec drops from one update, the sender adds to its next. With `false`,
    that part is lost.
    """
    step: Annotated[float, Meta(gt=0, le=1e6)] = 0.001
    """With `up: sign`, how far each weight moves in a round."""
    sparse: bool | UnsetType = UNSET
    """Whether `up: auto` may choose sparse codecs, which make the shortest rounds but need more of them. That is the
    default. With `false` it only quantises, so that the job ends as accurate as without compression.
    """
    schedule: CodecChanges | UnsetType = UNSET
    """Makes `up: auto` repeat the choices of an earlier job, whose result lists them, instead of measuring the links.
    Each entry is `[ROUND, CODEC, [TASK, …]]`, and holds from that round on. Other tasks do not compress.
    """

    @property
    def up_scheme(self) -> Scheme | None:
        """The codec for updates, or None for `auto`."""
        return _to_scheme(self.up)

    @property
    def down_scheme(self) -> Scheme | None:
        """The codec for models, or None for `auto`."""
        return _to_scheme(self.up if self.down is None else self.down)


def _to_scheme(setting: Any) -> Scheme | None:
    if isinstance(setting, CodecChoice):
        return setting.scheme
    return None if setting == "auto" else Scheme(setting)
