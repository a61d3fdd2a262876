"""Matches the inputs of a soak run with the events that have arrived.

An input without an event is excused only if the node's serving worker was dead: from shortly before a kill until the
source was live again, and a sensor's windows had left the gap. An outage of the link, the broker or the coordinator
excuses nothing.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Final

from msgspec import Struct

from bench.soak.records import Event, Fault, Input, Live, Record

IN_FLIGHT_S: Final = {"camera": 2.0, "sensor": 4.0}
"""An input this shortly before a kill may not have been answered yet. A window also waits for the next reading."""
BRIDGED_S: Final = {"camera": 0.0, "sensor": 8.0}
"""A window that bridges a restart gets no answer if it shows a weak anomaly."""
MAX_RESTART_S: Final = 60.0
"""Nothing is excused later than this after the restart, even if the source is still not live."""


class EventCount(Struct, frozen=True):
    """What became of the inputs of one source."""

    node: str
    source: str
    inputs: int
    arrived: int
    duplicates: int
    """The events that came for an input which already had one."""
    excused: int
    lost: tuple[str, ...]
    """The keys of the inputs that have neither an event nor an excuse."""
    max_delay_s: float


def count_events(records: Sequence[Record]) -> list[EventCount]:
    sources = sorted({(record.node, record.source) for record in records if isinstance(record, Input)})
    return [_count(records, node, source) for node, source in sources]


def _count(records: Sequence[Record], node: str, source: str) -> EventCount:
    own = [r for r in records if isinstance(r, Input | Event | Live) and (r.node, r.source) == (node, source)]
    input_times = {record.key: record.at for record in own if isinstance(record, Input)}
    events = [record for record in own if isinstance(record, Event) and record.key in input_times]
    arrivals = Counter(event.key for event in events)
    # A status does not wait in the node's queue, so during an outage only an answer shows that the source is back.
    alive_times = [record.at for record in own if isinstance(record, Live)] + [input_times[key] for key in arrivals]
    excuses = [
        (
            fault.at - IN_FLIGHT_S[source],
            min([fault.until + MAX_RESTART_S, *(at + BRIDGED_S[source] for at in alive_times if at > fault.until)]),
        )
        for fault in records
        if isinstance(fault, Fault) and fault.stops_serving and fault.target == node
    ]
    missing = [key for key in input_times if key not in arrivals]
    lost = tuple(key for key in missing if not any(start <= input_times[key] <= end for start, end in excuses))
    return EventCount(
        node=node,
        source=source,
        inputs=len(input_times),
        arrived=len(arrivals),
        duplicates=len(events) - len(arrivals),
        excused=len(missing) - len(lost),
        lost=lost,
        max_delay_s=max((event.at - input_times[event.key] for event in events), default=0.0),
    )
