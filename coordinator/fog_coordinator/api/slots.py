"""Each data slot of a job: its rows and classes, its part in the rounds, and its own rating of the model. Pure.

Nodes tell these numbers: one that cannot be true counts as unknown.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from statistics import median

from msgspec import UNSET, UnsetType

from fog_common.runtime.machine import RoundRecord
from fog_common.wire.api.slots import AdaptedRating, EvaluatedPeer, NodeRatings, OwnModelShown, PairsShown, PeerModelShown, SlotRounds, SlotShown
from fog_common.wire.control.pair_matrix import pair_matrix
from fog_common.wire.control.personalised_models import owner_names
from fog_coordinator.api.primary_metrics import headline
from fog_coordinator.state.jobs.history import History, times_named
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.job_table import Entry
from fog_learning.core.class_counts import LARGEST
from fog_learning.core.evaluation_sums import OWN, credible
from fog_learning.protocols.rounds.adapted_metrics import adapted_name
from fog_learning.protocols.rounds.result_origin import one_peer, parts_of


def data_slots(entry: Entry) -> tuple[SlotShown, ...]:
    """In the order of the roster."""
    job, history, judged = entry.job, entry.history, headline(entry)
    seats = {seat.slot: seat for seat in job.seats if seat.slot >= 0}
    rounds, names = _rounds(history, seats), dict(enumerate(job.inputs.classes if job.inputs is not None else ()))
    most = judged[0].most if judged and judged[0].most is not None else LARGEST
    least = -LARGEST if judged and entry.file.learner is not UNSET else 0.0
    adaptation = entry.file.adaptation if judged else None  # without a headline the job file may be one that this version cannot read
    steps, held_out = ((), 0) if adaptation is None else (adaptation.steps, adaptation.held_out)
    last = history.rounds[history.newest].record.numbers if history.newest in history.rounds else {}
    slots = []
    for slot, seat in sorted(seats.items()):
        rated = history.rated.get(slot)
        rating = None if rated is None else history.rounds[rated].record.numbers.get(f"{OWN}{slot}")
        if not credible(rating, least, most):
            rated = rating = None
        counts = seat.class_counts if sum(seat.class_counts) == seat.examples else ()
        classes = {names.get(label, str(label))[:64]: count for label, count in enumerate(counts) if count}
        adapted = tuple(AdaptedRating(each, last[name]) for each in steps if credible(last.get(name := adapted_name(each, slot)), 0.0, most))
        slots.append(
            SlotShown(
                slot=slot,
                node=seat.node,
                rows=seat.examples or None,
                classes=classes,
                rounds=rounds.get(slot),
                rating=rating,
                rated_round=rated,
                held_out=slot < held_out,
                adapted=adapted,
                model=seat.model or "",
            )
        )
    return tuple(slots)


def node_ratings(entry: Entry, slots: Sequence[SlotShown]) -> NodeRatings | None:
    """None without a rating of a single node."""
    ratings = {slot.node: slot.rating for slot in slots if slot.rating is not None}
    if not ratings or not (judged := headline(entry)):
        return None
    ranked = sorted(ratings, key=ratings.__getitem__, reverse=judged[0].better == "less")
    worst, best, nodes = ranked[0], ranked[-1], {node: ratings[node] for node in ranked}
    return NodeRatings(
        name=judged[0].name, worst=ratings[worst], worst_node=worst, median=median(ratings.values()), best=ratings[best], best_node=best, nodes=nodes
    )


def own_models(job: Job) -> tuple[OwnModelShown, ...]:
    names = owner_names({slot: job.roster[slot] for slot in job.own})
    return tuple(
        OwnModelShown(slot=slot, node=names[slot], lack=model)
        if isinstance(model, str)
        else OwnModelShown(slot=slot, node=names[slot], digest=model.digest)
        for slot, model in job.own.items()
    )


def peer_models(job: Job, nodes: Mapping[int, str]) -> tuple[PeerModelShown, ...] | UnsetType:
    """UNSET unless the result is the mean of the peers' models. nodes: by slot."""
    return tuple(PeerModelShown(slot=slot, node=nodes[slot], part=part) for slot, part in parts_of(job.numbers, nodes).items()) or UNSET


def evaluated_peer(record: RoundRecord, nodes: Mapping[int, str]) -> EvaluatedPeer | UnsetType:
    """UNSET unless the round has evaluated one peer's model. nodes: by slot."""
    found = one_peer(record.numbers)
    return UNSET if found is None or found[0] not in nodes else EvaluatedPeer(slot=found[0], node=nodes[found[0]], round=found[1])


def slot_pairs(entry: Entry) -> PairsShown | None:
    """None unless the job's method and one of its rounds tell them."""
    number = entry.history.paired
    if not number or not headline(entry) or not entry.method.pairs:
        return None
    values, nodes = pair_matrix(entry.history.rounds[number].record.pairs), {seat.slot: seat.node for seat in entry.job.seats}
    if not values or len(values) > max(nodes, default=0) + 1:
        return None
    names = tuple(nodes.get(slot) or f"slot-{slot}" for slot in range(len(values)))
    return PairsShown(title=entry.method.pairs, round=number, nodes=names, values=values)


def _rounds(history: History, slots: Collection[int]) -> dict[int, SlotRounds]:
    """{} if no round tells whose data its model has."""
    records = [item.record for item in history.rounds.values() if item.record.slots]
    if not records:
        return {}
    counted, unchosen = times_named((each.slots for each in records), slots), times_named((each.unchosen for each in records), slots)
    return {
        slot: SlotRounds(counted=times, unchosen=unchosen[slot], missed=max(0, len(records) - times - unchosen[slot]), share=times / len(records))
        for slot, times in counted.items()
    }
