"""Does a result fit its job? The root of a job is trusted with the model, not with the account of it. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from math import isfinite
from typing import Final

from fog_common.errors import WireError
from fog_common.runtime.machine import RoundRecord
from fog_common.wire.api.states import ENDED_STATES
from fog_common.wire.tensors import Buffer, layout_of
from fog_coordinator.state.jobs.job_table import JobEntry

DEFAULT_ROUNDS_PER_S: Final = 20.0
"""Rounds per second of a job that has not reported any."""
MAX_SPEEDUP: Final = 5.0
"""So many times as fast as before a job may have become."""


def sender_refusal(entry: JobEntry | None, task: str, node: str) -> str | None:
    """None if this task's result from this node is waited for, '' if the job has ended already, else why it is refused."""
    if entry is None:
        return "unknown_job"
    if entry.job.state in ENDED_STATES:
        return ""
    root = entry.job.assignment_of(entry.job.root)
    is_expected = entry.job.under_way and root is not None and (root.task, root.node) == (task, node)
    return None if is_expected else "not_placed"


def result_problem(
    now: float,
    entry: JobEntry,
    reason: str,
    metrics: Mapping[str, float],
    rounds: Iterable[RoundRecord],
    models: Mapping[int, Buffer | None],
) -> str | None:
    """Why a result is refused, for a person; None if it fits. why: reason of a failed job. models: 0 -> the result's weights, an earlier round ->
    those that the job keeps; None: they did not come."""
    records = list(rounds)
    problem = _rounds_problem(
        now, entry, {record.round for record in records}, ran_all_rounds=not reason and not entry.job.stop_reason
    )
    problem = problem or _metrics_problem(entry, [metrics, *(record.numbers for record in records)])
    return problem or (None if reason else _models_problem(entry, models))


def _rounds_problem(now: float, entry: JobEntry, reported_rounds: set[int], ran_all_rounds: bool) -> str | None:
    """whole: the job ends because all its rounds are closed. A root may have lost the account of some rounds; it cannot have skipped them."""
    job, newest = entry.job, entry.history.newest_round
    if out_of_range := [round_number for round_number in reported_rounds if not 0 <= round_number <= job.rounds]:
        return f"it completes round {out_of_range[0]} of {job.rounds}"
    last = max([entry.last_round, *reported_rounds])
    if ran_all_rounds and last < job.rounds:
        return f"it ends after round {last} of {job.rounds}"
    first = min(reported_rounds, default=0) if job.adopted and not newest else newest + 1
    missing_count = sum(round_number not in reported_rounds for round_number in range(first, last))
    if missing_count and missing_count > _max_unreported_rounds(now, entry):
        return (
            f"it lacks {missing_count} of the rounds after round {newest}, and there was not enough time for that many"
        )
    return None


def _max_unreported_rounds(now: float, entry: JobEntry) -> float:
    """Most rounds that can have been closed since the newest one that was reported."""
    job, newest = entry.job, entry.history.newest_round
    since = started_at = job.started_at if job.started_at is not None else now
    if newest in entry.history.rounds:
        since = entry.history.rounds[newest].received_at
    ran_s = since - started_at - job.paused_s
    rounds_per_s = newest / ran_s if newest and ran_s > 0 else DEFAULT_ROUNDS_PER_S
    return MAX_SPEEDUP * rounds_per_s * (now - since)


def _metrics_problem(entry: JobEntry, all_metrics: Iterable[Mapping[str, float]]) -> str | None:
    limits = {metric.name: metric.most for metric in entry.method.headline_of(entry.file) if metric.most is not None}
    for metrics in all_metrics:
        for name, limit in limits.items():
            metric = metrics.get(name, 0.0)
            if isfinite(metric) and metric > limit:
                return f"{name} is {metric:g}, more than {limit:g}"
    return None


def _models_problem(entry: JobEntry, models: Mapping[int, Buffer | None]) -> str | None:
    """Names, shapes and types of all tensors must be those of the model that the job's workers have built."""
    expected_layout = entry.job.layout if entry.method.gives_model else ""
    for round_number, content in models.items() if expected_layout else ():
        name = f"the model of round {round_number}" if round_number else "the model"
        if content is None:
            return f"{name} is missing"
        try:
            actual_layout = layout_of(content)
        except WireError as error:
            return f"{name} cannot be read: {error}"
        if actual_layout != expected_layout:
            return f"{name} has different tensors from those of the job's workers"
    return None
