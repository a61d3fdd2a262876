"""What the nodes of a serving job say of it. Pure."""

from __future__ import annotations

from typing import Final

from fog_common.wire.api.models import files_of
from fog_common.wire.serving.deployment import ServingState
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.nodes.node import Node

FETCHES: Final = 2
"""Failed downloads after which a node cannot get a version."""


def serving_state(job: Job, node: Node | None) -> ServingState | None:
    """The last report of the job's live task on a node that is online; None without one."""
    if node is None or not node.online or (worker := node.workers.get(job.id)) is None:
        return None
    live = {(seat.task, seat.since) for seat in job.seating.on(node.node) if seat.incarnation and seat.incarnation == worker.incarnation}
    return next((state.serving for state in worker.tasks if (state.task, state.since) in live), None)


def failed_versions(job: Job, node: Node) -> dict[int, str]:
    """Version -> why the job's live task on the node cannot get or load it."""
    if (state := serving_state(job, node)) is None or job.serving is None:
        return {}
    lacking = {each.file: each.text for each in node.workers[job.id].fetching if each.why and each.failures >= FETCHES}
    held = job.serving.held if lacking else ()
    return state.failed | {served.version: lacking[file] for served in held for file in files_of(served.export) if file in lacking}


def failed_behind(job: Job, node: Node, state: ServingState) -> dict[int, str]:
    """Version -> why it does not answer on an entry whose helpers have failed at it. state: of that entry."""
    if (serving := job.serving) is None or serving.cutting is None:
        return {}
    cuts = serving.cutting.entries.get(job.seating.on(node.node)[0].task)
    choices = {} if cuts is None else cuts.versions
    return {version: each.why for version, each in choices.items() if each.failed_in == serving.attempt and version not in state.loaded}
