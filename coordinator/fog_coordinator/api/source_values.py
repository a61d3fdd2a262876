"""What each source of a job's model is worth, and what it costs. Pure.

The root of the job tells the numbers: one that cannot be counts as unknown, and so does every slot that the job does not have.
"""

from __future__ import annotations

from fog_common.errors import ConfigError
from fog_common.wire.api.jobs import SourceShown
from fog_common.wire.control.slots import Slots
from fog_coordinator.api.primary_metrics import headline
from fog_coordinator.state.jobs.job_table import Entry
from fog_learning.core.class_counts import LARGEST
from fog_learning.core.evaluation_sums import credible
from fog_learning.core.source_contributions import ADDS, SHARE


def sources(entry: Entry) -> tuple[SourceShown, ...]:
    """In the order of their slots; () for a job whose rounds do not say what its sources are worth."""
    job, history = entry.job, entry.history
    seats = {seat.slot: seat for seat in job.seats if seat.slot >= 0}
    if not history.weighed.keys() & seats.keys():
        return ()
    names, judged = _names(entry), headline(entry)
    most = judged[0].most if judged and judged[0].most is not None else LARGEST
    total, sent, slots = job.metering.payload, job.metering.by_node, history.rounds[history.newest].record.slots
    served: dict[str, set[str]] = {}
    for task, node in (*((seat.task, seat.node) for seat in job.seats), *job.buddies.items()):
        served.setdefault(node, set()).add(task)
    found = []
    for slot, seat in sorted(seats.items()):
        measured = history.weighed.get(slot)
        numbers = history.rounds[measured].record.numbers if measured is not None else {}
        adds, share = numbers.get(f"{ADDS}{slot}"), numbers.get(f"{SHARE}{slot}")
        moved = sent.get(seat.node, 0.0) + entry.tally.received(seat.node)
        found.append(
            SourceShown(
                name=names.get(slot, f"source-{slot}"),
                node=seat.node,
                round=measured,
                adds=adds if credible(adds, -most, most) else None,
                share=share if credible(share, 0.0, 1.0) else None,
                bytes_ratio=min(1.0, moved / total) if total else None,
                serves=tuple(sorted(served[seat.node] - {seat.task})),
                present=Slots.in_bits(slot, slots) if slots else None,
            )
        )
    return tuple(found)


def extremes(entry: Entry) -> tuple[SourceShown, ...]:
    """The source that adds most and the one that adds least; () where fewer than two are measured."""
    known = sorted((source.adds, source.name, source) for source in sources(entry) if source.adds is not None)
    return (known[-1][2], known[0][2]) if len(known) > 1 else ()


def _names(entry: Entry) -> dict[int, str]:
    """slot -> name of its view."""
    try:
        return dict(enumerate(entry.file.data.views))
    except ConfigError:
        return {}
