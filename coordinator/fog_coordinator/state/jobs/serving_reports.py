"""What the nodes of a serving job say of it. Pure."""

from __future__ import annotations

from typing import Final

from fog_common.wire.api.models import files_of
from fog_common.wire.serving.deployment import ServingState
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.nodes.node import Node

MAX_FETCH_FAILURES: Final = 2
"""Failed downloads after which a node cannot get a version."""


def serving_state(job: Job, node: Node | None) -> ServingState | None:
    """The last report of the job's live task on a node that is online; None without one."""
    if node is None or not node.online or (worker := node.workers.get(job.id)) is None:
        return None
    live = {
        (assignment.task, assignment.live_since_view)
        for assignment in job.assignment_index.on_node(node.node)
        if assignment.incarnation and assignment.incarnation == worker.incarnation
    }
    return next((state.serving for state in worker.tasks if (state.task, state.since_view) in live), None)


def failed_versions(job: Job, node: Node) -> dict[int, str]:
    """Version -> why the job's live task on the node cannot get or load it."""
    if (state := serving_state(job, node)) is None or job.serving is None:
        return {}
    failed_files = {
        each.file: each.text
        for each in node.workers[job.id].fetching
        if each.reason and each.failures >= MAX_FETCH_FAILURES
    }
    served_versions = job.serving.all_versions if failed_files else ()
    return state.failed_versions | {
        served.version: failed_files[file]
        for served in served_versions
        for file in files_of(served.export)
        if file in failed_files
    }


def failed_on_helpers(job: Job, node: Node, state: ServingState) -> dict[int, str]:
    """Version -> why it does not answer on an entry whose helpers have failed at it. state: of that entry."""
    if (serving := job.serving) is None or serving.split_state is None:
        return {}
    cuts = serving.split_state.entries.get(job.assignment_index.on_node(node.node)[0].task)
    choices = {} if cuts is None else cuts.versions
    return {
        version: each.reason
        for version, each in choices.items()
        if each.failed_attempt == serving.attempt and version not in state.loaded_versions
    }
