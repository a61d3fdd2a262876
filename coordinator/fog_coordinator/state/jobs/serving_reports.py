"""Reads what the nodes of a serving job report to the coordinator about the model versions that they load.

A task is *live* in one incarnation of the node's worker, from one view of the job's placement on. Reports that name
another incarnation or view are outdated.
"""

from __future__ import annotations

from typing import Final

from fog_common.wire.api.models import files_of
from fog_common.wire.serving.deployment import ServingState
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.serving.splits import CutChoice

MAX_FETCH_FAILURES: Final = 2
"""After this many failed downloads, a node counts as unable to get a version."""


def serving_state(job: Job, node: Node | None) -> ServingState | None:
    """Return the last report of the job's live task on an online node, or None if there is none."""
    if node is None or not node.online or (worker := node.workers.get(job.id)) is None:
        return None
    live = {
        (assignment.task, assignment.live_since_view)
        for assignment in job.assignment_index.on_node(node.node)
        if assignment.incarnation and assignment.incarnation == worker.incarnation
    }
    return next((state.serving for state in worker.tasks if (state.task, state.since_view) in live), None)


def failed_versions(job: Job, node: Node) -> dict[int, str]:
    """Return the versions that the job's live task on the node cannot download or load, each with the reason."""
    if (state := serving_state(job, node)) is None or job.serving is None:
        return {}
    failed_files = {
        download.file: download.text
        for download in node.workers[job.id].fetching
        if download.reason and download.failures >= MAX_FETCH_FAILURES
    }
    served_versions = job.serving.all_versions if failed_files else ()
    return state.failed_versions | {
        served.version: failed_files[file]
        for served in served_versions
        for file in files_of(served.export)
        if file in failed_files
    }


def failed_on_helpers(job: Job, node: Node, state: ServingState) -> dict[int, str]:
    """Return the versions that an entry cannot serve because its helpers have failed, each with the reason.

    `state` is that entry's last report. Only failures in the current attempt to roll out a version count.
    """
    return {
        version: choice.reason
        for version, choice in _chain_choices(job, node).items()
        if job.serving and choice.failed_attempt == job.serving.attempt and version not in state.loaded_versions
    }


def fetched_on_chain(job: Job, node: Node) -> int:
    """Return the version that an entry's chain has fetched and has no room to load yet, or 0."""
    choices = _chain_choices(job, node).items()
    return max((version for version, choice in choices if choice.waits_for_room and choice.is_fetched), default=0)


def _chain_choices(job: Job, node: Node) -> dict[int, CutChoice]:
    entries = job.split_state.entries if job.split_state else {}
    cuts = entries.get(job.assignment_index.on_node(node.node)[0].task) if entries else None
    return {} if cuts is None else cuts.versions
