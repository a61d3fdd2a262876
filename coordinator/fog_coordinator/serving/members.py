"""Decides which nodes take part in a serving job. Does no I/O.

Every eligible node that the job file selects gets an assignment, a task of the job to run, whenever it appears. It
keeps the assignment while it is offline, because it may still answer local requests. If the job sets `nodes.count`, a
spare node replaces one that is being drained, refuses the job or stays offline for long. A job with sources takes only
nodes that have one of them, and a node that loses its last one leaves.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

from msgspec.structs import replace

from fog_common.wire.api.states import OFFLINE
from fog_common.wire.serving.sources import SOURCE_KINDS
from fog_common.wire.text import format_list
from fog_coordinator.fleet.fleet_state import FleetState
from fog_coordinator.placement import node_selection
from fog_coordinator.placement.eligible import Refusal, TaskNeeds, record_refusal, refusals, worker_refusal
from fog_coordinator.serving.batch_memory import fit_to_node
from fog_coordinator.serving.sources import no_source_reason, selected_nodes, source_refusals
from fog_coordinator.state.jobs.assignments import Assignment
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.job_table import JobEntry
from fog_coordinator.state.jobs.source_reports import sources_on
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.nodes.node_table import NodeTable
from fog_coordinator.state.problem_texts import merge_problems
from fog_coordinator.state.serving.memory import NodeMemory
from fog_learning.core.method import Method
from fog_learning.job.sections import JobFile


def candidates_with_refusals(
    job: Job, file: JobFile, method: Method, nodes: Iterable[Node], jobs: Sequence[Job]
) -> list[tuple[Node, tuple[Refusal, ...]]]:
    """Return the selected nodes that have no assignment yet, each with the reasons why it cannot join, if any.

    `jobs` are all jobs that occupy nodes, whose memory reservations count against the nodes.
    """

    def refusals_of(node: Node) -> tuple[Refusal, ...]:
        needed_bytes = node.added_bytes(job.id, job.serving_need(node.node, _memory_for(job, node, jobs)))
        # "slot" marks a task that is tied to a selected node. The `{}` means that no node counts as busy.
        needs = TaskNeeds(method.root, "slot", needed_bytes, promised_bytes=_promised_bytes(node, jobs))
        return (*refusals(node, needs, job, {}), *source_refusals(job, node))

    return [
        (node, refusals_of(node))
        for node in selected_nodes(job, file, nodes)
        if not job.assignment_index.on_node(node.node)
    ]


def assign_first_nodes(
    job: Job, file: JobFile, method: Method, node_table: NodeTable, jobs: Sequence[Job]
) -> str | None:
    """Assign the nodes with which the job starts or resumes. Return None, or the reason why no node is eligible."""
    drop_assignments(job, [assignment.node for assignment in job.assignments])
    candidates = candidates_with_refusals(job, file, method, node_table, jobs)
    eligible_nodes = [node for node, reasons in candidates if not reasons]
    for node in eligible_nodes[: file.nodes.count]:
        _assign_node(job, node, method, jobs)
    reasons = merge_problems((node.node, reason.text) for node, reasons in candidates for reason in reasons)
    if job.assignments:
        return None
    if job.source_names and not reasons and len(node_table):
        return no_source_reason(file, job.source_names, node_table)
    return "; ".join(reasons) or f"no node is known that is {node_selection.describe_selector(file.nodes)}"


def update_members(now: float, entry: JobEntry, nodes: Iterable[Node], fleet_state: FleetState) -> None:
    """Add those of `nodes` that may join, and remove the members that the job may no longer use.

    All changes are published in a single new view.
    """
    job, file, node_table = entry.job, entry.file, fleet_state.node_table
    members = [
        node
        for node in node_selection.matching_nodes(file.nodes, node_table.known(job.roster))
        if not node.exclusion_reason and not (node.online and source_refusals(job, node))
    ]
    leaving = set(job.roster) - {node.node for node in members}
    # An adopted job was recovered from its nodes' reports. A node that runs it already must keep its task, so skip the
    # nodes that have not reported yet, and those that know more about the job than the coordinator.
    if job.adopted:
        nodes = [
            node
            for node in nodes
            if not node.awaits_heartbeat and job.id not in fleet_state.desired_state.jobs_to_adopt(node)
        ]
    jobs = fleet_state.job_table.placed_jobs
    joining = [node for node, reasons in candidates_with_refusals(job, file, entry.method, nodes, jobs) if not reasons]
    if (count := file.nodes.count) is not None:
        replaceable = [node for node in members if _is_replaceable(now, job, node, fleet_state)]
        vacancies = max(0, count - len(members) + len(replaceable))
        joining = joining[:vacancies]
        surplus = max(0, len(members) + len(joining) - count)
        for node in replaceable[:surplus]:
            record_refusal(node, job)  # if its worker refused the job, remember that after the worker has exited
            leaving.add(node.node)
    recounted = [node.node for node in members if _follow_profile(job, node)]
    if not leaving and not joining and not recounted:
        return
    if leaving:
        drop_assignments(job, leaving)
    for node in joining:
        _assign_node(job, node, entry.method, jobs)
    changes = (
        ("joined", [node.node for node in joining]),
        ("left", sorted(leaving)),
        ("reserved memory anew for", recounted),
    )
    fleet_state.raise_view(
        now, job, "; ".join(f"{format_list(names)} {verb} the job" for verb, names in changes if names)
    )
    fleet_state.schedule_reconcile(now, job)


def add_assignment(job: Job, assignment: Assignment) -> None:
    """Add an assignment to the job. A node that takes requests gets the next slot.

    In a serving job, slots merely number those nodes, and they change when one is dropped.
    """
    if assignment.slot >= 0:
        assignment.slot = len(job.roster)
        job.roster.append(assignment.node)
    job.assignment_index.append(assignment)


def _promised_bytes(node: Node, jobs: Sequence[Job]) -> int:
    """Return the node's free memory that the workers of non-serving jobs have reserved but not used yet."""
    return sum(node.unused_reserved_bytes(other.id, other.memory_on(node.node)) for other in jobs if not other.serves)


