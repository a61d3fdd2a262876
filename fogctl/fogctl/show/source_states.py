"""Formats the state of the cameras and sensors that feed a served model, and of their events, for the terminal."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from typing import Final, NamedTuple

from msgspec import UNSET

from fog_common.grouping import grouped
from fog_common.wire.api.serving import ServingInfo
from fog_common.wire.serving.source_problems import (
    CHECK_SOURCE,
    broker_remedy,
    delivery_problem,
    is_healthy,
    state_text,
)
from fog_common.wire.serving.sources import MAX_REPORTED_CLASSES, SOURCE_KINDS, EventDelivery, SourceState
from fog_common.wire.text import format_count, format_list, group_nodes_by_text
from fogctl.show.output import format_table

MIN_FREQUENT_FAULTS: Final = 10
MIN_FAULT_SHARE: Final = 0.01
"""Faults are frequent if there are MIN_FREQUENT_FAULTS, and this many for each frame or message that has arrived."""


class Finding(NamedTuple):
    """Something that is wrong with a source or its events."""

    node: str
    source: str
    text: str
    remedy: str


def source_lines(serving: ServingInfo, indent: str = "") -> list[str]:
    """Return an empty line and a table of the job's sources, followed by their problems and faults."""
    rows: list[tuple[str, ...]] = []
    notes: list[tuple[str, str]] = []
    for server in serving.nodes:
        rows += [(server.node, source.name, source.state, *_figure_cells(source)) for source in server.sources]
        rows += [(server.node, name, "unknown", *["-"] * 5) for name in server.unreported_sources]
        notes += [(server.node, note) for source in server.sources for note in source_notes(source)]
    if not rows:
        return []
    columns = ("node", "source", "state", "answers/s", "lag", "dropped", "faults", "events")
    table = format_table(columns, rows, indent=indent)
    return ["", *table, *(indent + note for note in group_nodes_by_text(notes))]


def _figure_cells(source: SourceState) -> tuple[str, ...]:
    """Return rate, lag, dropped, faults and events."""
    is_live = source.state == "live"
    return (
        f"{source.rate:.3g}" if source.rate < 100 else f"{source.rate:.0f}",
        f"{source.lag_s:.2f} s" if is_live and source.lag_s is not None else "-",
        str(source.dropped),
        str(sum(source.faults.values())),
        f"{source.events.sent} sent" if source.events is not None else "-",
    )


def source_summary(source: SourceState) -> str:
    """Return one line such as 'source belt: live, 5 answers/s, lag 0.08 s, 0 dropped, 0 faults; events: 3 sent'."""
    rate, lag, dropped, faults, events = _figure_cells(source)
    text = f"source {source.name}: {source.state}, {rate} answers/s, lag {lag}, {dropped} dropped, {faults} faults"
    return text if source.events is None else f"{text}; events: {events}"


def source_notes(source: SourceState) -> Iterator[str]:
    """Yield what the figures of a source cannot say."""
    if not is_healthy(source):
        yield f"{source.name} {state_text(source)}"
    elif source.machines:
        yield f"{source.name} watches {format_count(source.machines, 'machine')}"
    elif source.problem:
        yield f"{source.name} warns: {source.problem}"
    if source.counts is not UNSET:
        yield f"{source.name} sees {_counts_text(source.counts)}"
    if source.skipped and source.answers:
        yield f"{source.name} was unchanged in {min(1, source.skipped / source.answers):.0%} of its answered frames"
    if any(source.faults.values()):
        yield f"{source.name} {_faults_text(source)}"
    if source.events is not None and (delivery := ", ".join(_delivery_facts(source.events))):
        yield f"the events of {source.name}: {delivery}"


def _delivery_facts(events: EventDelivery) -> Iterator[str]:
    """Yield a phrase for each way in which the events do not simply arrive."""
    if events.queued:
        yield f"{events.queued} queued"
    if events.dropped:
        yield f"{events.dropped} dropped"
    if not events.connected:
        yield f"not connected to {events.broker}"
    if events.problem:
        yield events.problem


