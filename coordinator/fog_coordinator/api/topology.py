"""Builds the aggregation tree that operators see, for a job, an unsubmitted job file, or the fleet.

A task's `incarnation` is 0 unless a worker runs it.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from fog_common.errors import ConfigError, Refused
from fog_common.grouping import grouped
from fog_common.wire.api.fleet import TreeEntry, TreeReply
from fog_common.wire.api.requests import ReadTree
from fog_common.wire.api.states import ENDED_STATES, UNKNOWN
from fog_coordinator.api.job_status import require_job, task_info
from fog_coordinator.api.plans import checked_job
from fog_coordinator.api.usage import usage_by_node
from fog_coordinator.core import Core
from fog_coordinator.jobs.admission import dry_run
from fog_coordinator.placement import node_selection, tree
from fog_coordinator.placement.auto_tree import explain_tree
from fog_coordinator.state.jobs.assignments import Assignment
from fog_coordinator.state.jobs.job import Job
from fog_learning.core.method import Method
from fog_learning.job.sections import JobFile, Nodes, Topology


def read_tree(core: Core, now: float, request: ReadTree) -> TreeReply:
    if request.job and request.spec is not None:
        raise ConfigError("spec: either a job or a job file, not both")
    if request.spec is not None:
        file, method = checked_job(core, request.spec)
        job = _dry_run(core, file, method)
        return TreeReply(
            now=now,
            job=file.name,
            nodes=tuple(assignment_tree(core, job.assignments)),
            explanation=explain_tree(job, file, core.node_table),
        )
    if not request.job:
        return TreeReply(now=now, job="", nodes=tuple(fleet_tree(core)))
    job = require_job(core, request.job)
    is_placed = job.assignments and job.state not in ENDED_STATES
    explanation = explain_tree(job, core.job_table[job.id].file, core.node_table) if is_placed else ()
    return TreeReply(
        now=now, job=job.id, nodes=tuple(job_tree(core, job)), usage=usage_by_node(core, job), explanation=explanation
    )


def job_tree(core: Core, job: Job) -> list[TreeEntry]:
    """Return one entry per task, parents first. A job that is not placed yet is shown as it would be placed now."""
    if job.assignments:
        # Only the note is taken from each task's status, so the last argument, a round to show, does not matter.
        notes = {assignment.task: task_info(core, job, assignment, 0).note for assignment in job.assignments}
        return [replace(entry, note=notes[entry.id]) for entry in assignment_tree(core, job.assignments)]
    entry = core.job_table[job.id]  # has the parsed job file and its learning method
    if job.state in ENDED_STATES:
        return []
    return assignment_tree(core, _dry_run(core, entry.file, entry.method, job.roster).assignments)


def _dry_run(core: Core, file: JobFile, method: Method, slots: Sequence[str] = ()) -> Job:
    """Return the job as it would be placed now on an otherwise idle fleet, or raise Refused with the reason.

    `slots` names the nodes that the job has already.
    """
    with core.node_table.planning_turn("plan"):
        job = dry_run(file, method, core.node_table, slots)
    if not job.assignments:
        raise Refused(f"it could not run now: {job.reason}")
    return job


def fleet_tree(core: Core) -> list[TreeEntry]:
    """Return all known nodes, in the tree that a job with the default node selection would get.

    Nodes that would have no part in that job are listed under the root.
    """
    nodes_by_name = {node.node: node for node in core.node_table}
    # `Nodes()` and `Topology()` are those sections of a job file, with their defaults.
    data_nodes = [node.node for node in node_selection.matching_nodes(Nodes(), core.node_table)]
    lowest_rank = min((tree.tier_rank(nodes_by_name[name].profile.tier) for name in data_nodes), default=0)
    data_nodes = [name for name in data_nodes if tree.tier_rank(nodes_by_name[name].profile.tier) == lowest_rank]
    root = node_selection.best_node(nodes_by_name.values(), data_nodes)
    if root is None:
        return []
    plan = tree.plan_tree(Topology(), data_nodes, nodes_by_name, nodes_by_name.keys(), root.node)
    # `head.parent` and the items of `plan.parents`, one for each data node, are indices into `plan.heads`, or ROOT.
    entries = [_tree_entry(core, "root", None, "root", root.node)]
    head_names = [f"cluster-{number}" for number in range(1, len(plan.heads) + 1)]
    parent_names = {tree.ROOT: "root", **dict(enumerate(head_names))}
    for name, head in zip(head_names, plan.heads, strict=True):
        entries.append(_tree_entry(core, name, parent_names[head.parent], "aggregator", head.node))
    for name, head_index in zip(data_nodes, plan.parents, strict=True):
        entries.append(_tree_entry(core, name, parent_names[head_index], "data", name))
    listed_nodes = {entry.node for entry in entries}
    entries += [_tree_entry(core, name, "root", "", name) for name in sorted(nodes_by_name.keys() - listed_nodes)]
    return _depth_first_order(entries)


def assignment_tree(core: Core, assignments: list[Assignment]) -> list[TreeEntry]:
    tasks = {task.task for task in assignments}
    entries = [
        replace(
            _tree_entry(core, task.task, task.parent if task.parent in tasks else None, task.role, task.node),
            site=task.site,
            tier=task.tier,
            slot=task.slot,
            live=task.incarnation > 0,
        )
        for task in assignments
    ]
    return _depth_first_order(entries)


def _tree_entry(core: Core, id: str, parent: str | None, role: str, node: str) -> TreeEntry:
    entry = core.node_table.get(node)
    site, tier = (entry.profile.site, entry.profile.tier) if entry else ("", "")
    return TreeEntry(
        id=id, parent=parent, role=role, node=node, site=site, tier=tier, state=entry.state if entry else UNKNOWN
    )


def _depth_first_order(entries: list[TreeEntry]) -> list[TreeEntry]:
    """Order the entries depth first. Siblings are sorted by site, with cluster heads first, then by slot and name."""
    children_by_parent = grouped((entry.parent, entry) for entry in entries)
    for children in children_by_parent.values():
        children.sort(key=lambda entry: (entry.site, entry.id not in children_by_parent, entry.slot, entry.id))
    ordered: list[TreeEntry] = []
    stack = children_by_parent.get(None, [])[::-1]
    while stack:
        entry = stack.pop()
        ordered.append(entry)
        stack += children_by_parent.get(entry.id, [])[::-1]
    return ordered
