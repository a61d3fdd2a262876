"""The configuration and the status of a retraining loop, which retrains a served model as labels arrive.

The serving nodes capture requests, which means that they store them, and true labels for these arrive later. When there
are enough, the coordinator starts a *cycle*: it trains a new version and exports it to ONNX. The *gate*, a comparison
with the served version on labelled rows, then decides whether the new version is promoted to answer requests.
"""

from __future__ import annotations

from typing import Annotated, Any, Final, Literal

from msgspec import UNSET, Meta, Struct, UnsetType

from fog_common.ids import Id
from fog_common.wire.api.rollouts import LabelGate
from fog_common.wire.security.privacy import JobPrivacy
from fog_common.wire.types import Finite, NonNegativeInt, PositiveRatio, RatioBelowOne, ShortStr, StrictStruct, Text

CyclePhase = Literal["training", "exporting", "gating", "promoted", "rejected", "failed", "stopped"]
ACTIVE_CYCLE_PHASES: Final = ("training", "exporting", "gating")
Seconds = Annotated[float, Meta(ge=0, le=1e9)]


class Trigger(StrictStruct):
    """The conditions under which a loop starts a cycle."""

    labels: Annotated[int, Meta(ge=1, le=10**9)] = 500
    """How many new labels a cycle needs, on all nodes together. Without `accuracy_below` and `every_s`, that is all it
    needs.
    """
    accuracy_below: PositiveRatio | UnsetType = UNSET
    """With enough new labels, a cycle begins if the served version's accuracy over all nodes is below this."""
    every_s: Seconds | UnsetType = UNSET
    """With enough new labels, a cycle begins this many seconds after the last one began, whatever the accuracy."""
    rest_s: Seconds = 600.0
    """The least time between the end of a cycle and the next one."""


class LoopFile(StrictStruct):
    """The settings of one retraining loop, as written in its file."""

    model: Id
    """The name of the served model. It can have one loop."""
    job: dict[str, Any]
    """The training job of each cycle, with the keys of a job file. It runs under the model's name, on the serving nodes
    that capture.
    """
    old_rows: RatioBelowOne = 0.5
    """The fraction of each batch that comes from the job's `data`, as in `retrain.old_rows` of a job file."""
    trigger: Trigger = Trigger()
    """When a cycle begins."""
    gate: LabelGate = LabelGate()
    """What the new version must show before it answers."""
    timeout_s: Annotated[float, Meta(ge=1, le=1e9)] = 172_800.0
    """A cycle fails if its training and export take longer than this, as they do when a node stays offline."""

    def cycle_job(self, parent: str, reason: str = "") -> dict[str, Any]:
        """Return the job file of a cycle that retrains the version `parent`."""
        return {
            **self.job,
            "name": self.model,
            "retrain": {"model": parent, "old_rows": self.old_rows, "reason": reason},
        }


class Cycle(Struct, frozen=True, kw_only=True):
    """One pass of a loop, which trains a new version, exports it and tests it against the served one."""

    number: NonNegativeInt
    phase: CyclePhase = "training"
    started_at: Finite
    ended_at: Finite | None = None
    parent: NonNegativeInt
    """The version that was served when the cycle began."""
    reason: Text
    """Why the cycle began."""
    job: ShortStr = ""
    """The name of the training job."""
    version: NonNegativeInt = 0
    """The version that the cycle has produced."""
    outcome: Text = ""
    worse_nodes: tuple[Id, ...] | UnsetType = UNSET
    """The nodes on which the gate has found the version clearly worse, if there are any."""


class LoopStatus(Struct, frozen=True, kw_only=True):
    now: float
    model: str
    user: str
    state: Literal["watching", "training", "exporting", "gating", "stopped"]
    line: str
    """What the loop is doing or waiting for."""
    new_labels: int
    accuracy: float | None
    """The served version's accuracy over all nodes, or null without labels."""
    drifting: tuple[str, ...]
    """The nodes whose requests have drifted away from their reference distribution."""
    trigger: Trigger
    gate: LabelGate
    cycles: tuple[Cycle, ...]
    """The most recent cycles, oldest first."""
    privacy: JobPrivacy | UnsetType = UNSET
    """The served version's privacy, if it was trained with secure aggregation or differential privacy."""
    labels_needed: int | UnsetType = UNSET
    """About how many more labels people must give, on all nodes together: for the next cycle and the first test of its
    gate, or for a decision on an undecided version. It is absent if none are needed now.
    """


class LoopList(Struct, frozen=True, kw_only=True):
    now: float
    loops: tuple[LoopStatus, ...]
