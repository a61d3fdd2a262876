"""Reports on each slot of a job: its training rows and classes, its participation in rounds, and its local evaluation.

The job's `roster` lists the node of each slot, and the assignment of a task without data has a negative slot. The
values come from the nodes, so an implausible one is treated as unknown. A round's record holds its metrics in
`numbers`, and a metric's `most` is its largest possible value.

In the coordinator's replies, `rating` is the slot's value of the job's first primary metric, `rated_round` is the round
of that evaluation, `unchosen` counts the rounds for which the slot was not sampled, and `lack` is the reason why a
personalised model is missing.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from statistics import median

from msgspec import UNSET, UnsetType

from fog_common.runtime.machine import RoundRecord
from fog_common.wire.api.slots import (
    AdaptedEvaluation,
    EvaluatedPeer,
    NodeEvaluations,
    PairMatrixInfo,
    PeerModelInfo,
    PersonalisedModelInfo,
    SlotInfo,
    SlotRounds,
)
from fog_common.wire.control.pair_matrix import unpack_pair_matrix
from fog_common.wire.control.personalised_models import owner_names
from fog_coordinator.api.primary_metrics import primary_metrics_of
from fog_coordinator.state.jobs.history import RoundHistory, count_slot_occurrences
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.job_table import JobEntry
from fog_learning.core.evaluation.class_counts import MAX_METRIC_VALUE
from fog_learning.core.evaluation.evaluation_sums import PER_SLOT_PREFIX, is_number_in_range
from fog_learning.protocols.rounds.adapted_metrics import adapted_metric_name
from fog_learning.protocols.rounds.result_origin import decode_peer_parts, decode_single_peer


def data_slots(entry: JobEntry) -> tuple[SlotInfo, ...]:
    """Return the report of each slot, in slot order.

    A job with `adaptation` also evaluates the model after some steps of local fine-tuning, and keeps its first
    `held_out` slots from training. A job with a `learner` runs the user's own code, whose metrics may be negative.
    """
    job = entry.job
    history = entry.history
    primary_metrics = primary_metrics_of(entry)
    assignments = job.by_slot
    rounds = _participation_by_slot(history, assignments)
    class_names = dict(enumerate(job.inputs.classes if job.inputs else ()))
    max_value = primary_metrics[0].most if primary_metrics and primary_metrics[0].most is not None else MAX_METRIC_VALUE
    min_value = -MAX_METRIC_VALUE if primary_metrics and entry.file.learner is not UNSET else 0.0
    # Without primary metrics, the job file may be one that this version cannot read.
    adaptation = entry.file.adaptation if primary_metrics else None
    steps, held_out = (adaptation.steps, adaptation.held_out) if adaptation else ((), 0)
    last_metrics = history.metrics_of(history.newest_round)
    slots = []
    for slot, assignment in assignments.items():
        evaluated_round = history.last_evaluated_round.get(slot)
        evaluation = history.metrics_of(evaluated_round).get(f"{PER_SLOT_PREFIX}{slot}")
        if not is_number_in_range(evaluation, min_value, max_value):
            evaluated_round = evaluation = None
        counts = assignment.class_counts if sum(assignment.class_counts) == assignment.examples else ()
        classes = {class_names.get(label, str(label))[:64]: count for label, count in enumerate(counts) if count}
        adapted = (
            AdaptedEvaluation(step_count, last_metrics[name])
            for step_count in steps
            if is_number_in_range(last_metrics.get(name := adapted_metric_name(step_count, slot)), 0.0, max_value)
        )
        slots.append(
            SlotInfo(
                slot=slot,
                node=assignment.node,
                rows=assignment.examples or None,
                classes=classes,
                rounds=rounds.get(slot),
                rating=evaluation,
                rated_round=evaluated_round,
                held_out=slot < held_out,
                adapted=tuple(adapted),
                model=assignment.model or "",  # its model group, if the job trains several models
            )
        )
    return tuple(slots)


def node_evaluations(entry: JobEntry, slots: Sequence[SlotInfo]) -> NodeEvaluations | None:
    """Return the worst, median and best of the nodes' evaluations, or None if no node has one."""
    evaluations = {slot.node: slot.rating for slot in slots if slot.rating is not None}
    if not evaluations or not (primary_metrics := primary_metrics_of(entry)):
        return None
    ranked = sorted(evaluations, key=evaluations.__getitem__, reverse=primary_metrics[0].better == "less")
    worst, best = ranked[0], ranked[-1]
    return NodeEvaluations(
        name=primary_metrics[0].name,
        worst=evaluations[worst],
        worst_node=worst,
        median=median(evaluations.values()),
        best=evaluations[best],
        best_node=best,
        nodes={node: evaluations[node] for node in ranked},
    )


