"""Builds the model card: the description of a job's model that the coordinator stores with its result.

The card says how to rebuild the model and scale its inputs, which library versions trained it, and how much privacy
budget it and its ancestors (its lineage) have spent. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Iterable

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from fog_common.runtime.machine import RoundRecord
from fog_common.wire.api.jobs import ModelCard, SourceInputs
from fog_common.wire.data.anomalies import Threshold
from fog_common.wire.types import MAX_SAFE_INTEGER
from fog_coordinator.state.jobs.job_table import JobEntry
from fog_coordinator.state.jobs.privacy_spent import job_privacy, lineage_account
from fog_learning.core.evaluation.anomaly_scores import THRESHOLD
from fog_learning.core.evaluation.average_precision import MAP50
from fog_learning.core.evaluation.min_score import chosen_min_score
from fog_learning.core.model_card import job_card
from fog_learning.core.registry import personalised_model_policy
from fog_learning.data.scaling import scale_from_moments
from fog_learning.job.detector import is_detector
from fog_learning.job.views import FULL_VIEW
from fog_learning.models.baseline import THRESHOLD_SCORE


def build_model_card(entry: JobEntry, kept_round: int = 0, final_records: Iterable[RoundRecord] = ()) -> ModelCard:
    """Build the model card of a job that has started.

    Args:
        kept_round: The earlier round whose weights were kept and are described, or 0 for the last round.
        final_records: The records of rounds that are not in the job's history yet.
    """
    job, file = entry.job, entry.file
    final_records = tuple(final_records)
    classes = job.classes
    sources = _source_inputs(entry) if entry.method.branches else {}
    # Nodes report only the first few class names. Use them only if there is one for each output.
    class_names = classes.names if classes and len(classes.names) == classes.output_count else ()
    base_card = job_card(
        job.id,
        file,
        (classes.output_count or None) if classes else None,
        job.inputs,
        class_names,
        job.initial_weights_digest,
    )
    privacy = job_privacy(entry, max((record.round for record in final_records), default=0))
    records = _newest_first(entry, kept_round, final_records)
    return replace(
        base_card,
        inputs=job.inputs if sources else base_card.inputs,
        sources=sources,
        # In a job that scales the inputs on each node separately, by the statistics of that node's examples.
        scales={node: scale_from_moments(moments) for node, moments in sorted(job.node_moments.items())},
        versions=job.versions,
        privacy=privacy,
        lineage=lineage_account(entry, privacy) if job.inherited_privacy or file.privacy.dp else UNSET,
        # In a job with personalised models, an empty owner marks the weights that all nodes share.
        owner=UNSET if personalised_model_policy(file) is None else "",
        threshold=_anomaly_threshold(entry, records) if file.finds_anomalies else UNSET,
        min_score=_min_score(records) if is_detector(file.model) else UNSET,
    )


def _anomaly_threshold(entry: JobEntry, newest_first: Iterable[RoundRecord]) -> Threshold | UnsetType:
    """Return the threshold for anomaly scores from the newest evaluated round.

    The threshold also states the share of false alarms for which it was chosen.
    """
    if report := entry.job.report:
        return Threshold(
            THRESHOLD_SCORE, min(1.0, (report.false_alarms or 0) / (report.examples or 1)), entry.job.rounds
        )
    for record in newest_first:
        score = record.numbers.get(THRESHOLD, 0.0)
        if 0 < score <= MAX_SAFE_INTEGER:  # also rejects NaN and infinity
            return Threshold(score, entry.file.evaluation.false_alarm_share, record.round)
    return UNSET


def _min_score(newest_first: Iterable[RoundRecord]) -> float | UnsetType:
    """Return the least score that the newest evaluation of a detector has chosen, if it chose one."""
    for record in newest_first:
        if MAP50 in record.numbers:
            return chosen_min_score(record.numbers) or UNSET
    return UNSET


def _newest_first(entry: JobEntry, kept_round: int, final_records: Iterable[RoundRecord]) -> list[RoundRecord]:
    """Return the records of the rounds up to `kept_round`, where 0 means all."""
    stored_records = (closed_round.record for closed_round in entry.history.rounds.values())
    records = {record.round: record for record in (*stored_records, *final_records)}
    return [records[number] for number in sorted(records, reverse=True) if not kept_round or number <= kept_round]


def _source_inputs(entry: JobEntry) -> dict[str, SourceInputs]:
    """Describe the input of each data source of a model that has one branch of layers per source.

    The keys are the names of the data views (the features that each source sees), or else number the sources.
    `job.roster` has the node of each source, in the same order. A view may name its own data set and model.
    """
    nodes = entry.job.roster
    views = entry.file.data.resolved_views or {f"source-{slot}": FULL_VIEW for slot in range(len(nodes))}
    return {
        name: SourceInputs(channels=tuple(view.channels), node=node, data=view.data or "", model=view.model)
        for (name, view), node in zip(views.items(), nodes, strict=True)
    }
