"""Marks the versions that a model's name skips when it comes without a number or a tag. Does no I/O.

The mark is part of the version's record, so it outlasts restarts and the removal of the job that has caused it.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import inf
from typing import Final

from msgspec import UNSET

from fog_common.wire.api.models import ModelVersion
from fog_common.wire.api.states import CANCELLED, FAILED
from fog_common.wire.serving.deployment import UNKNOWN_CLASS
from fog_common.wire.text import format_list, printable
from fog_coordinator.registry.registry import ModelRegistry
from fog_coordinator.registry.training_nodes import has_local_data
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.retraining import Loop, is_cycle_job
from fog_coordinator.state.serving.rollout import Rollout

NOT_PROMOTED: Final = "its loop has not promoted it"
REJECTED: Final = "it was rejected"
ROLLED_BACK: Final = "it was rolled back"


def lost_knowledge(new: ModelVersion, old: ModelVersion) -> str | None:
    """Return which classes and whose data `new` lacks of those that `old` has. What is unknown does not count."""
    classes = _class_names(new)
    lost_classes = [printable(name, 64) for name in sorted(_class_names(old) - classes)] if classes else []
    lost = [f"the class{'es' * (len(lost_classes) > 1)} {format_list(lost_classes)}"] if lost_classes else []
    if new.nodes and old.nodes and has_local_data(old) and (nodes := sorted({*old.nodes} - {*new.nodes})):
        lost.append(f"the data of {format_list(nodes)}")
    elif (machines := _machine_names(new)) & (earlier := _machine_names(old)) and earlier - machines:
        lost.append(f"the data of {format_list(sorted(earlier - machines))}")
    return f"it lacks {' and '.join(lost)}, which {old.ref} has" if lost else None


def shortfall(models: ModelRegistry, new: ModelVersion, was_stopped: bool = False) -> str | None:
    """Return why a version that is about to be added must not become what its name means, or None if it may."""
    if (old := models.current(new.name)) is None:
        return None
    if lost := lost_knowledge(new, old):
        return lost
    if was_stopped and 2 * new.rounds < old.rounds:
        return f"its job was stopped after round {new.rounds}, and {old.ref} had {old.rounds}"
    if new.data != old.data:
        return None
    if (limit := new.data_keys.get("train_limit") or inf) < (old.data_keys.get("train_limit") or inf):
        return f"it is a trial with data.train_limit {limit}"
    after, before = new.report, old.report
    if after and before and after.interval and before.interval and after.examples == before.examples:
        is_worse = after.interval[1] < before.interval[0]
        return f"it gets {after.right} test examples right, and {old.ref} got {before.right}" if is_worse else None
    return None


def _machine_names(version: ModelVersion) -> set[str]:
    return {each.machine for each in version.report.machines or ()} if version.report else set()


def _class_names(version: ModelVersion) -> set[str]:
    if (card := version.card) and card.inputs:
        numbers = range(card.outputs or 0) if card.loss == "cross_entropy" else ()
        return {*(card.inputs.classes or map(str, numbers))}
    signatures = (export.signature for export in version.exports.values())
    return {name for each in signatures for name in (each.detector or each).classes} - {UNKNOWN_CLASS}


def set_aside_warnings(version: ModelVersion | None) -> list[str]:
    if version is None or not version.set_aside:
        return []
    return [
        f"{version.ref} is set aside: {version.set_aside}. It is used only by its number, unless you run "
        f"`fogctl model tag {version.ref} latest`"
    ]


def mark_result(models: ModelRegistry, job: Job) -> None:
    """Set aside the model of a job that has just ended, unless it may be served as it is."""
    if reason := _reason_of_job(job) or (NOT_PROMOTED if is_cycle_job(job.token) else None):
        models.set_aside(job.name, job.registered_as, reason)


def mark_switch(models: ModelRegistry, model: str, replaced: int, serving: int) -> None:
    """Record that a serving job has switched versions. If it went back, the newer one must not return by itself."""
    models.set_aside(model, serving, None)
    if serving < replaced:
        models.set_aside(model, replaced, ROLLED_BACK)


def mark_rollback(models: ModelRegistry, model: str, rollout: Rollout) -> None:
    models.set_aside(model, rollout.new_version, _reason_of_rollback(rollout))


def mark_untested(models: ModelRegistry, job: Job) -> None:
    """Set aside the version that was at the gates when its serving job ended, so that serving again does not skip them."""
    rollout = job.rollout
    if job.serving and rollout and rollout.phase == "canary" and rollout.new_version > rollout.old_version:
        models.set_aside(job.serving.model, rollout.new_version, "its rollout has not ended")


def mark_earlier_versions(models: ModelRegistry, jobs: Iterable[Job], loops: Iterable[Loop]) -> None:
    """Mark the versions of a release that had no marks, as far as the remaining jobs and loops tell their fate."""
    reasons: dict[tuple[str, int], str | None] = {}
    for loop in loops:
        for cycle in loop.cycles:
            if cycle.phase != "promoted":
                reasons[loop.file.model, cycle.version] = REJECTED if cycle.phase == "rejected" else NOT_PROMOTED
    for job in sorted(jobs, key=lambda job: job.order):
        if reason := _reason_of_job(job):
            reasons[job.name, job.registered_as] = reason
        if job.serving is not None:
            rollout = job.serving.rollout
            if rollout and rollout.phase in ("rolling_back", "rolled_back"):
                reasons[job.serving.model, rollout.new_version] = _reason_of_rollback(rollout)
            reasons[job.serving.model, job.serving.active.version] = None
    for (name, number), reason in reasons.items():
        version = models.get(name, number)
        if version and version.set_aside is UNSET and reason:
            models.set_aside(name, number, reason)


def _reason_of_job(job: Job) -> str | None:
    return {CANCELLED: "its job was cancelled", FAILED: "its job has failed"}.get(job.state)


def _reason_of_rollback(rollout: Rollout) -> str:
    return REJECTED if rollout.label_gate_rejected else ROLLED_BACK
