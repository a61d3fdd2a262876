"""The description of a job's model, which its result carries. Pure."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from fog_common.runtime.machine import RoundRecord
from fog_common.wire.api.jobs import ModelCard, SourceInputs
from fog_common.wire.data.anomalies import Threshold
from fog_common.wire.types import LARGEST
from fog_coordinator.state.jobs.job_table import Entry
from fog_coordinator.state.jobs.privacy_spent import job_account, job_privacy
from fog_learning.core.anomaly_scores import THRESHOLD
from fog_learning.core.model_card import job_card
from fog_learning.core.registry import own_terms
from fog_learning.data.scaling import scale_of
from fog_learning.job.views import WHOLE


def card(entry: Entry, kept: int = 0, last: Iterable[RoundRecord] = ()) -> ModelCard:
    """Of a job that has begun. kept: the earlier round whose model it describes; 0: the last one. last: rounds that its history lacks so far."""
    job, file, last = entry.job, entry.file, tuple(last)
    sources = _sources(entry) if entry.method.branches else {}
    names = job.classes.names if job.classes is not None and len(job.classes.names) == job.classes.outputs else ()
    known = job_card(job.id, file, job.classes.outputs if job.classes is not None else None, job.inputs, names, job.weights)
    privacy = job_privacy(entry, max((record.round for record in last), default=0))
    return replace(
        known,
        inputs=job.inputs if sources else known.inputs,
        sources=sources,
        scales={node: scale_of(moments) for node, moments in sorted(job.own_moments.items())},
        versions=job.versions,
        privacy=privacy,
        lineage=job_account(entry, privacy) if job.inherited or file.privacy.dp else UNSET,
        owner=UNSET if own_terms(file) is None else "",
        threshold=_threshold(entry, kept, last) if file.finds_anomalies else UNSET,
    )


def _threshold(entry: Entry, kept: int, last: Iterable[RoundRecord]) -> Threshold | UnsetType:
    """That of the newest evaluated round up to the model's own."""
    records = {record.round: record for record in (*(item.record for item in entry.history.rounds.values()), *last)}
    for number in sorted(records, reverse=True):
        if number <= (kept or number) and 0 < (score := records[number].numbers.get(THRESHOLD, 0.0)) <= LARGEST:
            return Threshold(score, entry.file.evaluation.false_alarm_share, number)
    return UNSET


def _sources(entry: Entry) -> dict[str, SourceInputs]:
    """By the names of the job's views, or by their slots."""
    nodes = entry.job.roster
    views = entry.file.data.seen or {f"source-{slot}": WHOLE for slot in range(len(nodes))}
    return {
        name: SourceInputs(channels=tuple(view.channels), node=node, data=view.data or "", model=view.model)
        for (name, view), node in zip(views.items(), nodes, strict=True)
    }
