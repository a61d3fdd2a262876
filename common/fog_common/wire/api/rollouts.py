"""The policy and the status of a rollout.

Canary nodes try the new version first, on shadowed requests: copies whose answers are compared and then dropped. A
*gate* is a condition that the new version must meet there before all nodes switch.
"""

from __future__ import annotations

from typing import Annotated, Final, Literal

from msgspec import UNSET, Meta, Struct, UnsetType

from fog_common.wire.serving.deployment import ShadowCounts
from fog_common.wire.serving.monitoring import LabelCounts
from fog_common.wire.types import Ratio, StrictStruct

RolloutPhase = Literal["exporting", "canary", "loading", "switching", "done", "rolling_back", "rolled_back"]
ENDED_ROLLOUT_PHASES: Final = ("done", "rolled_back")
"""Phases of a rollout that has ended."""
LabelVerdict = Literal["passed", "rejected", "undecided"]


# Lets a new version pass only if it is significantly more often right than the old one on labelled examples.
class LabelGate(StrictStruct):
    min_labels: Annotated[int, Meta(ge=5, le=10**6)] = 50
    """How many labelled, held-out examples both versions must have answered, on all nodes together, before the gate
    tests for the first time.
    """
    significance: Annotated[float, Meta(gt=0, le=0.5)] = 0.01
    """At most this share of the versions that are no better pass by chance, over all the tests of a version."""
    promote: Literal["manual", "auto"] = "manual"
    """With `manual`, a version that has passed waits for `fogctl rollout MODEL --promote`. With `auto`, it waits only
    if it is clearly worse on some node.
    """


class RolloutPolicy(StrictStruct):
    """How a new version is tried, and the gates that it must pass."""

    canary: Ratio = 0.1
    """The fraction of the nodes that run the new version on copies of requests, rounded up. With 0, there are no
    canaries and no gates.
    """
    min_requests: Annotated[int, Meta(ge=1, le=10**9)] = 200
    """The number of shadowed requests that are needed before the gates decide."""
    min_agreement: Ratio = 0.98
    """The fraction of the answers that must agree with those of the old version."""
    max_slowdown: Annotated[float, Meta(gt=0, le=1e6)] = 1.2
    """The highest allowed ratio of the new version's p95 compute time to the old one's."""
    max_more_errors: Ratio = 0.001
    """The most by which the new version's fraction of failed requests may exceed the old one's."""
    load_timeout_s: Annotated[float, Meta(ge=1, le=1e6)] = 120.0
    """Time for a node that is online to fetch, load and test a version."""
    breaking: bool = False
    """The new version may have other inputs, outputs or classes."""
    labels: LabelGate | UnsetType = UNSET
    """The canaries' labelled rows decide, in place of shadowed requests and their gates."""


class GateResult(Struct, frozen=True):
    """The result of one gate, based on the requests so far."""

    gate: Literal["requests", "agreement", "p95", "errors", "labels", "sign test"]
    passed: bool
    measured: str
    needed: str


class RolloutStatus(Struct, frozen=True, kw_only=True):
    """The current or most recent rollout of a serving job."""

    now: float
    job: str
    model: str
    old: int
    new: int
    phase: RolloutPhase | None = None
    """It is null if there was no rollout, or none is needed. `old` and `new` are then both the job's version."""
    line: str = ""
    """What the rollout waits for, or how it ended."""
    advice: str = ""
    """How to go on."""
    started_at: float | None = None
    policy: RolloutPolicy | None = None
    canaries: tuple[str, ...] = ()
    counts: ShadowCounts = ShadowCounts()
    """The totals of all canaries. After the canary phase, they are the counts that decided it."""
    gates: tuple[GateResult, ...] = ()
    stalled: bool = False
    """The rollout waits for something that may never come, such as requests, a node or the end of a pause."""
    answering: dict[int, int] = {}
    """The number of online nodes that answer with each version."""
    behind: dict[str, str] = {}
    """The nodes that have yet to switch, each with the reason. The reason is empty if the node has not tried yet."""
    not_rolled_back: tuple[str, ...] = ()
    """Nodes that have failed to go back, and stay with `new`."""
    labels: LabelCounts | UnsetType = UNSET
    """As `counts`, for the gate on labels. Once that has tested, they are the counts of its last test."""
    verdict: LabelVerdict | UnsetType = UNSET
    """What the gate on labels says. It stays `undecided` if something else ends the rollout first."""
    labels_needed: int | UnsetType = UNSET
    """While the gate waits for labels, about how many more people must give, on all nodes together."""
    worse_nodes: dict[str, LabelCounts] | UnsetType = UNSET
    """The nodes on which the new version was clearly worse in the last test on labels, with their counts."""
    note: str | UnsetType = UNSET
    """In the reply to a rollout that was started without a number or tag, which newer versions were skipped and why."""
