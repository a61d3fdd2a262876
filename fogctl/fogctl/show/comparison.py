"""Jobs side by side: what they reached, what it cost, and in which keys their files differ."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from msgspec import Struct

from fog_common.wire.api.jobs import Energy, Figure, JobStatus, RoundShown
from fogctl.show.output import duration, figure_text, label, listing, literal, metric_text, size
from fogctl.show.usage import joules_text, marked


class ComparedJob(Struct, frozen=True, kw_only=True):
    job: str
    state: str
    nodes: int
    rounds: int
    """Closed ones."""
    last: dict[str, float]
    """The newest value of each number."""
    best: float | None
    """Of JobComparison.by."""
    wall_s: float
    bytes: int
    energy_j: Energy
    reached: RoundShown | None
    """The first round that is as good as the target; null without one."""
    settings: dict[str, str | None]
    """Keys of the job file in which the jobs differ; null where this one lacks the key."""


class JobComparison(Struct, frozen=True, kw_only=True):
    headline: tuple[Figure, ...]
    """Of any of the jobs."""
    by: Figure | None
    """The first headline number that all jobs have measured, and on whose direction they agree."""
    target: float | None
    jobs: tuple[ComparedJob, ...]


def settings_of(spec: Mapping[str, Any], prefix: str = "") -> dict[str, str]:
    """A job file as {'train.lr': '0.1', …}, without keys that are null."""
    flat: dict[str, str] = {}
    for key, value in spec.items():
        if isinstance(value, dict):
            flat |= settings_of(value, f"{prefix}{key}.")
        elif value is not None:
            flat[prefix + key] = literal(value)
    return flat


def compared(statuses: Sequence[JobStatus], target: float | None = None) -> JobComparison:
    """statuses: with their whole histories. target: the value up to which costs are compared; None: the best that all jobs reached."""
    headline = tuple({figure.name: figure for status in statuses for figure in status.headline}.values())
    disputed = {figure.name for figure in headline for status in statuses for own in status.headline if _opposed(own, figure)}
    by = next((figure for figure in headline if figure.name not in disputed and all(_curve(status, figure) for status in statuses)), None)
    sign = -1.0 if by is not None and by.better == "less" else 1.0
    curves = [_curve(status, by) if by is not None else [] for status in statuses]
    bests = [sign * max(sign * value for _, value in curve) if curve else None for curve in curves]
    if target is None:
        target = min((best for best in bests if best is not None), key=lambda best: sign * best, default=None)
    settings = [settings_of(status.spec) for status in statuses]
    keys = sorted({key for own in settings for key in own if key != "name" and any(other.get(key) != own[key] for other in settings)})
    jobs = tuple(
        ComparedJob(
            job=status.job,
            state=status.state,
            nodes=status.nodes,
            rounds=status.history[-1].round if status.history else 0,
            last=status.metrics,
            best=best,
            wall_s=status.wall_s,
            bytes=status.bytes.total,
            energy_j=status.energy_j,
            reached=next((entry for entry, value in curve if target is not None and sign * value >= sign * target), None),
            settings={key: own.get(key) for key in keys},
        )
        for status, curve, best, own in zip(statuses, curves, bests, settings, strict=True)
    )
    return JobComparison(headline=headline, by=by, target=target, jobs=jobs)


def _opposed(one: Figure, other: Figure) -> bool:
    return one.name == other.name and one.better != other.better


def _curve(status: JobStatus, figure: Figure) -> list[tuple[RoundShown, float]]:
    return [(entry, value) for entry in status.history if (value := entry.numbers.get(figure.name)) is not None]


def comparison_lines(comparison: JobComparison) -> list[str]:
    """A table with a column for each job."""
    jobs, by = comparison.jobs, comparison.by

    def until(title: str, text: Callable[[RoundShown], str], without: str = "-") -> tuple[str, ...]:
        return (title, *(without if job.reached is None else text(job.reached) for job in jobs))

    rows: list[tuple[str, ...]] = [
        ("state", *(job.state for job in jobs)),
        ("nodes", *(str(job.nodes) for job in jobs)),
        ("rounds", *(str(job.rounds) for job in jobs)),
        ("wall time", *(duration(job.wall_s) for job in jobs)),
        ("bytes in all", *(size(job.bytes) for job in jobs)),
        (
            "energy of training",
            *("-" if job.energy_j.value is None else f"{joules_text(job.energy_j.value)} ({job.energy_j.source})" for job in jobs),
        ),
        *((f"last {label(figure)}", *(metric_text(job.last, figure) for job in jobs)) for figure in comparison.headline),
    ]
    if by is not None:
        rows += [
            (f"best {label(by)}", *(figure_text(job.best, by.unit) for job in jobs)),
            until(f"{label(by)} {figure_text(comparison.target, by.unit)}", lambda entry: f"in round {entry.round}", "not reached"),
            until("time until then", lambda entry: duration(entry.wall_s)),
            until("bytes until then", lambda entry: marked(entry, size(entry.bytes))),
            until("energy until then", lambda entry: marked(entry, joules_text(entry.joules))),
        ]
    names = [job.job for job in jobs]
    keys = [(key, *(job.settings[key] or "-" for job in jobs)) for key in jobs[0].settings]
    differences = listing(("the files differ in", *names), keys) if keys else ["the job files have the same settings"]
    return [*listing(("job", *names), rows), "", *differences]