def _counts_text(counts: dict[str, int]) -> str:
    text = ", ".join(f"{count} × {name}" for name, count in counts.items()) or "no objects"
    return f"mostly {text}" if len(counts) == MAX_REPORTED_CLASSES else text


def _faults_text(source: SourceState) -> str:
    by_count = sorted(source.faults.items(), key=lambda fault: -fault[1])
    counts = ", ".join(f"{count} × {name.replace('_', ' ')}" for name, count in by_count if count)
    return f"had faults ({counts})" + (f"; the last: {source.last_fault}" if source.last_fault else "")


def source_findings(job: str, serving: ServingInfo) -> Iterator[Finding]:
    """Yield what needs the user's attention, for `fogctl doctor`."""
    for server in serving.nodes:
        for name in server.unreported_sources:
            text = f"is not reported by its node, whose state is {server.state}"
            yield Finding(server.node, name, text, f"`fogctl job status {job}` says why")
        for source in server.sources:
            yield from (Finding(server.node, source.name, *problem) for problem in _problems(source))


def _problems(source: SourceState) -> Iterator[tuple[str, str]]:
    """Yield each problem of a source with its remedy."""
    if not is_healthy(source):
        yield state_text(source), CHECK_SOURCE
    elif source.problem:
        yield f"warns: {source.problem}", CHECK_SOURCE
    if sum(source.faults.values()) >= max(MIN_FREQUENT_FAULTS, MIN_FAULT_SHARE * source.received):
        yield _faults_text(source), CHECK_SOURCE
    # A camera's newest frame always wins, so dropped frames are normal. Dropped parts are not.
    if source.dropped and (not SOURCE_KINDS[source.kind].is_video or "part_dropped" in source.faults):
        text = f"delivers faster than the model answers ({source.dropped} dropped)"
        yield text, "send less often, or serve a faster model"
    if (events := source.events) is None:
        return
    if problem := delivery_problem(events):
        yield problem
    if events.dropped:
        text = f"has lost {events.dropped} of its events since its worker started"
        longer = "with `fogctl serve --hold SECONDS` the queue lasts through a longer outage"
        yield text, f"{broker_remedy(events)}; {longer}"


def event_lines(serving: ServingInfo) -> list[str]:
    """Return where the job's events appear, or that it has none. The indented lines are shell commands."""
    if not serving.sources:
        return []
    if serving.events is None:
        return ["no events are published; to get the answers on a topic, stop the job and serve with --events BROKER"]
    with_status = [f"{topic.removesuffix('/events')}/+" for topic in _topic_filters(serving)]
    commands = [f"  mosquitto_sub -v -t {shlex.quote(topic)}" for topic in with_status]
    heading = f"events: {describe_events(serving)}"
    return (
        [heading, "to watch them and the status, on the broker's machine (add -h, -p, -u and -P as needed):", *commands]
        if commands
        else [heading]
    )


def describe_events(serving: ServingInfo) -> str:
    """Return a phrase such as 'each answer, on the broker plant, as hall/alarms/pi-1/washers/belt/events'."""
    if serving.events is None:
        return "none are published"
    which = "each answer" if serving.hold_s is None else f"each change that lasts {serving.hold_s:g} s"
    kinds = {source.kind for server in serving.nodes for source in server.sources}
    if serving.hold_s is not None and any(SOURCE_KINDS[kind].is_video for kind in kinds):
        which += " (each part, with `parts: true`)"  # a node does not report that key
    topics = format_list(_topic_filters(serving), 3)
    return f"{which}, on the broker {serving.events}" + (f", as {topics}" if topics else "")


def _topic_filters(serving: ServingInfo) -> list[str]:
    """Return a filter for each prefix. Of a topic's last four levels, those that differ become +."""
    topics = [source.events.topic for server in serving.nodes for source in server.sources if source.events]
    levels_by_prefix = grouped(
        ((levels[0], len(levels)), levels) for levels in (topic.rsplit("/", 4) for topic in topics)
    )
    return [
        "/".join(level[0] if len(set(level)) == 1 else "+" for level in zip(*group, strict=True))
        for group in levels_by_prefix.values()
    ]
