"""What a serving job has done over time, for the charts on its model's page."""

from __future__ import annotations

from typing import Literal

from msgspec import Struct

HistorySpan = Literal["hour", "day", "week"]
AnswerKind = Literal["classes", "anomalies", "objects"]


class HistoryPoint(Struct, frozen=True, kw_only=True):
    """One step of time, on all nodes together."""

    at: float
    """When the step began."""
    requests_per_s: float | None = None
    """It includes the requests that failed. Both rates are null if no node has reported on this step."""
    errors_per_s: float | None = None
    queue_s: float | None = None
    """The mean time for which a request waited on its node. Both times are null if none was measured."""
    compute_s: float | None = None
    """The mean time that the model took for a request."""
    per_answer: tuple[float, ...] | None = None
    """For each of `ServingHistory.classes`, its share of the answers, or a detector's mean number of such objects in a
    photo. It is null if no node has counted classes in this step.
    """


class ServingHistory(Struct, frozen=True, kw_only=True):
    """The coordinator keeps this in memory, so it begins anew when the coordinator restarts."""

    now: float
    job: str
    step_s: float
    points: tuple[HistoryPoint, ...] = ()
    """Consecutive steps, oldest first, from the first on which a node has reported."""
    answers: AnswerKind | None = None
    """What the model answers with. It is null for a model without classes, such as a regression."""
    classes: tuple[str, ...] = ()
    """The classes that stand out most in this span. For `anomalies`, it is only `anomaly`."""
    counting_nodes: int = 0
    """How many nodes have counted classes in this span."""
