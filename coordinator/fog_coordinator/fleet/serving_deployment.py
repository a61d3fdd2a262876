"""What each node of a serving job is told. Pure."""

from __future__ import annotations

from msgspec.structs import replace

from fog_common.wire.serving.deployment import Deployment, Release
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.serving.served import ServedVersion, Serving
from fog_coordinator.state.serving.splits import Cutting


def deployment_of(job: Job, node: str) -> Deployment | None:
    """None for a job that does not serve. It is asked at every heartbeat, so its cost must not grow with the job's nodes."""
    if (serving := job.serving) is None:
        return None
    seat = next(iter(job.seating.on(node)), None)
    if serving.cutting is None or seat is None:
        whole, memory = _of_entry(serving, node, "" if seat is None else seat.task), serving.memory.get(node)
        return replace(whole, max_batch=memory.max_batch) if memory and memory.max_batch else whole
    if seat.slot < 0:
        return _of_segment(serving, serving.cutting, seat.task)
    cutting, whole = serving.cutting, _of_entry(serving, node, seat.task)

    def split(release: Release) -> Release:
        return replace(release, split=cutting.of_entry(seat.task, release.version, release.export))

    links = tuple(cutting.entries[seat.task].helpers) if seat.task in cutting.entries else ()
    return replace(whole, active=split(whole.active), standby=None if whole.standby is None else split(whole.standby), links=links)


def _of_entry(serving: Serving, node: str, task: str) -> Deployment:
    if serving.rollout is None:
        return Deployment(serving.model, serving.active.release(node), task=task)
    told = serving.rollout.assignment(node)
    standby = None if told.standby is None else serving.release(told.standby, node)
    stable = serving.active.release(node) if told.active != serving.active.version and not told.falls_back else None
    active = serving.release(told.active, node)
    deployment = Deployment(serving.model, active, standby, told.falls_back, told.shadow, serving.rollout.attempt, stable, task)
    return replace(deployment, shadow=False, compares=True) if told.shadow and serving.rollout.policy.labels else deployment


def _of_segment(serving: Serving, cutting: Cutting, task: str) -> Deployment:
    """A segment has the job's version, and all that its entries have."""

    def split(served: ServedVersion) -> Release:
        return replace(served.release(""), split=cutting.of_segment(task, served.version, served.export))

    others = tuple(split(served) for version, served in serving.others.items() if version in cutting.index.chains.get(task, ()))
    attempt, links = serving.attempt, tuple(sorted(cutting.index.later.get(task, ())))
    return Deployment(serving.model, split(serving.active), attempt=attempt, task=task, segment=True, others=others, links=links)
