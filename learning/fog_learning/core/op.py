"""`Op`, which describes an op, and helpers that estimate its cost.

An Op names its function as a string, so importing it does not import torch. The simulator and the coordinator's
placement of tasks read its FLOPs, the process that runs it reads its training steps, and telemetry its family.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import cache
from importlib import import_module
from typing import Any, Final, Literal

from msgspec import Struct

from fog_common.wire.data.consent import Statistic

Arguments = Mapping[str, float | int | str]
"""The scalar parameters (`params`) that a task passes to an op."""

Engine = Literal["plain", "torch", "onnx", "exports"]
"""The library that computes an op, by the name of its backend. `plain` is numpy, and `exports` converts to ONNX."""

CONSUME_PARAM: Final = "consume"
"""The param that says that the task no longer needs the input `weights`, so the op may empty it to free memory."""
BATCH_SHARE_PARAM: Final = "batch_share"
"""The param that a worker adds to a training op if its node has a share below 1 in `train.batch_shares`."""
FINAL_EVALUATION_PARAM: Final = "final"
"""The param that marks the evaluation of the job's result on a node's rows. Differential privacy reserves a part of the
budget for it.
"""
WEIGHT_PASS_FLOPS: Final = 8.0
"""The FLOPs per parameter of an op that passes the weights through memory once."""


SORT_FLOPS: Final = 48.0
"""The FLOPs per value of sorting an update among the others, which takes six times as long as adding it."""

CODEC_FLOPS: Final = 80.0
"""The FLOPs per parameter of an op that compresses a change of the model and decompresses it again."""


class Workload(Struct, frozen=True):
    """Facts of one job that the FLOPs of its ops depend on."""

    forward: float
    """FLOPs of one example's forward pass."""
    parameters: int
    batch_size: int
    test_examples: int
    slots: int = 1
    """The number of slots in the job."""
    segments: tuple[float, ...] = ()
    """For a model that is split between nodes, the FLOPs of one example's forward pass through each segment, from the
    input up. It is empty for any other model.
    """

    def segment(self, index: int) -> float:
        """Return the FLOPs of one batch through a segment, or 0 if the model has no such segment."""
        return self.segments[index] * self.batch_size if index < len(self.segments) else 0.0

    @property
    def batch(self) -> float:
        """FLOPs of one batch's forward pass."""
        return self.forward * self.batch_size


def weight_pass_flops(workload: Workload, params: Arguments) -> float:
    """Return the FLOPs of an op that touches every weight once."""
    return WEIGHT_PASS_FLOPS * workload.parameters


def codec_flops(workload: Workload, params: Arguments) -> float:
    return CODEC_FLOPS * workload.parameters


def adaptation_flops(workload: Workload, params: Arguments) -> float:
    """Return the FLOPs of fine-tuning on a node's data. A training step costs three forward passes."""
    return 3.0 * workload.batch * float(params["adapt_steps"])


def robust_rule_flops(parameters: int, updates: float, rule: str) -> float:
    """Return the FLOPs of robust aggregation, which compares `updates` models value by value.

    Krum (Blanchard et al. 2017) also compares them pair by pair.
    """
    return parameters * updates * (SORT_FLOPS + (2.0 * updates if "krum" in rule else 0.0))


def no_step(params: Arguments) -> float:
    return 0.0


def one_step(params: Arguments) -> float:
    """Count one training step, as for an op of a split model, which does a part of one step."""
    return 1.0


def steps_from_params(params: Arguments) -> float:
    """Return the number of training steps, which is the param `steps` or else 1."""
    return float(params.get("steps", 1))


_import_cached = cache(import_module)


def resolve_function(name: str) -> Any:
    """Import and return the function that is named as 'package.module:function'."""
    module, _, function = name.partition(":")
    return getattr(_import_cached(module), function)


class Op(Struct, frozen=True, kw_only=True):
    """Everything that the system knows about an op before it runs."""

    name: str
    function: str
    """Its function as 'package.module:function', which maps (backend, task, inputs, params) to (outputs, metrics)."""
    family: str
    """The group under which telemetry counts it (the label `op`), such as "train" or "average"."""
    engine: Engine = "torch"
    """Decides what the function receives. `plain` gives it an ArrayBackend and numpy arrays, with or without torch.
    `torch` gives it a TensorBackend and torch tensors, `onnx` a SessionBackend, and `exports` an ExportBackend.
    """
    flops: Callable[[Workload, Arguments], float] = weight_pass_flops
    """FLOPs of one run."""
    steps: Callable[[Arguments], float] = no_step
    """Training steps of one run; 0 for an op that does not train."""
    trial: str = ""
    """The function for a dry run, if any, as 'package.module:function' with the signature (backend, slot) -> None. A
    node with data calls it before the job starts, on a copy of the backend whose batches have two examples.
    """
    rows: bool = False
    """Whether the op moves training examples between nodes. It then gets the input `may_move`, a function that takes
    the owner's slot and the receiver's slot and returns whether everyone consents.
    """
    files: bool = False
    """Whether it gets the node's FileStore as the input `files`."""
    log: bool = False
    """Whether it gets its task's durable local storage as the input `log`. It must then not run concurrently."""
    tells: Statistic | None = None
    """The kind of statistic that its metrics reveal, where "rating" means evaluation results. If the node's owner
    has forbidden revealing that kind, the task gets none of the metrics.
    """
    result: str = ""
    """Set if the op makes the job's result, and its tensors are not the model's. It names a function, as
    'package.module:function', that takes the backend and returns the shapes of those tensors by name.
    """
    strategy: bool = False
    """Whether it gets the user's own aggregation code as the input `strategy`, if the job has any. Only the task that
    closes rounds may then run it, and not concurrently with other ops.
    """
    secrets: bool = False
    """Whether it gets the node's keys and secret randomness as the input `secrets`."""
