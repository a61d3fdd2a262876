"""All that a method of your own needs: its descriptor, its state machines and its ops. docs/how-to/write-a-method.md is the manual.

The coordinator imports a method too, and has neither torch nor numpy. So `Weights`, `Arrays` and `stream` are imported when they are first used,
which should be inside an op's function.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any, Final

from fog_common.errors import ConfigError, OpError
from fog_common.runtime.machine import (
    Blob,
    Cancel,
    Carrying,
    Cast,
    Close,
    Command,
    Delivered,
    Event,
    Failed,
    Finish,
    Handle,
    Joined,
    Left,
    Machine,
    Measure,
    Nearby,
    Numbers,
    Peer,
    Ran,
    Ref,
    Rewind,
    Rewound,
    RoundRecord,
    Run,
    Save,
    Send,
    Started,
    Waiting,
    WakeAt,
    Woke,
)
from fog_learning.core.backend import OpResult
from fog_learning.core.costs.demands import Demands, Phase
from fog_learning.core.method import LOSS, RATING, Headline, Method, Role
from fog_learning.core.op import Op, Work
from fog_learning.core.round_log import Ledger
from fog_learning.job.ineffective_keys import Idle
from fog_learning.job.sections import Evaluation, JobFile
from fog_learning.models import ModelSpec

if TYPE_CHECKING:
    from fog_learning.core.arrays import Arrays as Arrays  # noqa: PLC0414
    from fog_learning.core.torch_weights import Weights as Weights  # noqa: PLC0414
    from fog_learning.data.random_streams import stream as stream  # noqa: PLC0414

__all__ = [
    "LOSS",
    "RATING",
    "Blob",
    "Cancel",
    "Carrying",
    "Cast",
    "Close",
    "Command",
    "ConfigError",
    "Delivered",
    "Demands",
    "Evaluation",
    "Event",
    "Failed",
    "Finish",
    "Handle",
    "Headline",
    "Idle",
    "JobFile",
    "Joined",
    "Ledger",
    "Left",
    "Machine",
    "Measure",
    "Method",
    "ModelSpec",
    "Nearby",
    "Numbers",
    "Op",
    "OpError",
    "OpResult",
    "Peer",
    "Phase",
    "Ran",
    "Ref",
    "Rewind",
    "Rewound",
    "Role",
    "RoundRecord",
    "Run",
    "Save",
    "Send",
    "Started",
    "Waiting",
    "WakeAt",
    "Woke",
    "Work",
]

_FOR_OPS: Final = {"Arrays": "fog_learning.core.arrays", "Weights": "fog_learning.core.torch_weights", "stream": "fog_learning.data.random_streams"}

if not TYPE_CHECKING:  # a type checker would take every misspelt name for Any

    def __getattr__(name: str) -> Any:
        if name not in _FOR_OPS:
            raise AttributeError(f"module 'foglearn.methods' has no attribute {name!r}")
        return getattr(import_module(_FOR_OPS[name]), name)
