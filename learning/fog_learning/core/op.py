"""The row of an op: everything that the system knows of an op before it runs. Importing a row imports no torch.

A row names its function; the simulator and placement read its FLOPs, the worker its training steps, the metrics its family.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import cache
from importlib import import_module
from typing import Any, Final, Literal

from msgspec import Struct

from fog_common.compat.deprecation import keep_old_names
from fog_common.wire.data.consent import Statistic

Arguments = Mapping[str, float | int | str]
"""Numbers and names that a machine gives to a Run."""

Engine = Literal["plain", "torch", "onnx", "exports"]
"""The library that computes an op, by the name of its backend. plain: numpy alone."""

CONSUME_PARAM: Final = "consume"
"""Number of a Run whose input `weights` is a blob that the task needs no more. The op may empty that value, to free its memory early."""
FINAL_PARAM: Final = "final"
"""Number of a Run that evaluates the job's result on a node's rows. Under differential privacy, a part of the budget is kept for it."""
WEIGHT_PASS_FLOPS: Final = 8.0
"""Per parameter, for an op that passes the weights through memory once."""


SORT_FLOPS: Final = 48.0
"""Per value of an update that is sorted among the others: it takes six times as long as adding."""

CODEC_FLOPS: Final = 80.0
"""Per parameter, for an op that codes a model's change and decodes it again."""


class Workload(Struct, frozen=True):
    """Facts of one job that the FLOPs of its ops depend on."""

    forward: float
    """FLOPs of one example's forward pass."""
    parameters: int
    batch_size: int
    test_examples: int
    slots: int = 1
    """Data slots of the job's roster."""
    segments: tuple[float, ...] = ()
    """FLOPs of one example's forward pass through each segment of a cut model, from the input up; () for a whole model."""

    def segment(self, index: int) -> float:
        """FLOPs of one batch through a segment; 0.0 for a segment that the model does not have."""
        return self.segments[index] * self.batch_size if index < len(self.segments) else 0.0

    @property
    def batch(self) -> float:
        """FLOPs of one batch's forward pass."""
        return self.forward * self.batch_size


def weight_pass_flops(workload: Workload, params: Arguments) -> float:
    """FLOPs of an op that touches every weight once."""
    return WEIGHT_PASS_FLOPS * workload.parameters


def codec_flops(workload: Workload, params: Arguments) -> float:
    return CODEC_FLOPS * workload.parameters


def adaptation_flops(workload: Workload, params: Arguments) -> float:
    return 3.0 * workload.batch * float(params["adapt_steps"])


def robust_rule_flops(parameters: int, updates: float, rule: str) -> float:
    """FLOPs of comparing so many models value by value, and with krum each with every other."""
    return parameters * updates * (SORT_FLOPS + (2.0 * updates if "krum" in rule else 0.0))


def row_fraction(params: Arguments) -> float:
    """Fraction of a step's rows that an op takes, by the number `row_fraction`; 1 without it."""
    return float(params.get("share", 1))


def no_step(params: Arguments) -> float:
    return 0.0


def one_step(params: Arguments) -> float:
    """An op of a cut model is a part of one training step."""
    return 1.0


def steps_from_params(params: Arguments) -> float:
    """Training steps by the number `steps`; 1 without it."""
    return float(params.get("steps", 1))


_import_cached = cache(import_module)


def resolve_function(name: str) -> Any:
    """The function that a row names as 'package.module:function'; its module is imported now."""
    module, _, function = name.partition(":")
    return getattr(_import_cached(module), function)


class Op(Struct, frozen=True, kw_only=True):
    """One op."""

    name: str
    function: str
    """'package.module:function' with the signature (backend, task, inputs, numbers) -> (outputs, numbers)."""
    family: str
    """Label `op` of the metrics."""
    engine: Engine = "torch"
    """plain: the function takes an ArrayBackend and Arrays, in any worker; torch: a TensorBackend and Weights; onnx: a SessionBackend;
    exports: an ExportBackend."""
    flops: Callable[[Workload, Arguments], float] = weight_pass_flops
    """FLOPs of one run."""
    steps: Callable[[Arguments], float] = no_step
    """Training steps of one run; 0 for an op that does not train."""
    trial: str = ""
    """'package.module:function' with the signature (backend, slot) -> None, which tries the op before a job starts on a node with data, on a
    copy of the backend whose batches have two rows; '' for none."""
    rows: bool = False
    """It decides where rows go. Its input `may_move` is a function (slot of the owner, slot of the receiver) -> whether all consent."""
    files: bool = False
    """Its input `files` is the node's FileStore."""
    log: bool = False
    """Its input `log` is the TaskLog of its task on this node. It must not run aside."""
    tells: Statistic | None = None
    """What its numbers are; on a node that withholds this, the machine gets none of them."""
    result: str = ""
    """'package.module:function' with the signature (backend) -> name -> shape, of the tensors of the job's result, if this op makes it and they are
    not those of the model; '' for all others."""
    strategy: bool = False
    """In a job with the section `strategy`, its input `strategy` is the user's Strategy. Only the root may run it then, and not aside."""
    secrets: bool = False
    """Its input `secrets` is the node's NodeSecrets."""


keep_old_names(__name__)
