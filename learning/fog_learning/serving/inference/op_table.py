"""Declares the ops of serving, the computations that a node's serving logic requests by name.

It requests one with the command RunOpWithArgument, passing an `argument` and getting a `result`. A session is a loaded
model, which stays in the job's worker process and is passed by a ref (a handle). A Release is one version of a model as
this node must run it, and a Signature describes its inputs and outputs. The last five ops serve a model that is split
between nodes into blocks of layers, and PackedRows are the encoded rows (examples) that enter a block.

| op          | input refs      | argument               | new ref | result                            |
|-------------|-----------------|------------------------|---------|-----------------------------------|
| load        |                 | Release                | session | why it cannot run, or ''          |
| infer       | session         | inputs of each request |         | a RunResult for each              |
| decode      |                 | Signature, image files |         | pixels or InferRefusal, for each  |
| shadow      | active, standby | ShadowRequest          |         | ShadowResult                      |
| load_blocks |                 | Release                | session | why they cannot run, or ''        |
| advance     | session         | lists of PackedRows    |         | an AdvanceResult for each list    |
| time_blocks | session         | number of runs         |         |                                   |
| compress    |                 | Signature, a frame     |         | the inputs of a ForwardedRequest  |
| answer      | session         | ForwardedRequest       |         | a RunResult                       |

`shadow` compares the version that answers requests (active) with another loaded one (standby). `advance` runs rows
through this node's blocks. `interrupt` takes a session and the number of a batch, and ends that batch before its next
ONNX operator.

A model's errors are returned as results and never raised, because the worker logs exceptions and a runtime's message
may quote an input.
"""

from __future__ import annotations

from typing import Final, Literal

from msgspec import Struct

from fog_learning.core.op import Arguments, Op, Workload
from fog_learning.serving.inference.messages import InferTensors
from fog_learning.serving.inference.split_messages import PackedRows, RowOutcomes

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


class AdvanceResult(Struct, frozen=True, gc=False):
    """The outcomes of rows after one node's blocks, and the activations of those that need further blocks."""

    outcomes: RowOutcomes
    """The status of each row, and the model's outputs for those that have finished."""
    pending_rows: PackedRows
    byte_inputs: bool | None = None
    """Whether the inputs can be sent as uint8 without loss, or None if that was not checked."""


def _flops(work: Workload, params: Arguments) -> float:
    return float(params["flops"])


_MODEL_OPS_MODULE: Final = "fog_learning.serving.runtime.model_ops"
_BLOCK_OPS_MODULE: Final = "fog_learning.serving.runtime.block_ops"
_OFFLOAD_OPS_MODULE: Final = "fog_learning.serving.runtime.offload_ops"
# `family` groups the ops in telemetry, `engine` chooses their backend, and `files` gives them the node's file store.
INFERENCE_OPS: Final = (
    Op(name="load", function=f"{_MODEL_OPS_MODULE}:load", family="load", engine="onnx", flops=_flops, files=True),
    Op(name="infer", function=f"{_MODEL_OPS_MODULE}:infer", family="infer", engine="onnx", flops=_flops),
    Op(name="decode", function=f"{_MODEL_OPS_MODULE}:decode", family="infer", engine="onnx", flops=_flops),
    Op(name="interrupt", function=f"{_MODEL_OPS_MODULE}:interrupt", family="infer", engine="onnx", flops=_flops),
    Op(name="shadow", function=f"{_MODEL_OPS_MODULE}:shadow", family="shadow", engine="onnx", flops=_flops),
    Op(
        name="load_blocks",
        function=f"{_BLOCK_OPS_MODULE}:load_blocks",
        family="load",
        engine="onnx",
        flops=_flops,
        files=True,
    ),
    Op(name="advance", function=f"{_BLOCK_OPS_MODULE}:advance", family="infer", engine="onnx", flops=_flops),
    Op(name="time_blocks", function=f"{_BLOCK_OPS_MODULE}:time_blocks", family="load", engine="onnx", flops=_flops),
    Op(name="compress", function=f"{_OFFLOAD_OPS_MODULE}:compress_frame", family="infer", engine="onnx", flops=_flops),
    Op(name="answer", function=f"{_OFFLOAD_OPS_MODULE}:answer_forwarded", family="infer", engine="onnx", flops=_flops),
)
