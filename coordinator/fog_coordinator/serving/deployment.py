"""What each node of a serving job is told. Pure."""

from __future__ import annotations

from fog_common.wire.serving import Deployment
from fog_coordinator.state.jobs import Job


def deployment_of(job: Job, node: str) -> Deployment | None:
    """None for a job that does not serve. It is asked at every heartbeat, so its cost must not grow with the job's nodes."""
    if (serving := job.serving) is None:
        return None
    if serving.rollout is None:
        return Deployment(serving.model, serving.active.release(node))
    told = serving.rollout.assignment(node)
    standby = None if told.standby is None else serving.release(told.standby, node)
    stable = serving.active.release(node) if told.active != serving.active.version and not told.falls_back else None
    return Deployment(serving.model, serving.release(told.active, node), standby, told.falls_back, told.shadow, serving.rollout.attempt, stable)
