"""`fogctl top` shows the nodes, jobs and traffic of the fleet on one screen.

On a terminal the screen is refreshed. Any other output gets one snapshot. Traffic is split into "planes": `up` and
`down` run between tiers, `d2d` (device to device) stays within a site, and `cast` is broadcasts.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final

from msgspec import Struct

from fog_common.errors import Unreachable
from fog_common.wire.api.fleet import FleetOverview, OverviewJob, OverviewNode
from fog_common.wire.api.json_form import reply_to_json
from fog_common.wire.api.requests import ReadTop
from fog_common.wire.api.states import FAILED, OFFLINE, ONLINE, RUNNING, UNKNOWN
from fog_common.wire.text import format_count
from fogctl.session import Session, option, switch
from fogctl.show.layout import MIN_PROSE_WIDTH, wrap_line
from fogctl.show.output import (
    SPARKLINE_BARS,
    format_bytes,
    format_metric,
    format_table,
    metric_label,
    node_state_text,
    rounds_text,
    safe_rich_text,
    screen_width,
)
from fogctl.show.servers import server_lines
from fogctl.show.sources import source_gains_text
from fogctl.show.usage import joules_text

if TYPE_CHECKING:
    from rich.console import RenderableType

    from foglearn.client import Client

PLANES: Final = ("up", "down", "d2d", "cast")
_PLANE_LABELS: Final = {"cast": "broadcast"}
ByteRates = dict[str, float | None]
"""Maps each plane to its payload bytes per second, or to None if the rate is unknown."""
SPARKLINE_WIDTH: Final = 12
"""The most rounds of the primary metric that a sparkline shows."""
NODE_COLUMNS: Final = (
    "node",
    "state",
    "site",
    "tier",
    "CPU",
    "memory",
    "temp",
    "battery",
    "power",
    "round trip",
    "link",
    "jobs",
)
NODE_OPTIONAL_COLUMNS: Final = ("tier", "link", "round trip", "site", "temp", "battery")
JOB_COLUMNS: Final = ("job", "state", "round", "result", "trend, low..high", "sending", "energy so far", "budget used")
JOB_OPTIONAL_COLUMNS: Final = ("sending", "energy so far", "budget used")
STATE_STYLES: Final = {OFFLINE: "red", UNKNOWN: "dim", FAILED: "red"}


def top(
    session: Session,
    once: bool = switch("Print one snapshot and exit. This is the default without a terminal."),
    interval: float = option(2.0, "Seconds between refreshes.", "SECONDS", min=0.2, max=3600.0),
) -> None:
    """Show nodes, jobs and traffic live, until Ctrl-C."""
    with session.client() as client:
        first_reply = client.ask(ReadTop())
        if once or not session.out.is_interactive:
            _pump_for(client, min(interval, 1.0))
            snapshot = snapshot_with_rates(client.ask(ReadTop()), first_reply)
            session.out.result(as_json(snapshot), plain_lines(snapshot))
            return
        _refresh_until_interrupted(client, first_reply, interval)


def _refresh_until_interrupted(client: Client, reply: FleetOverview, interval: float) -> None:
    from rich.live import Live

    snapshot = snapshot_with_rates(reply, None)
    stale_reason = None
    try:
        with Live(render(snapshot, stale_reason), screen=True, auto_refresh=False) as live:
            while True:
                live.update(render(snapshot, stale_reason), refresh=True)
                _pump_for(client, interval)
                try:
                    new_reply = client.ask(ReadTop())
                except Unreachable as error:  # the coordinator may restart: the last values stay on the screen
                    stale_reason = f"{error}; trying again"
                    continue
                stale_reason = None
                snapshot = snapshot_with_rates(new_reply, reply)
                reply = new_reply
    except KeyboardInterrupt:
        return


def _pump_for(client: Client, seconds: float) -> None:
    """Wait for this many seconds while handling the connection's events."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        client.process_next_event(deadline)


# -- content -------------------------------------------------------------------------------


class FleetSnapshot(Struct, frozen=True):
    """The coordinator's overview of the fleet (`body`), with the traffic rates since the previous request.

    `rates` is the total over all jobs, and `of_job` has the rates of each job.
    """

    body: FleetOverview
    rates: ByteRates
    of_job: dict[str, ByteRates]


