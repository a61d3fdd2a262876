"""Formats the summary after training: the report on the model, the costs in one line, and the next command."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from fog_common.privacy.error_bar import ERROR_BAR
from fog_common.wire.api.jobs import JobStatus
from fog_common.wire.api.states import FINISHED
from fog_common.wire.text import format_count, format_duration
from fogctl.show.heat_map import heat_map_lines
from fogctl.show.output import align_columns, format_bytes
from fogctl.show.report import report_lines
from fogctl.show.usage import joules_text
from fogctl.show.watch import model_quality_rows, summary_lines

REPORTED_METRICS: Final = frozenset({"accuracy", "rmse", "r2", "mean_score", "map50", "map50_95", "loss", "rated_loss"})
"""The metrics that the report has put into plain words, or that only the details show."""
SERVED_KINDS: Final = ("classes", "numbers", "anomalies", "objects")


def training_summary_lines(
    status: JobStatus,
    details: bool = False,
    next_command: str | None = None,
    extra_rows: Sequence[tuple[str, str]] = (),
    serve_options: str = "",
) -> list[str]:
    """Return the summary of an ended job. One without a report, such as a serving job, gets the table of its results.

    Args:
        status: The job's last status.
        details: Whether the tables of all results and costs take the place of the line on costs.
        next_command: The command to suggest, or '' for none. By default it is the one that uses the model.
        extra_rows: Further rows for the table of the details.
        serve_options: What follows `fogctl serve NAME`, if that is the default command.
    """
    if not status.report:
        return summary_lines(status, details, *extra_rows)
    if details:
        lines = summary_lines(status, True, *extra_rows)
    else:
        lines = [*brief_result_lines(status), "", _cost_line(status)]
    command = _next_command(status, serve_options) if next_command is None else next_command
    if command.startswith("fogctl serve") and not status.version.endswith(":1"):
        lines.append(f"This is {status.version}. If an earlier one is served: `fogctl rollout {status.version}`")
    return [*lines, f"Next: `{command}`"] if command else lines


def brief_result_lines(status: JobStatus) -> list[str]:
    """Return the report of a job that has one, and those of its results that the report does not cover."""
    assert status.report
    is_covered = status.report.kind in SERVED_KINDS
    covered = {*REPORTED_METRICS, ERROR_BAR} if is_covered else set()
    if status.report.machines is not UNSET:  # its threshold is always 1
        covered.add("threshold")
    other_metrics = {name: value for name, value in status.metrics.items() if name not in covered}
    rows = model_quality_rows(replace(status, metrics=other_metrics, by_node=None), details=False)
    if status.privacy:
        rows.append(("privacy", status.privacy.text))
    table = ["", *align_columns(rows)] if rows else []
    return [*report_lines(status.report), *table, *heat_map_lines(status.pairs)]


def _cost_line(status: JobStatus) -> str:
    sent_bytes = status.link_bytes.sent if status.link_bytes else None
    costs = [f"{format_duration(status.wall_s)} on {format_count(status.nodes, 'node')}"]
    costs.append(f"{format_bytes(sent_bytes or status.bytes.total)} sent")
    if status.energy_j.value is not None:
        costs.append(f"{joules_text(status.energy_j.value)} ({status.energy_j.source})")
    return f"Cost: {', '.join(costs)}. --details shows more."


def _next_command(status: JobStatus, serve_options: str) -> str:
    """Return the command that serves the model. Custom code may have no export, so its result is fetched instead."""
    assert status.report
    if status.set_aside and status.state == FINISHED:
        return f"fogctl model list {status.name}"
    has_one_model = bool(status.version) and not status.own_models and "learner" not in status.spec
    if has_one_model and status.state == FINISHED and status.report.kind != "metrics":
        return f"fogctl serve {status.name}{serve_options}"
    return f"fogctl job result {status.job}"
