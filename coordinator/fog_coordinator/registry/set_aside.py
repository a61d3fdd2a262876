"""Marks the versions that `serve` and `rollout` skip when they get a model's name without a number. Does no I/O.

The mark is part of the version's record, so it outlasts restarts and the removal of the job that has caused it.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from msgspec import UNSET

from fog_common.wire.api.states import CANCELLED, FAILED
from fog_coordinator.registry.registry import ModelRegistry
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.retraining import Loop, is_cycle_job
from fog_coordinator.state.serving.rollout import Rollout

NOT_PROMOTED: Final = "its loop has not promoted it"
REJECTED: Final = "it was rejected"
ROLLED_BACK: Final = "it was rolled back"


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
            if rollout is not None and rollout.phase in ("rolling_back", "rolled_back"):
                reasons[job.serving.model, rollout.new_version] = _reason_of_rollback(rollout)
            reasons[job.serving.model, job.serving.active.version] = None
    for (name, number), reason in reasons.items():
        version = models.get(name, number)
        if version is not None and version.set_aside is UNSET and reason:
            models.set_aside(name, number, reason)


def _reason_of_job(job: Job) -> str | None:
    return {CANCELLED: "its job was cancelled", FAILED: "its job has failed"}.get(job.state)


def _reason_of_rollback(rollout: Rollout) -> str:
    return REJECTED if rollout.label_gate_rejected else ROLLED_BACK
