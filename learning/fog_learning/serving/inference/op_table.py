"""Declares the ops of serving.

A task requests one with the command RunOpWithArgument, passing an `argument` and getting a `result`. A session is a
loaded model, which stays in the job's worker process and is passed by a ref. The last seven ops serve a model that is
split between nodes into blocks of layers.

| op          | input refs      | argument               | new ref | result                            |
|-------------|-----------------|------------------------|---------|-----------------------------------|
| load        |                 | Release                | session | why it cannot run, or ''          |
| infer       | session         | inputs of each request |         | a RunResult for each              |
| shadow      | active, standby | ShadowRequest          |         | ShadowResult                      |
| load_blocks |                 | Release                | session | why they cannot run, or ''        |
| begin       | session         | inputs of each request |         | StartedBatch or InferRefusal      |
| advance     | session         | a run, or StageOutput  |         | StageOutput                       |
| finish      | session         | DecodedBatch, outputs  |         | a RunResult for each request      |
| time_blocks | session         | number of runs         |         |                                   |
| compress    |                 | Signature, a frame     |         | the inputs of a ForwardedRequest  |
| answer      | session         | ForwardedRequest       |         | a RunResult                       |

`shadow` compares the version that answers requests (active) with another loaded one (standby). `interrupt` takes a
session and the number of a batch, and ends that batch before its next ONNX operator.

A model's errors are returned as results and never raised, because the worker logs exceptions and a runtime's message
may quote an input.
"""

from __future__ import annotations

from typing import Final, Literal

from msgspec import Struct

from fog_learning.core.op import Arguments, Op, Workload
from fog_learning.serving.inference.messages import InferTensors
from fog_learning.serving.inference.split_messages import StageOutput

AgreeBy = Literal["auto", "class", "value"]
REUSED_METRIC: Final = "reused"
"""`infer` reports it if it may have reused other work, so that its time says nothing about that of the next batch."""


class ShadowRequest(Struct, frozen=True):
    """One request for both versions, and the job's settings that say when they agree."""

    inputs: InferTensors
    agree_by: AgreeBy
    """Whether to compare the predicted classes, or the output values within `rtol` and `atol`."""
    rtol: float
    atol: float
    standby_first: bool = False
    """Whether the standby version runs first. The first run of a pair is slower, so the order alternates."""
    min_score: float | None = None
    """The job's least score for a box. Two detectors whose own scores differ are compared at this one."""


class ShadowResult(Struct, frozen=True):
    agreed: float
    """The fraction of the request's rows on which the versions agree."""
    active_s: float | None
    standby_s: float | None
    """The CPU seconds of one run, like `active_s`. None means that the version failed."""


class DecodedRequest(Struct, frozen=True, gc=False):
    """A request's share of a batch, and for files or texts the fields of its `MediaFeed`."""

    rows: int
    framings: tuple[tuple[tuple[float, float, float, float], tuple[int, int]], ...] = ()
    pieces: tuple[int, ...] | None = None


class DecodedBatch(Struct, frozen=True, gc=False):
    requests: list[DecodedRequest]
    runs: list[InferTensors]
    """The feeds that the whole model would compute one after the other."""


class StartedBatch(Struct, frozen=True, gc=False):
    batch: DecodedBatch
    first: StageOutput
    """The first run after the entry's blocks."""
    byte_inputs: bool | None = None
    """Whether the inputs can be sent as uint8 without loss, or None if that was not checked."""


def _flops(work: Workload, params: Arguments) -> float:
    return float(params["flops"])


def _op(name: str, module: str, function: str = "", family: str = "infer", files: bool = False) -> Op:
    """`family` groups the ops in telemetry, and `files` gives one the node's file store."""
    return Op(
        name=name, function=f"{module}:{function or name}", family=family, engine="onnx", flops=_flops, files=files
    )


_MODEL_OPS_MODULE: Final = "fog_learning.serving.runtime.model_ops"
_BLOCK_OPS_MODULE: Final = "fog_learning.serving.runtime.block_ops"
_LOADING_MODULE: Final = "fog_learning.serving.runtime.block_loading"
_OFFLOAD_OPS_MODULE: Final = "fog_learning.serving.runtime.offload_ops"
INFERENCE_OPS: Final = (
    _op("load", _MODEL_OPS_MODULE, family="load", files=True),
    _op("infer", _MODEL_OPS_MODULE),
    _op("interrupt", _MODEL_OPS_MODULE),
    _op("shadow", _MODEL_OPS_MODULE, family="shadow"),
    _op("load_blocks", _LOADING_MODULE, family="load", files=True),
    _op("begin", _BLOCK_OPS_MODULE),
    _op("finish", _BLOCK_OPS_MODULE),
    _op("advance", _BLOCK_OPS_MODULE),
    _op("time_blocks", _LOADING_MODULE, family="load"),
    _op("compress", _OFFLOAD_OPS_MODULE, function="compress_frame"),
    _op("answer", _OFFLOAD_OPS_MODULE, function="answer_forwarded"),
)
