"""The ops of serving. Each takes an `argument` and gives a `result` (the command RunOn). Pure.

| op          | refs            | argument               | outputs | result                            |
|-------------|-----------------|------------------------|---------|-----------------------------------|
| load        |                 | Release                | session | why it cannot run, or ''          |
| infer       | session         | inputs of each request |         | outputs or InferRefusal, for each |
| decode      |                 | Signature, inputs      |         | pixels or InferRefusal, for each  |
| shadow      | active, standby | ShadowTrial            |         | ShadowResult                      |
| load_blocks |                 | Release                | session | why they cannot run, or ''        |
| advance     | session         | lists of PackedRows    |         | an Advance for each list          |
| time_blocks | session         | number of runs         |         |                                   |

`interrupt` takes a session and the number of a batch, and ends that batch before its next operator.
A model's errors are results, and never raised: the worker logs what is raised, and a runtime's message may quote an input.
"""

from __future__ import annotations

from typing import Final, Literal

from msgspec import Struct

from fog_learning.core.op import Arguments, Op, Work
from fog_learning.serving.inference.messages import InferTensors
from fog_learning.serving.inference.split_messages import PackedRows, RowEnds

AgreeBy = Literal["auto", "class", "value"]


class ShadowTrial(Struct, frozen=True):
    """One request for both versions, and the keys of the job that say when they agree."""

    inputs: InferTensors
    agree_by: AgreeBy
    rtol: float
    atol: float
    standby_first: bool = False
    """The first run of a pair is the slower one, so requests take turns."""


class ShadowResult(Struct, frozen=True):
    agreed: float
    """Share of the request's rows, 0 to 1."""
    active_s: float | None
    standby_s: float | None
    """CPU seconds; None: the version has failed."""


class Advance(Struct, frozen=True, gc=False):
    """Rows behind the blocks of one node."""

    ended: RowEnds
    open: PackedRows
    byte_inputs: bool | None = None
    """As in SplitState; None: they were not looked at."""


def _flops(work: Work, numbers: Arguments) -> float:
    return float(numbers["flops"])


_MODULE: Final = "fog_learning.serving.runtime.model_ops"
_BLOCKS: Final = "fog_learning.serving.runtime.block_ops"
INFERENCE_OPS: Final = (
    Op(name="load", function=f"{_MODULE}:load", family="load", engine="onnx", flops=_flops, files=True),
    Op(name="infer", function=f"{_MODULE}:infer", family="infer", engine="onnx", flops=_flops),
    Op(name="decode", function=f"{_MODULE}:decode", family="infer", engine="onnx", flops=_flops),
    Op(name="interrupt", function=f"{_MODULE}:interrupt", family="infer", engine="onnx", flops=_flops),
    Op(name="shadow", function=f"{_MODULE}:shadow", family="shadow", engine="onnx", flops=_flops),
    Op(name="load_blocks", function=f"{_BLOCKS}:load_blocks", family="load", engine="onnx", flops=_flops, files=True),
    Op(name="advance", function=f"{_BLOCKS}:advance", family="infer", engine="onnx", flops=_flops),
    Op(name="time_blocks", function=f"{_BLOCKS}:time_blocks", family="load", engine="onnx", flops=_flops),
)