def _memory_for(job: Job, node: Node, jobs: Sequence[Job]) -> NodeMemory:
    free_bytes = None if node.free_bytes is None else node.free_bytes - _promised_bytes(node, jobs)
    return fit_to_node(job, node, memory_with_sources(NodeMemory(), job, node), free_bytes)


def memory_with_sources(memory: NodeMemory, job: Job, node: Node) -> NodeMemory:
    sources = sources_on(job, node)
    cameras = tuple(name for name, kind in sources.items() if SOURCE_KINDS[kind].is_video)
    return replace(memory, cameras=len(cameras), camera_names=cameras, sources=len(sources))


def _follow_profile(job: Job, node: Node) -> bool:
    """Record a member's present sources, and return whether they have changed."""
    recorded = job.node_memory(node.node)
    if job.serving is None or not node.online or (memory := memory_with_sources(recorded, job, node)) == recorded:
        return False
    job.serving.memory[node.node] = memory
    return True


def _assign_node(job: Job, node: Node, method: Method, jobs: Sequence[Job]) -> None:
    if job.serving is not None and (memory := _memory_for(job, node, jobs)) != NodeMemory():
        job.serving.memory[node.node] = memory
    add_assignment(
        job, Assignment(f"{method.root}-{node.node}", method.root, 0, node.node, node.profile.site, node.profile.tier)
    )


def drop_assignments(job: Job, nodes: Collection[str]) -> None:
    """Remove these nodes from the job. The last slots move into the gaps, so that few assignments change."""
    nodes = set(nodes)
    if job.serving is not None:
        job.serving.memory = {node: memory for node, memory in job.serving.memory.items() if node not in nodes}
    if job.split_state is not None:
        job.split_state.forget({assignment.task for assignment in job.assignments if assignment.node in nodes})
    assignments = sorted(
        (assignment for assignment in job.assignments if assignment.slot >= 0), key=lambda assignment: assignment.slot
    )
    for slot in reversed([assignment.slot for assignment in assignments if assignment.node in nodes]):
        last = assignments.pop()
        if slot < len(assignments):
            assignments[slot] = last
            last.slot = slot
    helpers = [assignment for assignment in job.assignment_index.without_slot if assignment.node not in nodes]
    job.assignments = [*assignments, *helpers]
    job.roster = [assignment.node for assignment in assignments]


def _is_replaceable(now: float, job: Job, node: Node, fleet_state: FleetState) -> bool:
    """Whether the node has been offline for `orphan_after_s` seconds, is being drained, or refuses the job."""
    if node.state == OFFLINE:
        return now - node.since >= fleet_state.rules.orphan_after_s
    return node.leaving or worker_refusal(node, job) is not None
