"""Rows that arrive during a job: the facts by which they can be planned before, and what became of them, from the numbers of its rounds. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from math import prod
from typing import Final

from fog_common.errors import ConfigError
from fog_common.runtime.machine import RoundRecord
from fog_common.wire.api.row_movement import RowCosts, RowFlow, RowPlace, RowsMoved
from fog_common.wire.data.consent import RowTerms, Sharer
from fog_common.wire.facts import NodeLink
from fog_coordinator.placement.row_consent import row_terms
from fog_coordinator.planning import planner
from fog_coordinator.planning.training_cost import compute_s
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.nodes.node_table import Registry
from fog_learning.core.costs.demands import TRAIN, UPDATE_FLOPS, Phase, value_bytes
from fog_learning.core.evaluation_sums import credible
from fog_learning.data.known import known_value_bytes
from fog_learning.job.node_profile import Place
from fog_learning.job.sections import JobFile
from fog_learning.protocols.offload.movement.costs import PARTS, PLANNED, SPENT, by_pair

MOST_FLOWS: Final = 100
"""Flows in a reply."""
GUESSES: Final = {"everything": "everything", "flops": "speed", "bytes_s": "link"}
"""Figure of a place that decides where rows go -> its name for a person."""


def row_places(job: Job, file: JobFile, registry: Registry) -> tuple[RowPlace, ...]:
    """The nodes with data, by slot. () if the costs of the job's model are not known here."""
    try:
        spec = planner.model_of(file)
    except ConfigError:
        return ()
    if not spec.blocks:
        return ()
    batch, terms, found = file.train.batch_size, row_terms(job, registry), []
    step = Phase("", TRAIN * spec.flops * batch + UPDATE_FLOPS * spec.parameters)
    value = known_value_bytes(file.data.name) or value_bytes(file)
    for seat in sorted((seat for seat in job.seats if seat.slot >= 0), key=lambda seat: seat.slot):
        node = registry.get(seat.node)
        place = Place(seat.node, node.facts if node is not None else None)
        found.append(
            RowPlace(
                sharer=Sharer(seat.node, seat.site, terms.get(seat.node, RowTerms())),
                row_s=compute_s(step, place) / batch,
                row_bytes=float(prod(spec.input_shape) * value),
                link=NodeLink.of(place.known),
                guessed=tuple(GUESSES[name] for name in place.guessed if name in GUESSES),
            )
        )
    return tuple(found)


def rows_moved(job: Job, records: Sequence[RoundRecord]) -> RowsMoved | None:
    """None for a job whose rounds do not tell. Numbers that cannot be count as 0."""
    told = [record for record in records if SPENT + PARTS[0] in record.numbers]
    if not told:
        return None
    nodes, flows = {seat.slot: seat.node for seat in job.seats if seat.slot >= 0}, Counter[tuple[str, str]]()
    for record in told:
        for (sender, receiver), rows in by_pair(record.numbers).items():
            if sender in nodes and receiver in nodes and credible(rows, 0.0):
                flows[nodes[sender], nodes[receiver]] += int(rows)
    # in the first round of a plan some trainers may not have it yet
    planned = [record for record in told if PLANNED + PARTS[0] in record.numbers][1:]
    return RowsMoved(
        flows=tuple(RowFlow(sender=sender, receiver=receiver, rows=rows) for (sender, receiver), rows in flows.most_common(MOST_FLOWS)),
        sent=int(_sum(told, "rows_sent")),
        discarded=int(_sum(told, "rows_discarded")),
        measured=_costs(told, SPENT),
        since=planned[0].round if planned else None,
        planned=_costs(planned, PLANNED) if planned else None,
        measured_since=_costs(planned, SPENT) if planned else None,
    )


def _costs(records: Sequence[RoundRecord], prefix: str) -> RowCosts:
    processing, sending, discarding = (_sum(records, prefix + part) for part in PARTS)
    return RowCosts(processing=processing, sending=sending, discarding=discarding)


def _sum(records: Sequence[RoundRecord], name: str) -> float:
    return sum(value for record in records if credible(value := record.numbers.get(name, 0.0), 0.0))
