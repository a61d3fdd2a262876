"""What the nodes of a serving job say of it. Pure."""

from __future__ import annotations

from fog_common.wire.serving import ServingState
from fog_coordinator.state.jobs import Job
from fog_coordinator.state.nodes import Node


def serving_state(job: Job, node: Node | None) -> ServingState | None:
    """The last report of the job's live task on a node that is online; None without one."""
    if node is None or not node.online or (worker := node.workers.get(job.id)) is None:
        return None
    live = {(seat.task, seat.since) for seat in job.seating.on(node.node) if seat.incarnation and seat.incarnation == worker.incarnation}
    return next((state.serving for state in worker.tasks if (state.task, state.since) in live), None)
