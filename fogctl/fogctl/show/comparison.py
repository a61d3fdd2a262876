"""Compares training jobs side by side in the terminal: the quality that they reached, their costs and their settings.

The costs are time, bytes sent and energy.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from msgspec import Struct

from fog_common.wire.api.jobs import Energy, JobStatus, MetricInfo, RoundInfo
from fog_common.wire.text import format_duration
from fogctl.show.output import (
    format_bytes,
    format_literal,
    format_metric,
    format_metric_value,
    format_table,
    metric_label,
)
from fogctl.show.usage import joules_text, mark_if_inexact


class ComparedJob(Struct, frozen=True, kw_only=True):
    """One job's column in a comparison."""

    job: str
    state: str
    nodes: int
    rounds: int
    last: dict[str, float]
    """The latest value of each metric."""
    best: float | None
    """The job's best value of the metric `JobComparison.by`."""
    wall_s: float
    bytes: int
    energy_j: Energy
    reached: RoundInfo | None
    """The first round that was at least as good as the target, or None if no round was."""
    settings: dict[str, str | None]
    """The keys in which the job files differ, with this job's values. A value is None if this job lacks the key."""


class JobComparison(Struct, frozen=True, kw_only=True):
    """The data of a comparison, from which both the table and the JSON output are made."""

    headline: tuple[MetricInfo, ...]
    """The primary metrics of all the jobs together."""
    by: MetricInfo | None
    """The metric by which the jobs are compared. It is the first primary metric that all of them have measured, and for
    which they agree whether more or less is better.
    """
    target: float | None
    """The value of that metric up to which the jobs' costs are compared."""
    jobs: tuple[ComparedJob, ...]


def flatten_settings(spec: Mapping[str, Any], prefix: str = "") -> dict[str, str]:
    """Flatten a job file into the form {'train.lr': '0.1'}, leaving out keys whose value is null."""
    flat: dict[str, str] = {}
    for key, value in spec.items():
        if isinstance(value, dict):
            flat |= flatten_settings(value, f"{prefix}{key}.")
        elif value is not None:
            flat[prefix + key] = format_literal(value)
    return flat


def compare_jobs(statuses: Sequence[JobStatus], target: float | None = None) -> JobComparison:
    """Compare jobs, whose statuses must include their full histories.

    Costs are compared up to the round in which each job reached `target`. By default, that is the best value that all
    of them reached.
    """
    primary_metrics = tuple({metric.name: metric for status in statuses for metric in status.headline}.values())
    ambiguous_metrics = {
        metric.name
        for metric in primary_metrics
        for status in statuses
        for job_metric in status.headline
        if job_metric.name == metric.name and job_metric.better != metric.better
    }
    comparable_metrics = (
        metric
        for metric in primary_metrics
        if metric.name not in ambiguous_metrics and all(_metric_curve(status, metric) for status in statuses)
    )
    ranking_metric = next(comparable_metrics, None)
    # After multiplying by `sign`, a larger value is always better.
    sign = -1.0 if ranking_metric is not None and ranking_metric.better == "less" else 1.0
    curves = [_metric_curve(status, ranking_metric) if ranking_metric is not None else [] for status in statuses]
    best_values = [sign * max(sign * value for _, value in curve) if curve else None for curve in curves]
    if target is None:
        target = min((best for best in best_values if best is not None), key=lambda best: sign * best, default=None)
    settings = [flatten_settings(status.spec) for status in statuses]
    keys = {key for job_settings in settings for key in job_settings} - {"name"}
    differing_keys = sorted(key for key in keys if len({job_settings.get(key) for job_settings in settings}) > 1)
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
            reached=next(
                (round_info for round_info, value in curve if target is not None and sign * value >= sign * target),
                None,
            ),
            settings={key: job_settings.get(key) for key in differing_keys},
        )
        for status, curve, best, job_settings in zip(statuses, curves, best_values, settings, strict=True)
    )
    return JobComparison(headline=primary_metrics, by=ranking_metric, target=target, jobs=jobs)


def _metric_curve(status: JobStatus, metric: MetricInfo) -> list[tuple[RoundInfo, float]]:
    """Return the rounds in which the metric was measured, each with its value."""
    values = ((round_info, round_info.numbers.get(metric.name)) for round_info in status.history)
    return [(round_info, value) for round_info, value in values if value is not None]


def comparison_lines(comparison: JobComparison) -> list[str]:
    """Return a table with a column for each job, followed by the settings that differ."""
    jobs = comparison.jobs
    ranking_metric = comparison.by

    def until_target_row(
        title: str, format_cell: Callable[[RoundInfo], str], unreached_text: str = "-"
    ) -> tuple[str, ...]:
        return (title, *(unreached_text if job.reached is None else format_cell(job.reached) for job in jobs))

    rows: list[tuple[str, ...]] = [
        ("state", *(job.state for job in jobs)),
        ("nodes", *(str(job.nodes) for job in jobs)),
        ("rounds", *(str(job.rounds) for job in jobs)),
        ("wall time", *(format_duration(job.wall_s) for job in jobs)),
        ("bytes in all", *(format_bytes(job.bytes) for job in jobs)),
        ("energy of training", *(_energy_text(job.energy_j) for job in jobs)),
        *(
            (f"last {metric_label(metric)}", *(format_metric(job.last, metric) for job in jobs))
            for metric in comparison.headline
        ),
    ]
    if ranking_metric is not None:
        rows += [
            (
                f"best {metric_label(ranking_metric)}",
                *(format_metric_value(job.best, ranking_metric.unit) for job in jobs),
            ),
            until_target_row(
                f"{metric_label(ranking_metric)} {format_metric_value(comparison.target, ranking_metric.unit)}",
                lambda entry: f"in round {entry.round}",
                "not reached",
            ),
            until_target_row("time until then", lambda entry: format_duration(entry.wall_s)),
            # A cost is marked as inexact if some nodes' reports of it were lost or have not arrived yet.
            until_target_row("bytes until then", lambda entry: mark_if_inexact(entry, format_bytes(entry.bytes))),
            until_target_row("energy until then", lambda entry: mark_if_inexact(entry, joules_text(entry.joules))),
        ]
    names = [job.job for job in jobs]
    setting_rows = [(key, *(job.settings[key] or "-" for job in jobs)) for key in jobs[0].settings]
    if setting_rows:
        differences = format_table(("the files differ in", *names), setting_rows)
    else:
        differences = ["the job files have the same settings"]
    return [*format_table(("job", *names), rows), "", *differences]


def _energy_text(energy: Energy) -> str:
    """Format the joules with how they were obtained, such as "measured" or "modelled"."""
    return "-" if energy.value is None else f"{joules_text(energy.value)} ({energy.source})"
