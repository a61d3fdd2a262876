"""Between which nodes of a job its rows may move. Pure; the answer itself is `fog_common.wire.data.consent`."""

from __future__ import annotations

from typing import Final

import msgspec

from fog_common.wire.api.plans import RowsStay
from fog_common.wire.data.consent import RowTerms, Sharer, row_refusal
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.nodes.node_table import Registry
from fog_learning.job.sections import Privacy

MOST_NAMED: Final = 20
"""Receivers that an entry names."""


def row_terms(job: Job, registry: Registry) -> dict[str, RowTerms]:
    """Node of the job -> its terms for the rows that move in it, where it has any; {} for a job in which none move."""
    found: dict[str, RowTerms] = {}
    for name in {seat.node: None for seat in job.seats} if job.moving else ():
        node = registry.get(name)
        told = job.terms.get(name, RowTerms())  # by a table that was taken over, of a node that is not heard of yet
        terms = told if node is None else node.profile.rows.of(job.moving).with_right(not node.lacks(["see_samples"]))
        if terms != RowTerms():
            found[name] = terms
    return found


def rows_stay(job: Job, registry: Registry) -> tuple[RowsStay, ...]:
    """Pairs of nodes between which no rows move, by sender and reason: one with data, and one with data or with a task that gets rows of others."""
    sharing, terms = msgspec.convert(job.spec.get("privacy", {}), Privacy).share_samples, row_terms(job, registry)
    if not job.moving or (sharing is True and not terms):
        return ()
    nodes = {seat.node: Sharer(seat.node, seat.site, terms.get(seat.node, RowTerms())) for seat in job.seats}
    owners = dict.fromkeys(seat.node for seat in job.seats if seat.slot >= 0)
    receivers = dict.fromkeys(seat.node for seat in job.seats if seat.slot >= 0 or seat.role in job.insight)
    found: dict[tuple[str, str], list[str]] = {}
    for sender in owners:
        for receiver in receivers:
            if why := row_refusal(sharing, nodes[sender], nodes[receiver]):
                found.setdefault((sender, why), []).append(receiver)
    return tuple(RowsStay(sender=sender, receivers=tuple(names[:MOST_NAMED]), count=len(names), why=why) for (sender, why), names in found.items())
