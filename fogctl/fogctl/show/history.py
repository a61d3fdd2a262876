"""Formats a training job's completed rounds as a table, as CSV, or as named values for MLflow and TensorBoard."""

from __future__ import annotations

import csv
import io
import re
from itertools import islice
from typing import Final

from fog_common.privacy.error_bar import ERROR_BAR
from fog_common.wire.api.jobs import JobStatus, MetricInfo, RoundInfo
from fog_common.wire.text import format_duration
from fog_learning.core.evaluation.class_counts import RESERVED
from fogctl.show.output import error_bar_rows, format_bytes, format_metric, format_table, metric_label
from fogctl.show.usage import joules_text, mark_if_inexact

SAFE_METRIC_NAME: Final = re.compile(r"[A-Za-z][A-Za-z0-9_]*")
"""The metric names that are exported. Nodes choose the names, and any other could be a formula in a spreadsheet."""
MAX_METRIC_COLUMNS: Final = 100
"""The most columns for the metrics that the learning method reports."""
COST_COLUMNS: Final = (
    "updates",
    "examples",
    "cumulative_seconds",
    "round_bytes",
    "cumulative_bytes",
    "round_joules",
    "cumulative_joules",
)
REMARK_COLUMNS: Final = ("counted", "energy_source")
"""The CSV columns that hold text. `energy_source` says whether the energy was measured, fitted (read from a
sensor and corrected) or modelled.
"""
LOST_REPORTS_NOTE: Final = "~ reports were lost; their sums are divided evenly over these rounds"
SINGLE_PEER_NOTE: Final = (
    "rounds before the last evaluate one peer's model; the result is the mean of the peers' last models"
)
"""The note for a job without a central model, in which each node (a peer) trains its own."""


def round_metrics(entry: RoundInfo) -> dict[str, float | None]:
    """Return a round's metrics and its COST_COLUMNS. A value is None if it is unknown or still incomplete."""
    is_pending = entry.counted == "pending"
    usage = [
        None if is_pending else value for value in (entry.round_bytes, entry.bytes, entry.round_joules, entry.joules)
    ]
    names = (
        name for name in entry.numbers if SAFE_METRIC_NAME.fullmatch(name) and name not in ("round", *REMARK_COLUMNS)
    )
    method_metrics = {name: entry.numbers[name] for name in islice(names, MAX_METRIC_COLUMNS)}
    return method_metrics | dict(zip(COST_COLUMNS, (entry.updates, entry.examples, entry.wall_s, *usage), strict=True))


def extra_learner_metrics(status: JobStatus) -> list[MetricInfo]:
    """Return the metrics that a Learner has reported besides the primary metrics.

    The names of built-in columns (RESERVED) are left out, except for the evaluation loss. So is ERROR_BAR, the
    uncertainty that privacy noise adds to the accuracy.
    """
    if "learner" not in status.spec:
        return []
    titles = {"rated_loss": "evaluation loss"}
    excluded = {metric.name for metric in status.headline} | (RESERVED - titles.keys()) | {ERROR_BAR}
    names = (name for name in status.metrics if name not in excluded and SAFE_METRIC_NAME.fullmatch(name))
    return [MetricInfo(name=name, title=titles.get(name, name)) for name in islice(names, MAX_METRIC_COLUMNS)]


def csv_lines(status: JobStatus) -> list[str]:
    """Return a header and one line for each round, at full precision. An unknown value is an empty cell."""
    rows = [round_metrics(entry) for entry in status.history]
    names = dict.fromkeys(
        [
            *(metric.name for metric in status.headline),
            *(name for row in rows for name in row if name not in COST_COLUMNS),
        ]
    )
    text = io.StringIO()
    writer = csv.DictWriter(
        text, ["round", *islice(names, MAX_METRIC_COLUMNS), *COST_COLUMNS, *REMARK_COLUMNS], extrasaction="ignore"
    )
    writer.writeheader()
    for entry, row in zip(status.history, rows, strict=True):
        writer.writerow(
            {"round": entry.round, **row, "counted": entry.counted, "energy_source": status.energy_j.source}
        )
    return text.getvalue().splitlines()


def arrival_order_lines(status: JobStatus) -> list[str]:
    """List the updates of asynchronous rounds in their order of arrival.

    The column "node" names the node that holds the slot now, "turn" is that node's own training iteration, and "from
    round" is the round whose model it started from.
    """
    node_by_slot = {slot.slot: slot.node for slot in status.slots}
    rows = []
    for entry in status.history:
        for slot, local_round, base_round in entry.order:
            staleness = entry.round - 1 - base_round
            cells = (entry.round, slot, node_by_slot.get(slot, "-"), local_round, base_round, staleness)
            rows.append(tuple(map(str, cells)))
    if not rows:
        return [
            (
                f"{status.job} has completed no asynchronous round; only a job with `rounds: {{mode: "
                "async}` keeps the order of its updates"
            )
        ]
    return format_table(("round", "slot", "node", "turn", "from round", "staleness"), rows, optional_columns=("node",))


def history_lines(status: JobStatus) -> list[str]:
    if not status.history:
        return [f"{status.job} has completed no round: {status.line}"]
    metrics = (*status.headline, *extra_learner_metrics(status))
    columns = (
        "round",
        *map(metric_label, metrics),
        "updates",
        "bytes",
        "energy",
        "bytes so far",
        "energy so far",
        "time so far",
    )
    rows = [
        (
            str(entry.round),
            *(format_metric(entry.numbers, metric) for metric in metrics),
            str(entry.updates),
            *(
                mark_if_inexact(entry, text)
                for text in (
                    format_bytes(entry.round_bytes),
                    joules_text(entry.round_joules),
                    format_bytes(entry.bytes),
                    joules_text(entry.joules),
                )
            ),
            format_duration(entry.wall_s),
        )
        for entry in status.history
    ]
    has_peer_evaluation = any(entry.evaluated_peer for entry in status.history)
    if has_peer_evaluation:
        columns = (*columns, "evaluated")
        rows = [(*row, _evaluated_peer_text(entry)) for row, entry in zip(rows, status.history, strict=True)]
    notes = [f"energy counts training only ({status.energy_j.source})"] if status.energy_j.source else []
    notes += [f"{title}: {text}" for title, text in error_bar_rows(status.metrics)]
    if any(entry.counted == "spread" for entry in status.history):
        notes.append(LOST_REPORTS_NOTE)
    if has_peer_evaluation:
        notes.append(SINGLE_PEER_NOTE)
    return [
        *format_table(columns, rows, optional_columns=("energy so far", "bytes so far", "updates")),
        *notes,
    ]


def _evaluated_peer_text(entry: RoundInfo) -> str:
    """Say which node's model was evaluated, if the round's metrics are those of a single peer."""
    peer = entry.evaluated_peer
    return f"{peer.node}, round {peer.round}" if peer else "-"
