"""The numbers by which a job is judged, as the job and its method name them. Pure."""

from __future__ import annotations

from collections.abc import Collection
from math import isfinite, nan
from typing import Final

from msgspec import UNSET

from fog_common.errors import ConfigError
from fog_common.wire.api.jobs import Figure
from fog_coordinator.api.secure_aggregation import METRIC_RULE
from fog_coordinator.state.jobs.history import History
from fog_coordinator.state.jobs.job_table import Entry
from fog_learning.core.class_counts import TRAIN
from fog_learning.core.method import Headline

LOOK_BACK: Final = 100
"""Rounds in which the last value of a number is looked for."""


def headline(entry: Entry) -> tuple[Headline, ...]:
    """The method's, with the job's metrics; () for an ended job of another version, of which only the spec is kept.

    A Learner need not return what its job does not name, so such a number counts only once a round has it.
    """
    try:
        file, found = entry.file, entry.method.headline_of(entry.file)
    except ConfigError:
        return ()
    if file.learner is UNSET:
        return found
    named = len(file.learner.metrics)
    return (*found[:named], *(figure for figure in found[named:] if figure.name in entry.history.names)) or found[-1:]


def absent_metrics(entry: Entry) -> list[str]:
    """Return a sentence for each metric that the job names and that no round has, although a round should have it by now."""
    if not headline(entry) or (learner := entry.file.learner) is UNSET:
        return []
    lines, evaluated = [], min(entry.file.evaluation.every, entry.job.rounds)
    for (name, metric), figure in zip(learner.goals.items(), headline(entry), strict=False):
        training = name.startswith(TRAIN)
        if figure.name not in entry.history.names and entry.history.newest > (0 if training else min(evaluated, entry.job.rounds - 1)):
            why = "its formula divides by zero, or reads a name that no node returns" if metric.formula else "no node has returned it"
            why += f", or too few have ({METRIC_RULE})" if entry.file.privacy.secure else ""
            lines.append(f"learner.metrics: {name} has no value in any round: {why}; check the Learner's {'train' if training else 'evaluate'}")
    return lines


def figures(entry: Entry) -> tuple[Figure, ...]:
    """The headline as clients are told of it."""
    return tuple(Figure(name=each.name, title=each.title, unit=each.unit, better=each.better, most=each.most) for each in headline(entry))


def last_number(history: History, name: str) -> float | None:
    """The number's last value; None if the last LOOK_BACK rounds have none."""
    for number in range(history.newest, max(-1, history.newest - LOOK_BACK), -1):
        item = history.rounds.get(number)
        if item is not None and item.record.numbers.get(name) is not None:
            return item.record.numbers[name]
    return None


def best_round(entry: Entry, among: Collection[int] | None) -> int | None:
    """The first round with the best value of the most important number; None if it was never measured. among: rounds that count; None: all."""
    if not (figures := headline(entry)):
        return None
    records = (item.record for item in entry.history.after(0) if among is None or item.record.round in among)
    values = {record.round: value for record in records if isfinite(value := record.numbers.get(figures[0].name, nan))}
    return (max if figures[0].better == "more" else min)(values, key=values.__getitem__, default=None)
