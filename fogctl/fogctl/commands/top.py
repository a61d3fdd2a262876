"""`fogctl top` shows the fleet on one screen: nodes, jobs, bytes per second by plane. A terminal is refreshed, other output is printed once."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer
from msgspec import Struct

from fog_common.errors import Unreachable
from fog_common.wire.api.fleet import Top, TopJob, TopNode
from fog_common.wire.api.json_form import shown
from fog_common.wire.api.requests import ReadTop
from fog_common.wire.api.states import FAILED, OFFLINE, ONLINE, RUNNING, UNKNOWN
from fogctl.session import Session
from fogctl.show.layout import PROSE, wrapped
from fogctl.show.output import label, listing, metric_text, rounds_text, screen_width, size, state_text, visible
from fogctl.show.servers import server_lines
from fogctl.show.sources import extremes_text
from fogctl.show.usage import joules_text

if TYPE_CHECKING:
    from rich.console import RenderableType

    from foglearn.client import Client

PLANES: Final = ("up", "down", "d2d", "cast")
_LABELS: Final = {"cast": "broadcast"}
Rates = dict[str, float | None]
"""plane -> payload bytes/s; None: unknown."""
BARS: Final = "▁▂▃▄▅▆▇█"
SPARK: Final = 12
"""Largest number of rounds of a headline number in a line of bars."""
NODE_COLUMNS: Final = ("node", "state", "site", "tier", "CPU", "memory", "temp", "battery", "power", "round trip", "link", "jobs")
NODE_SPARE: Final = ("tier", "link", "round trip", "site", "temp", "battery")
JOB_COLUMNS: Final = ("job", "state", "round", "result", "trend, low..high", "sending", "energy so far", "budget used")
JOB_SPARE: Final = ("sending", "energy so far", "budget used")
STYLES: Final = {OFFLINE: "red", UNKNOWN: "dim", FAILED: "red"}


def top(
    session: Session,
    once: Annotated[bool, typer.Option("--once", help="Print one snapshot and exit. This is the default without a terminal.")] = False,
    interval: Annotated[float, typer.Option(min=0.2, max=3600.0, metavar="SECONDS", help="Seconds between refreshes.")] = 2.0,
) -> None:
    """Show nodes, jobs and traffic live, until Ctrl-C."""
    with session.client() as client:
        first = client.ask(ReadTop())
        if once or not session.out.live:
            _wait(client, min(interval, 1.0))
            screen = with_rates(client.ask(ReadTop()), first)
            session.out.result(as_json(screen), lines(screen))
            return
        _live(client, first, interval)


def _live(client: Client, body: Top, interval: float) -> None:
    from rich.live import Live

    screen, trouble = with_rates(body, None), None
    try:
        with Live(picture(screen, trouble), screen=True, auto_refresh=False) as live:
            while True:
                live.update(picture(screen, trouble), refresh=True)
                _wait(client, interval)
                try:
                    fresh, trouble = client.ask(ReadTop()), None
                except Unreachable as error:  # the coordinator may restart: the last figures stay on the screen
                    trouble = f"{error}; trying again"
                    continue
                screen, body = with_rates(fresh, body), fresh
    except KeyboardInterrupt:
        return


def _wait(client: Client, seconds: float) -> None:
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        client.pump(until)


# -- figures -------------------------------------------------------------------------------


class Screen(Struct, frozen=True):
    """The fleet and its rates by plane since the last request. rates: of all jobs; of_job: job -> its rates."""

    body: Top
    rates: Rates
    of_job: dict[str, Rates]


def with_rates(body: Top, before: Top | None) -> Screen:
    """The screen of a reply. Rates are unknown without an earlier reply, and for a new job."""
    old = {job.job: job for job in before.jobs} if before is not None else {}
    seconds = body.now - before.now if before is not None else 0.0
    total: Rates = dict.fromkeys(PLANES, None if before is None else 0.0)
    of_job: dict[str, Rates] = {}
    for job in body.jobs:
        past = old.get(job.job)
        rates: Rates = dict.fromkeys(PLANES)
        if past is not None and seconds > 0:
            rates = {plane: max(0, getattr(job.bytes, plane) - getattr(past.bytes, plane)) / seconds for plane in PLANES}
            total = {plane: (total[plane] or 0.0) + (rates[plane] or 0.0) for plane in PLANES}
        of_job[job.job] = rates
    return Screen(body, total, of_job)


def as_json(screen: Screen) -> dict[str, Any]:
    """The reply with `rates` of all jobs and of each job."""
    body = shown(screen.body)
    jobs = [{**job, "rates": screen.of_job[job["job"]]} for job in body["jobs"]]
    return {**body, "jobs": jobs, "rates": screen.rates}


def sparkline(values: Sequence[float | None], width: int = SPARK) -> str:
    """'▁▅█ 0.5..0.9': the last values as bars, then those of the lowest and the highest bar. A dot stands for an unknown value."""
    shown = values[-width:]
    known = [value for value in shown if value is not None]
    if not known:
        return ""
    low, span = min(known), max(known) - min(known)
    bars = "".join("·" if value is None else BARS[round((value - low) / span * (len(BARS) - 1)) if span else len(BARS) // 2] for value in shown)
    digits = next((digits for digits in range(3, 7) if f"{low:.{digits}g}" != f"{max(known):.{digits}g}"), 3)
    line = f"{bars} {low:.{digits}g}..{max(known):.{digits}g}"
    return line if len(line) <= PROSE else sparkline(values, width - 1)  # a longer cell could lose its scale


def _rate(value: float | None) -> str:
    return "-" if value is None else f"{size(value)}/s"


def head(screen: Screen) -> list[str]:
    nodes, jobs = screen.body.nodes, screen.body.jobs
    watts = [node.power_watts for node in nodes if node.power_watts is not None]
    running = sum(job.state == RUNNING for job in jobs)
    parts = [
        f"{sum(node.state == ONLINE for node in nodes)} of {len(nodes)} nodes online",
        f"{running} {'job' if running == 1 else 'jobs'} running",
        f"power {sum(watts):.1f} W" if watts else "power unknown",
    ]
    return ["   ".join(parts), "traffic: " + "   ".join(f"{_LABELS.get(plane, plane)} {_rate(screen.rates[plane])}" for plane in PLANES)]


def node_row(node: TopNode) -> tuple[str, ...]:
    def text(value: float | None, form: str, factor: float = 1.0) -> str:
        return "-" if value is None else form.format(value * factor)

    return (
        node.node,
        state_text(node.state, node.draining, node.stopped, node.revoked),
        node.site,
        node.tier,
        text(node.cpu_ratio, "{:.0f} %", 100),
        size(node.memory_used_bytes),
        text(node.temperature_celsius, "{:.0f} °C"),
        text(node.battery_ratio, "{:.0f} %", 100),
        text(node.power_watts, "{:.1f} W"),
        text(node.rtt_seconds, "{:.1f} ms", 1000),
        _rate(node.bandwidth_bytes_per_second),
        ", ".join(node.jobs) or "-",
    )


def job_row(job: TopJob, rates: Rates) -> tuple[str, ...]:
    figure = job.headline[0] if job.headline else None
    values = job.recent.get(figure.name, ()) if figure is not None else ()
    newest = {name: value for name, recent in job.recent.items() for value in recent if value is not None}
    known = [rate for rate in rates.values() if rate is not None]
    spent = max(job.budgets, key=lambda use: use.ratio or 0.0, default=None)
    energy = job.energy_j
    return (
        job.job,
        job.state.replace("_", " "),
        rounds_text(job),
        "-" if figure is None or figure.name not in newest else f"{label(figure)} {metric_text(newest, figure)}",
        sparkline(values),
        _rate(sum(known) if known else None),
        "-" if energy.value is None else f"{joules_text(energy.value)} {energy.source}",
        "-" if spent is None or spent.ratio is None else f"{spent.ratio:.0%} of {spent.budget}",
    )


def job_note(job: TopJob) -> str:
    """What the job waits for or how it ended, and its best and worst source."""
    return "; ".join(text for text in (job.line, extremes_text(job.sources, job.headline)) if text)


# -- output --------------------------------------------------------------------------------


def lines(screen: Screen) -> list[str]:
    """The screen as plain text."""
    return [line for line, _ in _styled(screen)]


def picture(screen: Screen, trouble: str | None = None) -> RenderableType:
    """The screen in colour. trouble: why its figures are old."""
    from rich.console import Group

    return Group(*(visible(part, style) for line, style in _styled(screen, trouble) for part in wrapped(line, screen_width())))


def _styled(screen: Screen, trouble: str | None = None) -> Iterator[tuple[str, str]]:
    """(line, its style)."""
    body = screen.body
    yield from ((line, "bold") for line in head(screen))
    if trouble:
        yield trouble, "red"
    if body.nodes:
        yield from _by_state(listing(NODE_COLUMNS, [node_row(node) for node in body.nodes], NODE_SPARE), body.nodes)
    if body.jobs:
        yield from _by_state(listing(JOB_COLUMNS, [job_row(job, screen.of_job[job.job]) for job in body.jobs], JOB_SPARE), body.jobs)
    if body.jobs_hidden:
        yield f"and {body.jobs_hidden} more jobs", "dim"
    if notes := [f"{job.job}: {text}" for job in body.jobs if (text := job_note(job))]:
        yield from ((line, "") for line in ("", *notes))
    for job in body.jobs:
        if job.serving is not None and job.serving.nodes:
            head_line, *rows = server_lines(job.serving)
            yield from (("", ""), (head_line, "dim"), *((row, "") for row in rows))


def _by_state(table: Sequence[str], items: Sequence[TopNode | TopJob]) -> Iterator[tuple[str, str]]:
    yield "", ""
    styles = ("dim" if isinstance(item, TopNode) and (item.stopped or item.revoked) else STYLES.get(item.state, "") for item in items)
    yield from zip(table, ("dim", *styles, "dim"), strict=False)