def snapshot_with_rates(reply: FleetOverview, previous_reply: FleetOverview | None) -> FleetSnapshot:
    """Derive traffic rates from two successive replies. They are unknown for the first reply, and for a new job."""
    previous_jobs = {job.job: job for job in previous_reply.jobs} if previous_reply is not None else {}
    elapsed_s = reply.now - previous_reply.now if previous_reply is not None else 0.0
    total: ByteRates = dict.fromkeys(PLANES, None if previous_reply is None else 0.0)
    rates_by_job: dict[str, ByteRates] = {}
    for job in reply.jobs:
        previous_job = previous_jobs.get(job.job)
        rates: ByteRates = dict.fromkeys(PLANES)
        if previous_job is not None and elapsed_s > 0:
            rates = {
                plane: max(0, getattr(job.bytes, plane) - getattr(previous_job.bytes, plane)) / elapsed_s
                for plane in PLANES
            }
            total = {plane: (total[plane] or 0.0) + (rates[plane] or 0.0) for plane in PLANES}
        rates_by_job[job.job] = rates
    return FleetSnapshot(reply, total, rates_by_job)


def as_json(snapshot: FleetSnapshot) -> dict[str, Any]:
    """Return the overview as JSON, with `rates` added for the fleet and for each job."""
    reply_json = reply_to_json(snapshot.body)
    jobs = [{**job, "rates": snapshot.of_job[job["job"]]} for job in reply_json["jobs"]]
    return {**reply_json, "jobs": jobs, "rates": snapshot.rates}


