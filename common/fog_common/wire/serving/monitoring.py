"""What a serving node reports to the coordinator about drift, captured requests and labels (ADR 70).

A node may capture (store) the rows of requests, so that the model can be retrained once their true labels arrive. A
report holds only summary statistics, never a row or a histogram of the inputs.
"""

from __future__ import annotations

from typing import Annotated, Final, Literal

from msgspec import UNSET, Meta, Struct, UnsetType, field

from fog_common.wire.types import NonNegativeInt, Ratio, ShortStr

MAX_COMPARED_ROWS: Final = 500
"""The most held-out rows that one node contributes to a rollout's comparison, which limits its influence."""
MAX_ACCURACY_ROWS: Final = 200
"""A node measures its accuracy on this many of its newest labelled rows."""
MAX_DRIFT_SCORE: Final = 100.0
MAX_COUNTED_CLASSES: Final = 8
MIN_COUNTED_ANSWERS: Final = 10
"""Classes are counted over at least this many answers, so that no report is about a single request."""
MAX_COUNT: Final = 10**9
MAX_FAULT_TESTS: Final = 1000
ACCEPTANCE_LIFETIME_S: Final = 120.0
"""How long a node is offered a DriftAcceptance. That outlasts a restart, and two heartbeats on a metered link."""


DriftCause = Literal["changed", "black", "frozen", "stuck"]
FaultResult = Literal["pending", "passed", "lost", "expired", "unfit"]


class DriftState(Struct, frozen=True):
    """The result of drift detection for the served version.

    Windows of requests are compared with a reference, which is what the node has learned to be normal.
    """

    state: Literal["learning", "steady", "drifting"] = "learning"
    """The state is `learning` until the node has seen the daily and weekly cycles. An alarm can begin before that."""
    windows: NonNegativeInt = 0
    """The number of windows completed so far, including those of the reference."""
    distance: Ratio = 0.0
    """Total variation between the last window and the reference, in `feature`. It does not decide the alarm."""
    feature: ShortStr = ""
    """The feature that differs most. It is empty until a window has been compared with the reference."""
    score: Annotated[float, Meta(ge=0, le=MAX_DRIFT_SCORE)] | None = None
    """How far `feature` lies outside the normal range. It is 0 inside, and an alarm begins above 1. It is null until a
    window has been compared.
    """
    cause: DriftCause | None = None
    """During an alarm: the inputs have `changed`, some or all frames are `black`, the picture is `frozen`, or the
    reading `feature` is `stuck` at one value.
    """
    since: Annotated[float, Meta(ge=0, le=1e11)] | None = None
    """During an alarm: when it began, in Unix time by the node's clock."""
    learning_left_s: Annotated[float, Meta(ge=0, le=1e9)] | None = None
    """How much longer the node learns. It is 0 afterwards."""
    accepted: NonNegativeInt = 0
    """The number of the last `DriftAcceptance` that the node has carried out."""


class DriftAcceptance(Struct, frozen=True):
    """An operator's word that what a node sees now is normal. The node carries out each `number` once."""

    number: NonNegativeInt
    forget: bool = False
    """The node drops its reference and learns a new one, instead of adding the present state to it."""


class CaptureState(Struct, frozen=True):
    """The state of the node's store of captured requests for the model."""

    rows: NonNegativeInt = 0
    size_bytes: NonNegativeInt = 0
    labelled: NonNegativeInt = 0
    held_out: NonNegativeInt = 0
    """How many independent labelled examples are held out. Copies count once, and so does a stretch of a stream."""
    labels_total: NonNegativeInt = 0
    """The number of labels since the store was created, including those of rows that have left it."""
    judged: Annotated[int, Meta(ge=0, le=MAX_ACCURACY_ROWS)] = 0
    """The number of independent labelled examples that were sampled at random and answered by the current version."""
    accuracy: Ratio | None = None
    """The accuracy on the `judged` rows, or null if there are none."""
    problem: Annotated[str, Meta(max_length=500)] = ""
    """Why nothing is captured now."""
    has_labellers: bool | UnsetType = UNSET
    """It is true if the node's policy names an operator who may label on the fleet's page, and otherwise absent."""


class LabelCounts(Struct, frozen=True):
    """A comparison of the two versions of a rollout on labelled, held-out rows that are independent of each other."""

    rows: NonNegativeInt = 0
    both: NonNegativeInt = 0
    only_old: NonNegativeInt = 0
    only_new: NonNegativeInt = 0
    """`both`, `only_old` and `only_new` count the rows by which of the versions were right."""
    pending: NonNegativeInt = 0
    """The further rows that the versions have yet to answer."""


class FaultTest(Struct, frozen=True, array_like=True):
    """What a rollout's new version makes of a confirmed fault. One that the old version misses too is not `lost`."""

    alarm: NonNegativeInt
    result: FaultResult
    old_machine: NonNegativeInt = 0
    new_machine: NonNegativeInt = 0
    """The machine's number in each version, or 0 if that has not learned it."""


class ClassCounts(Struct, frozen=True, array_like=True):
    """How often the served version has answered with each class in one window of time, estimated from a sample."""

    window: NonNegativeInt
    """The worker numbers its windows, and repeats the newest in several reports."""
    version: NonNegativeInt
    answers: Annotated[int, Meta(ge=MIN_COUNTED_ANSWERS, le=MAX_COUNT)]
    counts: Annotated[
        dict[NonNegativeInt, Annotated[int, Meta(ge=0, le=MAX_COUNT)]], Meta(max_length=MAX_COUNTED_CLASSES)
    ]
    """The largest counts, by the index of the class. A detector counts objects, and an anomaly model anomalies."""


class MonitorState(Struct, frozen=True):
    drift: DriftState | None = None
    """It is None if drift is not measured, or if the node's policy forbids reporting it."""
    capture: CaptureState | None = None
    """It is None if the node's policy does not allow capture."""
    label_counts: LabelCounts | None = field(default=None, name="compared")
    """The comparison for the current rollout, or None if it has not begun."""
    classes: ClassCounts | UnsetType = UNSET
    """It is absent if the node is idle or on a metered link, or if its policy forbids reporting it."""
    fault_tests: Annotated[tuple[FaultTest, ...], Meta(max_length=MAX_FAULT_TESTS)] | UnsetType = UNSET
    """It is present while a rollout tests an anomaly model on a node with `policy.alarms`."""
