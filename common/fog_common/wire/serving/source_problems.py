"""Decides what is wrong with a source or its events now, for the coordinator's attention list and `fogctl doctor`."""

from __future__ import annotations

from typing import Final, NamedTuple

from fog_common.wire.serving.sources import EventDelivery, SourceState

MIN_BACKLOG_EVENTS: Final = 100
"""On a working connection, fewer queued events are just on their way."""
CHECK_SOURCE: Final = "`fog-agent check` on the node opens the source, and shows what arrives"


class SourceProblem(NamedTuple):
    text: str
    """It is worded to follow the source's name."""
    remedy: str


def is_healthy(source: SourceState) -> bool:
    """Whether the source and all of its machines are live."""
    return source.state == "live" and not (source.machines and source.problem)


def state_text(source: SourceState) -> str:
    """Describe a source that is not healthy."""
    if source.state == "live":
        return f"is live only in part: {source.problem}"
    state = {"connecting": "has delivered nothing yet", "silent": "is silent", "failed": "has failed"}[source.state]
    return f"{state}: {source.problem}" if source.problem else state


def broker_remedy(events: EventDelivery) -> str:
    return f"check the broker, its access list, and `brokers.{events.broker}` in the node's agent.yaml"


def delivery_problem(events: EventDelivery) -> SourceProblem | None:
    """Return why a source's events do not arrive, or None if they do."""
    reason = f": {events.problem}" if events.problem else ""
    if not events.connected:
        text = f"is not connected to the broker {events.broker} ({events.queued} events wait on disk){reason}"
        return SourceProblem(text, broker_remedy(events))
    if events.queued >= MIN_BACKLOG_EVENTS:
        text = f"has {events.queued} events that wait for the broker {events.broker}{reason}"
        return SourceProblem(text, "if their number does not fall, publish only changes: `fogctl serve --hold SECONDS`")
    if events.problem:
        return SourceProblem(f"has a problem with its events{reason}", broker_remedy(events))
    return None
