"""Formats the comparison of foglearn with its peers as Markdown, and inserts it into a page.

A table has a row for each metric and a column for each system. A cell shows the median of the repeated runs.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from bench.peers.results import Result
from bench.peers.serving.servers import SERVERS, Server
from bench.peers.systems import OURS, SYSTEMS
from bench.peers.systems.base import System
from bench.peers.workloads import MNIST_ROUNDS, MNIST_TARGET, RACE_TARGET


class Row(NamedTuple):
    """A row of a table. `part` names the measurement whose results hold `metric`."""

    part: str
    metric: str
    title: str
    unit: str
    more_is_better: bool = False


ROWS: Final = (
    Row("rounds", "round_s", "FedAvg round without learning, 1 M float32: time", "s"),
    Row("rounds", "round_cpu_s", "… CPU time of all processes", "s"),
    Row("rounds", "round_mb", "… bytes between nodes and server side", "MB"),
    Row("rounds", "first_round_s", "from submitting to the end of the first round", "s"),
    Row("mnist", "mnist_s", f"MNIST to {MNIST_TARGET} in {MNIST_ROUNDS} rounds: time from submitting", "s"),
    Row("mnist", "mnist_cpu_s", "… CPU time of all processes", "s"),
    Row("mnist", "accuracy", "… test accuracy", "", more_is_better=True),
    Row("rounds", "idle_node_mb", "memory of a node: idle", "MB"),
    Row("rounds", "node_mb", "… peak in training", "MB"),
    Row("rounds", "idle_server_mb", "memory of the server side: idle", "MB"),
    Row("rounds", "server_mb", "… peak in training", "MB"),
    Row("kill", "resume_s", "kill -9 of the server side and restart: rounds close again after", "s"),
    Row("large", "round_s", "FedAvg round without learning, 25 M float32: time", "s"),
    Row("large", "round_cpu_s", "… CPU time of all processes", "s"),
    Row("large", "node_mb", "… peak memory of a node", "MB"),
    Row("large", "server_mb", "… peak memory of the server side", "MB"),
)
LINK_ROWS: Final = (
    Row("flap", "round_s", "`flap`, a round of 4 MB each way: time", "s"),
    Row("flap", "round_mb", "… bytes on the link", "MB"),
    Row("thin", "round_s", "`thin`, a round of 1 MB each way: time", "s"),
    Row("thin", "round_mb", "… bytes on the link", "MB"),
    Row("idle", "month_mb", "an idle node in 30 days", "MB"),
)
"""The rows for bad links. `flap` is a link that keeps going down, and `thin` has a very slow uplink."""
RACE_ROWS: Final = (
    Row("race", "race_s", f"MNIST to {RACE_TARGET}: time from submitting", "s"),
    Row("race", "thin_mb", "… bytes on the thin link", "MB"),
)
SERVING_ROWS: Final = tuple(
    row
    for model, title in (("tiny", "Tiny model, 64 numbers as JSON"), ("resnet", "ResNet-18, a JPEG of 640 × 480"))
    for row in (
        Row("serving", f"{model}_cpu_ms", f"{title}: CPU time for an answer", "ms"),
        Row("serving", f"{model}_latency_ms", "… median latency", "ms"),
        Row("serving", f"{model}_rss_mb", "… memory, summed RSS", "MB"),
        Row("serving", f"{model}_pss_mb", "… memory, PSS", "MB"),
    )
)


class Layout(NamedTuple):
    """What a table shows, and where it stands in the docs."""

    marker: str
    """The name in the two comments that enclose the table."""
    rows: Sequence[Row]
    page: str = "docs/results/flower-and-flare.md"
    systems: Mapping[str, type[System | Server]] = SYSTEMS
    setting: str = "the nodes ({nodes}) and the server side share {cores} cores"
    nodes: int | None = None
    """The number of nodes in its measurements, unless that is the user's choice."""


TRAINING: Final = Layout("bench-peers", ROWS)
SERVING: Final = Layout(
    "bench-peers-serving",
    SERVING_ROWS,
    page="docs/results/serving.md",
    systems=SERVERS,
    setting="server and client share {cores} cores",
    nodes=1,
)
LAYOUTS: Final = (
    TRAINING,
    Layout("bench-peers-race", RACE_ROWS),
    Layout("bench-peers-links", LINK_ROWS, nodes=1),
    SERVING,
)


class Cell(NamedTuple):
    text: str
    cost: float | None = None
    """The value by which systems are ranked, where less is better.

    It is infinite if the system did not achieve the goal, and None if there is no measurement.
    """


def table(results: Sequence[Result], layout: Layout = TRAINING) -> str:
    """Return the table with its caption. The last column names each peer whose printed value is better than ours."""
    headings = []
    for name, system in layout.systems.items():
        versions = _join_distinct(result.version.partition("+")[0] for result in results if result.system == name)
        headings.append(f"{system.title} {versions}".strip())
    lines = [["", *headings, f"ahead of {OURS}"], ["---"] * (len(layout.systems) + 2)]
    for row in layout.rows:
        cells = {
            name: _make_cell(row, [result for result in results if (result.system, result.part) == (name, row.part)])
            for name in layout.systems
        }
        lines.append([row.title, *(cell.text for cell in cells.values()), _better_peers(cells, layout)])
    if any(result.repeat for result in results):
        repeats = "Figures are medians, with the minimum and maximum in brackets"
    else:
        repeats = "One run each"
    commands = _join_distinct(f"`{result.command}`" for result in results)
    nodes = _join_distinct(result.nodes for result in results)
    cores = _join_distinct(result.cores for result in results)
    caption = f"Measured by {commands}: {layout.setting.format(nodes=nodes, cores=cores)}. {repeats}."
    return "\n".join([caption, "", *(f"| {' | '.join(line)} |" for line in lines)])


def with_table(page: str, text: str, marker: str = "bench-peers") -> str:
    """Return the page with `text` between its two marker comments. Raise ValueError if they are missing."""
    begin, end = f"<!-- {marker}: begin -->", f"<!-- {marker}: end -->"
    before, _, rest = page.partition(begin)
    _, found, after = rest.partition(end)
    if not found:
        raise ValueError(f"no place for the table: add the lines {begin} and {end}")
    return f"{before}{begin}\n{text}\n\n{end}{after}"


def _make_cell(row: Row, repeats: Sequence[Result]) -> Cell:
    values = [result.figures[row.metric] for result in repeats if row.metric in result.figures]
    if not values:
        notes = _join_distinct(result.note for result in repeats)
        if notes:
            return Cell(notes, math.inf)
        return Cell("measurement failed" if repeats else "not measured")
    median = _format_number(statistics.median(values))
    text = f"{median} {row.unit}".strip()
    if len(values) > 1:
        text += f" ({_format_number(min(values))} – {_format_number(max(values))})"
    if len(values) < len(repeats):
        text += f" in {len(values)} of {len(repeats)} runs"
    return Cell(text, -float(median) if row.more_is_better else float(median))


def _better_peers(cells: dict[str, Cell], layout: Layout) -> str:
    costs = {name: cell.cost for name, cell in cells.items() if cell.cost is not None}
    better = [
        f"**{layout.systems[name].title}**" for name, cost in costs.items() if OURS in costs and cost < costs[OURS]
    ]
    return ", ".join(better) or ("neither" if len(costs) == len(cells) else "unknown")


def _format_number(value: float) -> str:
    return f"{value:.0f}" if value >= 99.95 else f"{value:#.3g}"


def _join_distinct(values: Iterable[object]) -> str:
    return ", ".join(sorted({str(value) for value in values if value}))
