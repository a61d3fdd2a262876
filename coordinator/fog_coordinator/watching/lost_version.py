"""Makes a served version again that the registry lacks, because an older backup was restored (ADR 100).

The nodes have only its export, which no refit can start from. But they still hold the verdicts and periods that went
into it, and a refit applies all of those to any parent. So the nodes first refit an earlier version together. Then each
refits once more alone, since it may have been away, or share a machine with another whose change has counted instead.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, Final

from msgspec.structs import replace

from fog_common.errors import FogError
from fog_common.wire.api.alarms import Verdict
from fog_common.wire.api.models import ModelVersion
from fog_common.wire.serving.verdicts import AFTER_RESTORE, Effect, GivenVerdict, Outcome, alarm_of
from fog_coordinator.alarms.records import AlarmRecords
from fog_coordinator.alarms.verdict_state import VerdictState
from fog_coordinator.alarms.watch_table import SourceWatch
from fog_coordinator.core import Core
from fog_coordinator.placement.eligible import can_train
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.serving.served import ServingJobState

_VERDICTS: Final[dict[Effect, Verdict]] = {"learned": "normal", "conflict": "normal", "test": "fault"}


def is_lost(core: Core, serving: ServingJobState) -> bool:
    """The registry may have given the served version's number to another since."""
    if (version := core.models.get(serving.model, serving.active.version)) is None:
        return True
    is_same = any(export.whole == serving.active.export.whole for export in version.exports.values())
    return bool(serving.active.adopted_view) and not is_same


def parent_version(core: Core, serving: ServingJobState) -> ModelVersion:
    """Return the version that a refit starts from. Raises FogError if there is none."""
    if not is_lost(core, serving):
        return core.models.resolve(f"{serving.model}:{serving.active.version}")
    features = serving.signature.features
    versions = [
        each
        for each in core.models.versions(serving.model)
        if each.card and each.card.inputs and each.card.inputs.features == features and not each.set_aside
        if all(export.signature.conditions == serving.signature.conditions for export in each.exports.values())
    ]
    if earlier := [each for each in versions if each.number < serving.active.version]:
        return earlier[-1]
    if not versions:
        raise FogError(f"the registry has lost {serving.model}:{serving.active.version} and has no earlier version")
    # It was trained after the restore. Its recording is no part of a learning period, and may hold a fault.
    return replace(versions[0], data=AFTER_RESTORE, data_keys={**versions[0].data_keys, "name": AFTER_RESTORE})


def problems(core: Core, model: str) -> Iterator[str]:
    """A watch gets itself another first model, so only a model without one needs a person."""
    entry = core.job_table.serving_entry(model)
    if entry is None or (serving := entry.job.serving) is None or core.alarms.watches.running(model):
        return
    try:
        if entry.job.source_names and serving.signature.baselines:
            parent_version(core, serving)
    except FogError as error:
        yield f"{error}, so it learns nothing; run `fogctl watch {entry.job.source_names[0]} --name {model}`"


def due_nodes(core: Core, job: Job, news: set[str]) -> set[str]:
    """Return the nodes that must refit for the sake of a restore. `news` are those that are due anyway."""
    assert job.serving is not None
    serving = job.serving
    nodes = {name for name in job.roster if can_train(core.node_table.get(name))}
    if is_lost(core, serving):
        # Without a watch it may have been trained anew, so it stays until a verdict needs it changed.
        is_wanted = core.alarms.watches.running(serving.model) and not (serving.rollout and serving.rollout.rejected)
        if not (news or is_wanted):
            return set()
        serving.refitted_nodes = ()
        return nodes
    if serving.refitted_nodes is None or news:
        return set()
    failures = core.alarms.watches.progress(serving.model).failures
    return {*sorted(nodes - {*serving.refitted_nodes}, key=lambda name: (name in failures, name))[:1]}


def note_refit(serving: ServingJobState, refit: Job) -> None:
    """Take note of a refit that has ended well. If a restart forgets that, the refit is merely repeated."""
    if serving.refitted_nodes is not None and len(refit.roster) == 1 and refit.spec["retrain"]["old_rows"]:
        serving.refitted_nodes = tuple(sorted({*serving.refitted_nodes, *refit.roster}))


def restore_verdicts(records: AlarmRecords, model: str, outcomes: Iterable[Outcome]) -> None:
    """Close the alarms that were answered after the backup. A key also names an episode, so no later alarm fits it.

    Call this before the verdicts follow the version, which gives them their effects.
    """
    for outcome in outcomes:
        record, verdict = records.by_number.get(alarm_of(outcome.key)), _VERDICTS.get(outcome.effect)
        if not (verdict and record and record.model == model and record.episodes) or record.verdict_state:
            continue
        given = GivenVerdict(
            alarm=record.number,
            model=model,
            episodes=record.episodes,
            verdict=verdict,
            since=record.started_at,
            at=outcome.at,
            user="",
        )
        if given.key == outcome.key:
            record.verdict, record.verdict_state = verdict, VerdictState(given)
            record.closed_by, record.closed_at = "somebody", outcome.at
            records.save(record)


def recovered_job(core: Core, watch: SourceWatch) -> Job | None:
    """Return the job that the watch had begun after the backup, if the nodes still run it."""
    entry = core.job_table.serving_entry(watch.model)
    is_its_own = entry and entry.job.adopted and watch.source in entry.job.source_names and not entry.job.stop_reason
    return entry.job if entry and is_its_own else None


def served_data_keys(core: Core, watch: SourceWatch) -> dict[str, Any]:
    """Return the keys of `data` with which a first model takes the same inputs as the watch's recovered job."""
    job = recovered_job(core, watch)
    if not (job and job.serving and (windows := (signature := job.serving.signature).windows)):
        return {}
    keys = {"length": windows.length, "step": windows.step, "time": windows.time, "group": windows.group}
    period = {"period": windows.period} if windows.resampled else {}
    return {"features": [*signature.features], "conditions": signature.conditions, "windows": keys | period}
