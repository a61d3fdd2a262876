"""Builds the summary and the details of a node, which the coordinator shows to operators. It changes nothing.

A node's `profile` is what its agent has announced, including its tier and its site. A task is *movable* unless its
training data binds it to the node. A node is `leaving` while it is drained or its agent shuts down.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

import msgspec

from fog_common.wire.api.datasets import AnnouncedContents
from fog_common.wire.api.fleet import NodeDetails, NodeList, NodeSummary, WorkerInfo
from fog_common.wire.api.states import OFFLINE
from fog_common.wire.clocks import MAX_CLOCK_SKEW_S, format_clock_skew
from fog_common.wire.text import format_duration
from fog_coordinator.api.serving_status import provider_info
from fog_coordinator.core import Core
from fog_coordinator.placement.disk_space import free_disk_bytes
from fog_coordinator.state.api_views import view_of
from fog_coordinator.state.jobs.assignments import Assignment
from fog_coordinator.state.jobs.source_reports import current_sources
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.problem_texts import unknown_name_error


def node_list(core: Core, now: float) -> NodeList:
    users = core.broker_users
    return NodeList(
        now=now,
        nodes=tuple(node_summary(core, now, node) for node in core.node_table),
        blocked=tuple(sorted(users.untracked_blocked_users())) if users.has_listing else msgspec.UNSET,
    )


def node_summary(core: Core, now: float, node: Node) -> NodeSummary:
    """Return the node's row in the list of nodes.

    A node is `stopped` if its agent has shut down cleanly, and `revoked` if it is banned from the fleet. Its
    `certificate_holder` is what its certificate says, and is None unless the coordinator's CA issued that to this node.
    """
    profile = node.profile
    notes = [
        _state_note(core, now, node),
        *node_problems(core, now, node),
        _clock_warning(core, node),
        core.refused_senders.problem_of(now, node.node),  # if the coordinator has refused messages from it
    ]
    return view_of(
        profile,
        NodeSummary,
        node=node.node,
        state=node.shown_state,
        since=node.since,
        draining=node.leaving,
        stopped=node.stopped,
        revoked=node.revoked,
        jobs=tuple(job.id for job in core.live_jobs if job.involves(node.node)),
        labels=node.labels,
        disk_free_bytes=free_disk_bytes(node),
        certificate_ends_at=node.certificate_holder.expires_at if node.certificate_holder else None,
        note="; ".join(filter(None, notes)),
        admitted=not core.node_table.records.is_unadmitted(node.node),
        exclusion_reason=node.no_work_reason,
    )


def node_problems(core: Core, now: float, node: Node) -> list[str]:
    """Return the node's problems, including those of its certificate."""
    return [*node.problems(now), *core.enrolments.problems(now, node)]


def clock_skew_s(core: Core, node: Node) -> float | None:
    """Return by how many seconds the node's wall clock is ahead of the coordinator's, or None if that is unknown."""
    return node.clock_offset_s - core.wall_clock.offset_s if node.online and node.clock_offset_s is not None else None


def _clock_warning(core: Core, node: Node) -> str | None:
    skew_s = clock_skew_s(core, node) or 0.0
    if abs(skew_s) > MAX_CLOCK_SKEW_S:
        return f"its clock is {format_clock_skew(skew_s)} the coordinator's (see `fogctl doctor`)"
    return None


def node_details(core: Core, now: float, node: Node) -> NodeDetails:
    """Return the node's summary together with its workers and measurements.

    A worker's `incarnation` tells its restarted processes apart, its `view` is the version of the job's placement that
    it has, and its `provider` is the ONNX Runtime execution provider. `ledgers` hold the differential privacy budget
    that the node has spent on each data set, and `link` is its last report on its connection to the MQTT broker.
    `rights` say what it may do, such as aggregate updates. They come from its `record`, an operator's settings for it.
    """
    workers = []
    for worker in node.workers.values():
        serving_report = next((task.serving for task in worker.tasks if task.serving is not None), None)
        provider, provider_note = provider_info(serving_report)
        entry = core.job_table.get(worker.job)
        sources, _ = current_sources(entry.job, node) if entry else ([], [])
        workers.append(
            view_of(
                worker,
                WorkerInfo,
                phase=OFFLINE if node.state == OFFLINE else worker.phase,
                # `since_view` is the version of the placement that put the task here. A worker reports 0 for a task
                # that it no longer runs but still has checkpoints of, and such a task is left out.
                tasks=tuple(state.task for state in worker.tasks if state.since_view),
                provider=provider,
                provider_note=provider_note,
                sources=tuple(sources),
            )
        )
    return view_of(
        node,
        NodeDetails,
        **msgspec.structs.asdict(node_summary(core, now, node)),
        now=now,
        workers=tuple(workers),
        ledgers=node.privacy_ledgers,
        memory_reserved_bytes=node.serving_bytes,
        rights=node.record.effective_rights if node.record else None,
    )


def require_node(core: Core, name: str) -> Node:
    """Return the node with this name, or raise ConfigError."""
    if (node := core.node_table.get(name)) is None:
        raise unknown_name_error("node", name, core.node_table.by_name)
    return node


def movable_tasks_on(core: Core, name: str) -> list[str]:
    """Return the movable tasks, such as 'server of digits', that run on the node or still need a checkpoint from it."""

    def holds_up_drain(assignment: Assignment) -> bool:
        needs_checkpoint = assignment.pending_source == name
        return assignment.movable and (assignment.node == name or needs_checkpoint)

    return _matching_tasks(core, name, holds_up_drain)


def format_elapsed(now: float, since: float) -> str:
    """Return a suffix such as ' for 12 s', or an empty string if less than a second has passed."""
    return f" for {format_duration(round(now - since))}" if now - since >= 1 else ""


def _state_note(core: Core, now: float, node: Node) -> str:
    if node.revoked:
        return f"revoked by {core.revocations.revoked_by(node.node)}"
    if node.state == OFFLINE:
        return f"offline{format_elapsed(now, node.since)}: {node.reason}"
    if node.leaving:
        moving = movable_tasks_on(core, node.node)
        finishing = _matching_tasks(
            core, node.node, lambda task: not task.movable and task.node == node.node and task.incarnation > 0
        )
        remaining = [
            f"{', '.join(tasks)} to {action}"
            for tasks, action in ((moving, "move"), (finishing, "finish the round"))
            if tasks
        ]
        return f"draining: {'; '.join(remaining)}" if remaining else "drained: nothing of any job runs here"
    # Jobs that the node runs or stores, but that the coordinator has not recovered (adopted) from it.
    return "; ".join(core.adoption.describe_unknown_jobs(node))


def _matching_tasks(core: Core, name: str, predicate: Callable[[Assignment], bool]) -> list[str]:
    return [
        f"{assignment.task} of {job.id}"
        for job in core.live_jobs
        for assignment in job.assignment_index.in_order(job.assignment_index.involving(name))
        if predicate(assignment)
    ]


def announced_contents(nodes: Iterable[Node], name: str) -> AnnouncedContents:
    """Return the descriptions of the data set `name` on all nodes, or of every data set if `name` is empty."""
    profiles = {node.node: node.profile for node in nodes if not node.revoked}
    return AnnouncedContents(
        contents={
            node: tuple(contents for contents in profile.contents if name in ("", contents.name))
            for node, profile in profiles.items()
            if profile.contents
        },
        recorded={node: profile.recordings for node, profile in profiles.items() if profile.recordings},
    )
