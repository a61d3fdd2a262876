"""Answers the request for a serving job's requests, latency and classes over time. It changes nothing."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from fog_common.errors import ConfigError
from fog_common.wire.api.requests import ReadServingHistory
from fog_common.wire.api.serving_history import HistoryPoint, ServingHistory
from fog_coordinator.api.job_status import require_job
from fog_coordinator.core import Core
from fog_coordinator.state.serving.activity import STEPS, Step
from fog_learning.serving.inference.answer_classes import answer_classes

MAX_SHOWN_CLASSES: Final = 6
SETTLING_S: Final = 15.0
"""A new step is left out for this long, because only some nodes have reported on it."""
MIN_REPORTED_S: Final = 1.0
"""A step has no rates until its nodes have reported on this much of it."""


def serving_history(core: Core, now: float, request: ReadServingHistory) -> ServingHistory:
    job = require_job(core, request.job)
    entry = core.job_table[job.id]
    if not job.serves:
        raise ConfigError(f"job {job.id} serves no model; `fogctl job status {job.id}` shows its rounds")
    step_s, step_count = STEPS[request.span]
    newest_number = int(now // step_s)
    steps = {
        number: step
        for number, step in entry.activity.steps[request.span].items()
        if number > newest_number - step_count
    }
    classes = answer_classes(job.serving.signature) if job.serving else None
    names: tuple[str, ...] = ()
    if classes is not None:
        names = classes.names if len(classes.names) <= MAX_SHOWN_CLASSES else _prominent_classes(steps.values())
    numbers = range(min(steps), int((now - SETTLING_S) // step_s) + 1) if steps else ()
    return ServingHistory(
        now=now,
        job=job.id,
        step_s=step_s,
        points=tuple(_point(number * step_s, steps.get(number) or Step(), names) for number in numbers),
        answers=classes.kind if classes else None,
        classes=names,
        counting_nodes=entry.activity.counting_nodes(now - step_s * step_count),
    )


def _prominent_classes(steps: Iterable[Step]) -> tuple[str, ...]:
    """Return the classes with the largest share in any step, so that one which has only just surged is among them."""
    peaks: dict[str, float] = {}
    for step in steps:
        for name, count in step.class_counts.items():
            peaks[name] = max(peaks.get(name, 0.0), count / step.answers)
    return tuple(sorted(sorted(peaks, key=lambda name: -peaks[name])[:MAX_SHOWN_CLASSES]))


def _point(at: float, step: Step, names: tuple[str, ...]) -> HistoryPoint:
    reported_s = step.node_seconds / step.nodes if step.nodes else 0.0
    has_rates = reported_s >= MIN_REPORTED_S
    return HistoryPoint(
        at=at,
        requests_per_s=step.requests / reported_s if has_rates else None,
        errors_per_s=step.errors / reported_s if has_rates else None,
        queue_s=step.queue_s / step.timed_requests if step.timed_requests else None,
        compute_s=step.compute_s / step.timed_requests if step.timed_requests else None,
        per_answer=tuple(step.class_counts.get(name, 0) / step.answers for name in names) if step.answers else None,
    )
