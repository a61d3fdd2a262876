"""The public names for writing a custom learning method, that is, a distributed training protocol such as FedAvg.

A `Method` describes the method and its roles, such as server and trainer. Each role is a `Machine`, a pure state
machine that receives events (`Started`, `Delivered`, `TimerFired`) and returns commands (`Send`, `RunOp`,
`SaveCheckpoint`). It leaves all tensor work to ops, computations that it requests by name. It knows their results only
by `Ref`, which is a `Handle` (a value in one process) or a `Blob` (immutable bytes named by their hash). The manual is
docs/how-to/write-a-method.md.

The coordinator imports a method too, and has neither torch nor numpy. So `Weights`, `Arrays` and `stream` (a seeded
random generator) are imported when they are first used, which should be inside an op's function.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any, Final

from fog_common.errors import ConfigError, OpError
from fog_common.runtime.machine import (
    Blob,
    Broadcast,
    Cancel,
    CloseRound,
    Command,
    Delivered,
    Event,
    Finish,
    Handle,
    InlineTensorMessage,
    Joined,
    Left,
    Machine,
    Metrics,
    Nearby,
    OpCompleted,
    OpFailed,
    Peer,
    Ref,
    ReportMetric,
    Restored,
    RollBack,
    RoundRecord,
    RunOp,
    SaveCheckpoint,
    Send,
    SetTimer,
    Started,
    TimerFired,
    Waiting,
)
from fog_learning.core.backend import OpResult
from fog_learning.core.costs.demands import Phase, Requirements
from fog_learning.core.method import EVALUATION_METRICS, LOSS, Method, PrimaryMetric, Role
from fog_learning.core.op import Op, Workload
from fog_learning.core.round_log import RoundLog
from fog_learning.job.ineffective_keys import IneffectiveKeys
from fog_learning.job.sections import Evaluation, JobFile
from fog_learning.models import ModelSpec

if TYPE_CHECKING:
    from fog_learning.core.arrays import Arrays as Arrays  # noqa: PLC0414
    from fog_learning.core.torch_weights import Weights as Weights  # noqa: PLC0414
    from fog_learning.data.random_streams import stream as stream  # noqa: PLC0414

__all__ = [
    "EVALUATION_METRICS",
    "LOSS",
    "Blob",
    "Broadcast",
    "Cancel",
    "CloseRound",
    "Command",
    "ConfigError",
    "Delivered",
    "Evaluation",
    "Event",
    "Finish",
    "Handle",
    "IneffectiveKeys",
    "InlineTensorMessage",
    "JobFile",
    "Joined",
    "Left",
    "Machine",
    "Method",
    "Metrics",
    "ModelSpec",
    "Nearby",
    "Op",
    "OpCompleted",
    "OpError",
    "OpFailed",
    "OpResult",
    "Peer",
    "Phase",
    "PrimaryMetric",
    "Ref",
    "ReportMetric",
    "Requirements",
    "Restored",
    "Role",
    "RollBack",
    "RoundLog",
    "RoundRecord",
    "RunOp",
    "SaveCheckpoint",
    "Send",
    "SetTimer",
    "Started",
    "TimerFired",
    "Waiting",
    "Workload",
]

_LAZY_IMPORTS: Final = {
    "Arrays": "fog_learning.core.arrays",
    "Weights": "fog_learning.core.torch_weights",
    "stream": "fog_learning.data.random_streams",
}

if not TYPE_CHECKING:  # a type checker would take every misspelt name for Any

    def __getattr__(name: str) -> Any:
        if name not in _LAZY_IMPORTS:
            raise AttributeError(f"module 'foglearn.methods' has no attribute {name!r}")
        return getattr(import_module(_LAZY_IMPORTS[name]), name)
