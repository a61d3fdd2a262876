"""The closed rounds of a job: a table for a person, and named numbers for CSV and loggers. Pure."""

from __future__ import annotations

import csv
import io
import re
from itertools import islice
from typing import Final

from fog_common.privacy.error_bar import ERROR_BAR
from fog_common.wire.api.jobs import Figure, JobStatus, RoundShown
from fog_learning.core.class_counts import RESERVED
from fogctl.show.output import duration, error_bar_rows, label, listing, metric_text, size
from fogctl.show.usage import joules_text, marked

PLAIN_NAME: Final = re.compile(r"[A-Za-z][A-Za-z0-9_]*")
"""A node names the numbers of a round; any other name could be a formula in a spreadsheet."""
MOST_NUMBERS: Final = 100
"""Columns for the numbers of the method."""
COSTS: Final = ("updates", "examples", "cumulative_seconds", "round_bytes", "cumulative_bytes", "round_joules", "cumulative_joules")
REMARKS: Final = ("counted", "energy_source")
SPREAD: Final = "~ reports were lost; their sums are divided evenly over these rounds"
ONE_PEER: Final = "rounds before the last evaluate one peer's model; the result is the mean of the peers' last models"


def numbers_of(entry: RoundShown) -> dict[str, float | None]:
    """The numbers of the method, and COSTS; None where unknown or not complete."""
    usage = (None,) * 4 if entry.counted == "pending" else (entry.round_bytes, entry.bytes, entry.round_joules, entry.joules)
    names = (name for name in entry.numbers if PLAIN_NAME.fullmatch(name) and name not in ("round", *REMARKS))
    own = {name: entry.numbers[name] for name in islice(names, MOST_NUMBERS)}
    return own | dict(zip(COSTS, (entry.updates, entry.examples, entry.wall_s, *usage), strict=True))


def unnamed_figures(status: JobStatus) -> list[Figure]:
    """Return the metrics that a Learner has returned and that are not in its job's headline."""
    if "learner" not in status.spec:
        return []
    titles = {"rated_loss": "evaluation loss"}
    shown = {figure.name for figure in status.headline} | (RESERVED - titles.keys()) | {ERROR_BAR}
    names = (name for name in status.metrics if name not in shown and PLAIN_NAME.fullmatch(name))
    return [Figure(name=name, title=titles.get(name, name)) for name in islice(names, MOST_NUMBERS)]


def csv_lines(status: JobStatus) -> list[str]:
    """A head line and one line per round, with all digits; an unknown value is an empty cell."""
    rows = [numbers_of(entry) for entry in status.history]
    names = dict.fromkeys([*(figure.name for figure in status.headline), *(name for row in rows for name in row if name not in COSTS)])
    text = io.StringIO()
    writer = csv.DictWriter(text, ["round", *islice(names, MOST_NUMBERS), *COSTS, *REMARKS], extrasaction="ignore")
    writer.writeheader()
    for entry, row in zip(status.history, rows, strict=True):
        writer.writerow({"round": entry.round, **row, "counted": entry.counted, "energy_source": status.energy_j.source})
    return text.getvalue().splitlines()


def order_lines(status: JobStatus) -> list[str]:
    """The updates of asynchronous rounds as they arrived. node: the one that has the slot now."""
    nodes = {slot.slot: slot.node for slot in status.slots}
    rows = [
        tuple(map(str, (entry.round, slot, nodes.get(slot, "-"), turn, base, entry.round - 1 - base)))
        for entry in status.history
        for slot, turn, base in entry.order
    ]
    if not rows:
        return [f"{status.job} has completed no asynchronous round; only a job with `rounds: {{mode: async}}` keeps the order of its updates"]
    return listing(("round", "slot", "node", "turn", "from round", "staleness"), rows, ("node",))


def history_lines(status: JobStatus) -> list[str]:
    if not status.history:
        return [f"{status.job} has completed no round: {status.line}"]
    figures = (*status.headline, *unnamed_figures(status))
    columns = ("round", *map(label, figures), "updates", "bytes", "energy", "bytes so far", "energy so far", "time so far")
    rows = [
        (
            str(entry.round),
            *(metric_text(entry.numbers, figure) for figure in figures),
            str(entry.updates),
            *(
                marked(entry, text)
                for text in (size(entry.round_bytes), joules_text(entry.round_joules), size(entry.bytes), joules_text(entry.joules))
            ),
            duration(entry.wall_s),
        )
        for entry in status.history
    ]
    if single := any(entry.evaluated_peer for entry in status.history):
        columns = (*columns, "evaluated")
        rows = [(*row, _evaluated(entry)) for row, entry in zip(rows, status.history, strict=True)]
    notes = [f"energy counts training only ({status.energy_j.source})"] if status.energy_j.source else []
    notes += map(": ".join, error_bar_rows(status.metrics))
    notes += [SPREAD] if any(entry.counted == "spread" for entry in status.history) else []
    return [*listing(columns, rows, ("energy so far", "bytes so far", "updates")), *notes, *([ONE_PEER] if single else [])]


def _evaluated(entry: RoundShown) -> str:
    return f"{peer.node}, round {peer.round}" if (peer := entry.evaluated_peer) else "-"
