"""Replies about plans: where placement puts tasks, what a training step is predicted to cost, and what it was measured to cost."""

from __future__ import annotations

from typing import Any

from msgspec import Struct

from fog_common.wire.api.row_movement import RowNodeProfile


class StepTimePart(Struct, frozen=True, kw_only=True):
    what: str
    seconds: float


class PlanInfo(Struct, frozen=True, kw_only=True):
    """Of one training step, with its share of what a round costs besides. All figures are modelled."""

    title: str
    settings: dict[str, Any]
    """Keys of the `method` section that placement fixed."""
    places: dict[str, str]
    """Task id -> node, of the free tasks."""
    step_s: float
    step_bytes: float
    step_joules: float
    round_steps: float
    total_s: float
    """Of all rounds."""
    value: float
    """The objective's, in its own unit."""
    parts: tuple[StepTimePart, ...]
    guessed: tuple[str, ...]
    """Figures of nodes that nobody has measured yet."""
    assumed: tuple[str, ...]
    """Watts and joules per byte that nobody has configured."""
    source: str = "modelled"
    messaging_s: float = 0.0
    """Of step_s, the fixed costs of the messages: what a step would take with empty messages and no other work."""

    @property
    def dominated_by_messaging(self) -> bool:
        """Whether the fixed costs of messages are most of a step. The prediction alone decides this, never its error."""
        return self.messaging_s > self.step_s / 2


class MeasuredStepCosts(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Of one training step, over the closed rounds but the first one or two."""

    step_s: float
    steps: float
    step_bytes: float | None = None
    step_joules: float | None = None


class PlanReport(Struct, frozen=True, kw_only=True):
    predicted: PlanInfo
    runner_up: PlanInfo | None
    measured: MeasuredStepCosts | None
    """Null before two rounds are closed."""
    error: float | None
    """(predicted - measured step_s) / measured."""


class StepBytes(Struct, frozen=True, kw_only=True):
    """Bytes of a training step. measured, tensors and error are null until the job is finished."""

    steps: float
    formula: float
    """Tensors alone, as built."""
    paper: float | None
    """As the paper counts; null if it does not."""
    measured: float | None = None
    """With headers, acknowledgements and copies of Saves."""
    tensors: float | None = None
    """Of what was measured, the tensors alone."""
    error: float | None = None
    """(measured - formula) / formula."""
    step: str = "step"
    """The method's word for a step."""
    compared: dict[str, float] = {}
    """Title -> bytes by formula of a part of `formula`, or of another way to learn."""


class PlannedTask(Struct, frozen=True, kw_only=True):
    task: str
    role: str
    node: str
    tier: str
    site: str


class RowMoveRefusal(Struct, frozen=True, kw_only=True):
    """Nodes to which no rows of a node move, in a job that moves rows between its nodes."""

    sender: str
    receivers: tuple[str, ...]
    """The first of them."""
    count: int
    """Of all receivers."""
    why: str


class DryRun(Struct, frozen=True, kw_only=True):
    """The plan that the coordinator would choose for a job now. choice is null where the costs of the method are not known: `note` says so."""

    now: float
    name: str
    method: str
    objective: str
    automatic: bool
    rounds: int
    tasks: tuple[PlannedTask, ...]
    choice: PlanInfo | None
    runner_up: PlanInfo | None
    """The next best of the plans that the job allows; never better than the choice under the job's objective."""
    with_placement: PlanInfo | None = None
    """Of a job without a `placement` section: a faster plan that the section would allow."""
    waits_for: tuple[str, ...]
    """The jobs that it would wait for."""
    unknown: tuple[str, ...]
    """Nodes that it needs and that the coordinator has never seen."""
    note: str
    heads_with_data: str = ""
    """A sentence if the heads of a tier that `topology.layers` names also train; otherwise ''."""
    rows_stay: tuple[RowMoveRefusal, ...] = ()
    rows: tuple[RowNodeProfile, ...] = ()
    """By slot, for a job during which samples arrive; also empty if the coordinator does not know the model's costs."""
    codecs: tuple[str, ...] = ()
    """With `compression.up: auto`: sentences on the nodes' codecs, by their announced links."""
    memory_bytes: dict[str, int] = {}
    """Role -> estimated memory of its worker."""
    checkpoint_bytes: int = 0
    """Disk for the root's checkpoints, and as much for their replicas; 0 for a small model, or one of unknown size."""
    waiting_bytes: int = 0
    """Further disk of the root, if all updates of a round arrive at once."""
    tree: tuple[str, ...] = ()
    """With `topology: auto`: sentences that explain the tree."""
