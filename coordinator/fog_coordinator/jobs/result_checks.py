"""Does a result fit its job? The root of a job is trusted with the model, not with the account of it. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from math import isfinite
from typing import Final

from fog_common.errors import WireError
from fog_common.runtime.machine import RoundRecord
from fog_common.wire.api.states import ENDED
from fog_common.wire.tensors import Buffer, layout_of
from fog_coordinator.state.jobs.job_table import Entry

FAST: Final = 20.0
"""Rounds per second of a job that has not reported any."""
SPURT: Final = 5.0
"""So many times as fast as before a job may have become."""


def refusal(entry: Entry | None, task: str, node: str) -> str | None:
    """None if this task's result from this node is waited for, '' if the job has ended already, else why it is refused."""
    if entry is None:
        return "unknown_job"
    if entry.job.state in ENDED:
        return ""
    root = entry.job.seat(entry.job.root)
    waited = entry.job.under_way and root is not None and (root.task, root.node) == (task, node)
    return None if waited else "not_placed"


def unfit(
    now: float, entry: Entry, why: str, numbers: Mapping[str, float], rounds: Iterable[RoundRecord], models: Mapping[int, Buffer | None]
) -> str | None:
    """Why a result is refused, for a person; None if it fits. why: reason of a failed job. models: 0 -> the result's weights, an earlier round ->
    those that the job keeps; None: they did not come."""
    records = list(rounds)
    found = _unfit_rounds(now, entry, {record.round for record in records}, whole=not why and not entry.job.stop)
    found = found or _unfit_numbers(entry, [numbers, *(record.numbers for record in records)])
    return found or (None if why else _unfit_models(entry, models))


def _unfit_rounds(now: float, entry: Entry, told: set[int], whole: bool) -> str | None:
    """whole: the job ends because all its rounds are closed. A root may have lost the account of some rounds; it cannot have skipped them."""
    job, newest = entry.job, entry.history.newest
    if wrong := [number for number in told if not 0 <= number <= job.rounds]:
        return f"it completes round {wrong[0]} of {job.rounds}"
    last = max([entry.last_round, *told])
    if whole and last < job.rounds:
        return f"it ends after round {last} of {job.rounds}"
    first = min(told, default=0) if job.adopted and not newest else newest + 1
    lost = sum(number not in told for number in range(first, last))
    if lost and lost > _closed_since(now, entry):
        return f"it lacks {lost} of the rounds after round {newest}, and there was not enough time for that many"
    return None


def _closed_since(now: float, entry: Entry) -> float:
    """Most rounds that can have been closed since the newest one that was reported."""
    job, newest = entry.job, entry.history.newest
    since = began = job.started_at if job.started_at is not None else now
    if newest in entry.history.rounds:
        since = entry.history.rounds[newest].at
    ran_s = since - began - job.paused_s
    pace = newest / ran_s if newest and ran_s > 0 else FAST
    return SPURT * pace * (now - since)


def _unfit_numbers(entry: Entry, rated: Iterable[Mapping[str, float]]) -> str | None:
    limits = {figure.name: figure.most for figure in entry.method.headline_of(entry.file) if figure.most is not None}
    for numbers in rated:
        for name, most in limits.items():
            figure = numbers.get(name, 0.0)
            if isfinite(figure) and figure > most:
                return f"{name} is {figure:g}, more than {most:g}"
    return None


def _unfit_models(entry: Entry, models: Mapping[int, Buffer | None]) -> str | None:
    """Names, shapes and types of all tensors must be those of the model that the job's workers have built."""
    wanted = entry.job.layout if entry.method.gives_model else ""
    for number, content in models.items() if wanted else ():
        name = f"the model of round {number}" if number else "the model"
        if content is None:
            return f"{name} is missing"
        try:
            found = layout_of(content)
        except WireError as error:
            return f"{name} cannot be read: {error}"
        if found != wanted:
            return f"{name} has different tensors from those of the job's workers"
    return None