def sparkline(values: Sequence[float | None], width: int = SPARKLINE_WIDTH) -> str:
    """Draw the latest values as bars followed by their range, as in '▁▅█ 0.5..0.9'. A dot marks an unknown value."""
    recent_values = values[-width:]
    known_values = [value for value in recent_values if value is not None]
    if not known_values:
        return ""
    low, high = min(known_values), max(known_values)
    span = high - low

    def bar(value: float | None) -> str:
        if value is None:
            return "·"
        if not span:
            return SPARKLINE_BARS[len(SPARKLINE_BARS) // 2]
        return SPARKLINE_BARS[round((value - low) / span * (len(SPARKLINE_BARS) - 1))]

    bars = "".join(bar(value) for value in recent_values)
    # Use the fewest digits that tell the two ends of the range apart.
    digits = next((digits for digits in range(3, 7) if f"{low:.{digits}g}" != f"{high:.{digits}g}"), 3)
    line = f"{bars} {low:.{digits}g}..{high:.{digits}g}"
    # A table on a narrow screen may cut a cell down to MIN_PROSE_WIDTH characters. Drop bars to keep the range whole.
    return line if len(line) <= MIN_PROSE_WIDTH else sparkline(values, width - 1)


def _format_rate(value: float | None) -> str:
    return "-" if value is None else f"{format_bytes(value)}/s"


def header_lines(snapshot: FleetSnapshot) -> list[str]:
    nodes = snapshot.body.nodes
    jobs = snapshot.body.jobs
    watts = [node.power_watts for node in nodes if node.power_watts is not None]
    running = sum(job.state == RUNNING for job in jobs)
    parts = [
        f"{sum(node.state == ONLINE for node in nodes)} of {len(nodes)} nodes online",
        f"{format_count(running, 'job')} running",
        f"power {sum(watts):.1f} W" if watts else "power unknown",
    ]
    return [
        "   ".join(parts),
        "traffic: "
        + "   ".join(f"{_PLANE_LABELS.get(plane, plane)} {_format_rate(snapshot.rates[plane])}" for plane in PLANES),
    ]


def node_row(node: OverviewNode) -> tuple[str, ...]:
    def format_cell(value: float | None, template: str, factor: float = 1.0) -> str:
        return "-" if value is None else template.format(value * factor)

    return (
        node.node,
        # A stopped node has shut down cleanly, and a revoked one is banned from the fleet.
        node_state_text(node.state, node.draining, node.stopped, node.revoked),
        node.site,
        node.tier,
        format_cell(node.cpu_ratio, "{:.0f} %", 100),
        format_bytes(node.memory_used_bytes),
        format_cell(node.temperature_celsius, "{:.0f} °C"),
        format_cell(node.battery_ratio, "{:.0f} %", 100),
        format_cell(node.power_watts, "{:.1f} W"),
        format_cell(node.rtt_seconds, "{:.1f} ms", 1000),
        _format_rate(node.bandwidth_bytes_per_second),  # the column "link"
        ", ".join(node.jobs) or "-",
    )


def job_row(job: OverviewJob, rates: ByteRates) -> tuple[str, ...]:
    metric = job.headline[0] if job.headline else None  # `headline` lists the job's primary metrics
    values = job.recent.get(metric.name, ()) if metric is not None else ()
    # Later values overwrite earlier ones, which leaves each metric's newest known value.
    latest_metrics = {name: value for name, recent in job.recent.items() for value in recent if value is not None}
    known_rates = [rate for rate in rates.values() if rate is not None]
    most_used_budget = max(job.budgets, key=lambda budget: budget.ratio or 0.0, default=None)
    energy = job.energy_j
    result_cell = "-"
    if metric is not None and metric.name in latest_metrics:
        result_cell = f"{metric_label(metric)} {format_metric(latest_metrics, metric)}"
    budget_cell = "-"
    if most_used_budget is not None and most_used_budget.ratio is not None:
        # `ratio` is the fraction used, and `budget` the name of the limit, such as "time" or "bytes".
        budget_cell = f"{most_used_budget.ratio:.0%} of {most_used_budget.budget}"
    return (
        job.job,
        job.state.replace("_", " "),
        rounds_text(job),
        result_cell,
        sparkline(values),
        _format_rate(sum(known_rates) if known_rates else None),
        "-" if energy.value is None else f"{joules_text(energy.value)} {energy.source}",  # measured or modelled
        budget_cell,
    )


def job_note(job: OverviewJob) -> str:
    """Say what the job is waiting for or how it ended, which is its status `line`.

    If its model combines several data sources, also say what the best and the worst of them contribute.
    """
    return "; ".join(text for text in (job.line, source_gains_text(job.sources, job.headline)) if text)


# -- output --------------------------------------------------------------------------------


def plain_lines(snapshot: FleetSnapshot) -> list[str]:
    """Return the screen as plain text."""
    return [line for line, _ in _styled_lines(snapshot)]


def render(snapshot: FleetSnapshot, stale_reason: str | None = None) -> RenderableType:
    """Return the screen in colour. `stale_reason`, if given, says why it could not be refreshed."""
    from rich.console import Group

    return Group(
        *(
            safe_rich_text(part, style)
            for line, style in _styled_lines(snapshot, stale_reason)
            for part in wrap_line(line, screen_width())
        )
    )


def _styled_lines(snapshot: FleetSnapshot, stale_reason: str | None = None) -> Iterator[tuple[str, str]]:
    """Yield each line of the screen with its rich style."""
    reply = snapshot.body
    yield from ((line, "bold") for line in header_lines(snapshot))
    if stale_reason:
        yield stale_reason, "red"
    if reply.nodes:
        node_rows = [node_row(node) for node in reply.nodes]
        yield from _style_rows_by_state(format_table(NODE_COLUMNS, node_rows, NODE_OPTIONAL_COLUMNS), reply.nodes)
    if reply.jobs:
        job_rows = [job_row(job, snapshot.of_job[job.job]) for job in reply.jobs]
        yield from _style_rows_by_state(format_table(JOB_COLUMNS, job_rows, JOB_OPTIONAL_COLUMNS), reply.jobs)
    if reply.jobs_hidden:
        yield f"and {reply.jobs_hidden} more jobs", "dim"
    if notes := [f"{job.job}: {text}" for job in reply.jobs if (text := job_note(job))]:
        yield from ((line, "") for line in ("", *notes))
    for job in reply.jobs:
        if job.serving is not None and job.serving.nodes:
            header, *rows = server_lines(job.serving)
            yield "", ""
            yield header, "dim"
            yield from ((row, "") for row in rows)


def _style_rows_by_state(
    table: Sequence[str], items: Sequence[OverviewNode | OverviewJob]
) -> Iterator[tuple[str, str]]:
    """Yield a blank line and then the table, with each row in the style for the state of its node or job."""
    yield "", ""
    styles = (
        "dim" if isinstance(item, OverviewNode) and (item.stopped or item.revoked) else STATE_STYLES.get(item.state, "")
        for item in items
    )
    # The table starts with its header, and may end with a note on the columns that had no room.
    yield from zip(table, ("dim", *styles, "dim"), strict=False)