def personalised_models(job: Job) -> tuple[PersonalisedModelInfo, ...]:
    names = owner_names({slot: job.roster[slot] for slot in job.personalised_models})
    return tuple(
        PersonalisedModelInfo(slot=slot, node=names[slot], lack=model)
        if isinstance(model, str)  # the reason why it is missing
        else PersonalisedModelInfo(slot=slot, node=names[slot], digest=model.digest)
        for slot, model in job.personalised_models.items()
    )


def peer_models(job: Job, nodes: Mapping[int, str]) -> tuple[PeerModelInfo, ...] | UnsetType:
    """Return what became of each peer's last model (`part`), such as "averaged", or "away" if it was offline.

    Return UNSET unless the job is decentralised, and its result is the mean of the peers' models.
    """
    outcomes = decode_peer_parts(job.metrics, nodes)
    infos = tuple(PeerModelInfo(slot=slot, node=nodes[slot], part=outcome) for slot, outcome in outcomes.items())
    return infos or UNSET


def evaluated_peer(record: RoundRecord, nodes: Mapping[int, str]) -> EvaluatedPeer | UnsetType:
    """Return the peer whose model the round evaluated, or UNSET unless it evaluated a single peer's model."""
    if (peer_and_round := decode_single_peer(record.numbers)) is None:
        return UNSET
    slot, round_number = peer_and_round
    return EvaluatedPeer(slot=slot, node=nodes[slot], round=round_number) if slot in nodes else UNSET


def slot_pairs(entry: JobEntry) -> PairMatrixInfo | None:
    """Return the latest matrix with a value for each pair of slots, or None if the method or its rounds report none.

    `method.pairs` is the matrix's title, such as "nodes that are alike".
    """
    round_number = entry.history.last_pairwise_round
    # Without primary metrics, the job file may be unreadable for this version, and its method unknown.
    if not round_number or not primary_metrics_of(entry) or not entry.method.pairs:
        return None
    values = unpack_pair_matrix(entry.history.rounds[round_number].record.pairs)
    nodes = {assignment.slot: assignment.node for assignment in entry.job.assignments}
    if not values or len(values) > max(nodes, default=0) + 1:
        return None
    names = tuple(nodes.get(slot) or f"slot-{slot}" for slot in range(len(values)))
    return PairMatrixInfo(title=entry.method.pairs, round=round_number, nodes=names, values=values)


def _participation_by_slot(history: RoundHistory, slots: Collection[int]) -> dict[int, SlotRounds]:
    """Count the rounds in which each slot contributed, was not sampled, or was missed.

    The result is empty if no round lists its contributors.
    """
    records = [closed_round.record for closed_round in history.rounds.values() if closed_round.record.slots]
    if not records:
        return {}
    counted_rounds = count_slot_occurrences((record.slots for record in records), slots)
    unsampled_rounds = count_slot_occurrences((record.unchosen for record in records), slots)
    return {
        slot: SlotRounds(
            counted=count,
            unchosen=unsampled_rounds[slot],
            missed=max(0, len(records) - count - unsampled_rounds[slot]),
            share=count / len(records),
        )
        for slot, count in counted_rounds.items()
    }
