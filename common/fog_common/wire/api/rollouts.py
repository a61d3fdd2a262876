"""A rollout as people ask for it and see it."""

from __future__ import annotations

from typing import Annotated, Final, Literal

from msgspec import UNSET, Meta, Struct, UnsetType

from fog_common.wire.serving.deployment import ShadowCounts
from fog_common.wire.serving.monitoring import LabelCounts
from fog_common.wire.types import Ratio

RolloutPhase = Literal["exporting", "canary", "loading", "switching", "done", "rolling_back", "rolled_back"]
ENDED_ROLLOUT_PHASES: Final = ("done", "rolled_back")
"""Phases of a rollout that has ended."""


class LabelGate(Struct, frozen=True, forbid_unknown_fields=True):
    min_labels: Annotated[int, Meta(ge=5, le=10**6)] = 50
    """How many labelled, held-out examples both versions must have answered, on all nodes together, before the gate decides."""
    significance: Annotated[float, Meta(gt=0, le=0.5)] = 0.01
    """The level of the one-sided sign test: at most this share of the versions that are no better pass by chance."""
    promote: Literal["manual", "auto"] = "manual"
    """With `manual`, a version that has passed waits for `fogctl rollout MODEL --promote`."""


class RolloutPolicy(Struct, frozen=True, forbid_unknown_fields=True):
    """How a new version is tried, and the gates that it must pass."""

    canary: Ratio = 0.1
    """Part of the nodes that shadow requests, rounded up; 0: no canary and no gates."""
    min_requests: Annotated[int, Meta(ge=1, le=10**9)] = 200
    min_agreement: Ratio = 0.98
    max_slowdown: Annotated[float, Meta(gt=0, le=1e6)] = 1.2
    """The new version's p95 over the old one's."""
    max_more_errors: Ratio = 0.001
    """The new version's error rate minus the old one's."""
    load_timeout_s: Annotated[float, Meta(ge=1, le=1e6)] = 120.0
    """Time for a node that is online to fetch, load and test a version."""
    breaking: bool = False
    """The new version may have other inputs, outputs or classes."""
    labels: LabelGate | UnsetType = UNSET
    """The canaries' labelled rows decide, in place of shadowed requests and their gates."""


class GateResult(Struct, frozen=True):
    """One gate, by the requests so far."""

    gate: Literal["requests", "agreement", "p95", "errors", "labels", "sign test"]
    passed: bool
    measured: str
    needed: str


class RolloutStatus(Struct, frozen=True, kw_only=True):
    """The present or last rollout of a job that serves."""

    now: float
    job: str
    model: str
    old: int
    new: int
    phase: RolloutPhase | None = None
    """None: there was no rollout, or none is needed; `old` and `new` are the job's version."""
    line: str = ""
    """What the rollout waits for, or how it ended."""
    advice: str = ""
    """How to go on."""
    started_at: float | None = None
    policy: RolloutPolicy | None = None
    canaries: tuple[str, ...] = ()
    counts: ShadowCounts = ShadowCounts()
    """Of all canaries; after that phase, the figures that decided."""
    gates: tuple[GateResult, ...] = ()
    stalled: bool = False
    """It waits for something that may never come: requests, a node, the end of a pause."""
    answering: dict[int, int] = {}
    """Version -> nodes that are online and answer with it."""
    behind: dict[str, str] = {}
    """Node that has yet to catch up -> why it cannot; '' if it has not tried yet."""
    not_rolled_back: tuple[str, ...] = ()
    """Nodes that have failed to go back, and stay with `new`."""
    labels: LabelCounts | UnsetType = UNSET
    """As `counts`, for the gate on labels."""
