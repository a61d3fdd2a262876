"""The coordinator's admission of jobs: choose the nodes with data, queue the job while they are busy, place its tasks.

A role of the job's `method` is *bound* to a "slot" or to the aggregation "tree" (cluster heads, which aggregate their
children's updates), or is "free" to run on any node.

A job is WAITING while suitable nodes are missing, QUEUED while they are busy or lack memory, and PREPARING once it is
placed. Throughout, `file` is the parsed job file, and `busy_nodes` maps each occupied node to the job that occupies it.
This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Final

from msgspec import UNSET
from msgspec.structs import replace

from fog_common.errors import StillPlanning
from fog_common.grouping import grouped
from fog_common.wire.api.states import PREPARING, QUEUED, WAITING
from fog_common.wire.text import format_list
from fog_coordinator.jobs.pacing import set_pace
from fog_coordinator.placement import by_cost, node_selection, tree
from fog_coordinator.placement.auto_tree import assign_first_tree
from fog_coordinator.placement.eligible import (
    Refusal,
    RefusalKind,
    TaskNeeds,
    capability_refusal,
    certificate_refusal,
    constraints_of,
    eligible_nodes,
    max_tasks_that_fit,
    memory_needs_by_role,
    memory_refusal,
    memory_shortage,
    occupied_nodes,
    permission_refusal,
    refusals,
    slot_task_needs,
)
from fog_coordinator.placement.model_groups import group_for_slot, grouping_problem
from fog_coordinator.planning import planner
from fog_coordinator.planning.free_tasks import FreeTask, free_tasks, with_settings, worker_bytes
from fog_coordinator.serving.members import assign_first_nodes
from fog_coordinator.state.jobs.assignments import Assignment
from fog_coordinator.state.jobs.job import Job, new_job
from fog_coordinator.state.jobs.job_table import JobTable
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.nodes.node_table import NodeTable
from fog_coordinator.state.problem_texts import group_by_value, merge_problems
from fog_coordinator.state.serving.served import ServingJobState
from fog_coordinator.state.timeouts import Rules
from fog_learning.core.method import Method
from fog_learning.core.registry import method_of
from fog_learning.features.contributions import too_many_nodes_reason
from fog_learning.job.sections import JobFile, job_spec
from fog_learning.validation.job_reader import job_from

MAX_NAMED_NODES: Final = 20


def parse_job_spec(spec: Mapping[str, Any]) -> tuple[JobFile, Method]:
    """Return the job file and its method. Raises `ConfigError` if this program cannot run the job."""
    job = job_from(spec)
    return job, method_of(job)


def admit_waiting_jobs(
    now: float, job_table: JobTable, node_table: NodeTable, rules: Rules
) -> Iterator[tuple[Job, str]]:
    """Start the training jobs that can start, in order of submission.

    A job that must wait keeps its claim on the nodes that it needs, so that later jobs cannot starve it.

    Yields:
        Each job whose state or reason for waiting has changed, with a line for its log.
    """
    waiting = [entry for entry in job_table if entry.job.state in {WAITING, QUEUED} and not entry.job.serves]
    busy_nodes = dict(occupied_nodes(job_table.jobs, rules)) if waiting else {}
    for entry in sorted(waiting, key=lambda entry: entry.job.order):
        job, file, method = entry.job, entry.file, entry.method
        old_state, old_reason = job.state, job.reason
        if job.assignments:  # a resumed job returns to the nodes that have its checkpoints
            blocked = [
                node
                for assignment in job.assignments
                for node in (assignment.node, assignment.checkpoint_source)
                if node in busy_nodes
            ]
            job.state = QUEUED if blocked else PREPARING
            job.reason = _describe_busy(blocked, busy_nodes) if blocked else ""
            # An adopted job was recovered from its nodes after the coordinator lost its journal.
            if job.adopted and (names := unadmitted_nodes(node_table, (each.node for each in job.assignments))):
                job.state = WAITING
                job.reason = f"{format_list(names)} must be admitted again (`fogctl node admit`), or revoked"
        else:
            try:
                with node_table.planning_turn(job.id):
                    if job.roster or choose_slots(job, file, method, node_table, busy_nodes):
                        job.state, job.reason = place_tasks(job, file, method, node_table, busy_nodes)
            except StillPlanning as planning:  # a queued job keeps its reason while it is planned anew
                job.reason = job.reason or str(planning)
            if job.state == PREPARING and set_pace(job, file, node_table) is not file:
                entry.replace_spec(job.spec)
        for node in [*job.roster, *(assignment.node for assignment in job.assignments)]:
            busy_nodes.setdefault(node, job.id)
        if (job.state, job.reason) != (old_state, old_reason):
            if job.state != old_state:
                job.since = now
            if job.state == PREPARING:
                yield job, describe_placement(job)
            else:
                yield job, f"{job.state.replace('_', ' ')}: {job.reason}"


def unadmitted_nodes(node_table: NodeTable, names: Iterable[str]) -> list[str]:
    """Return those of the nodes that are online but that no operator has admitted, as after losing the journal."""
    nodes = node_table.known(set(names))
    return sorted(node.node for node in nodes if node.online and node_table.records.is_unadmitted(node.node))


def choose_slots(job: Job, file: JobFile, method: Method, node_table: NodeTable, busy_nodes: Mapping[str, str]) -> bool:
    """Fill the job's roster from the eligible nodes and the nodes that the job file names.

    Returns:
        Whether the job has its slots. If not, `job.reason` says what is missing.
    """
    job.apply_job_file(file, method)
    if not method.role_names("slot"):
        job.reason = ""
        return True
    matching = node_selection.matching_nodes(file.nodes, node_table)
    lacking = node_selection.nodes_lacking_data(file, method, matching)
    matching = [node for node in matching if node.node not in lacking]
    task_needs = slot_task_needs(file, method)
    # The empty mapping means that no node is treated as busy here.
    refusals_by_node = {node.node: refusals(node, task_needs, job, {}) for node in matching}
    job.roster, problem = node_selection.choose_roster(
        file.nodes,
        [node for node in matching if file.nodes.select.names or not refusals_by_node[node.node]],
        busy_nodes,
    )
    job.reason = problem or ""
    if not job.roster:
        out_of_memory = _refused_only_for("memory", refusals_by_node)
        # A refusal of the kind "record" means that the node is excluded, or lacks a certificate or a permission.
        exclusions = merge_problems(
            (name, reason.text)
            for name, reasons in refusals_by_node.items()
            for reason in reasons
            if reason.kind in ("record", "torch")
        )
        if lacking:
            exclusions.append(f"no data set {file.data.name} on {format_list(sorted(lacking), 4)}")
        job.reason = memory_shortage(task_needs, job, node_table, out_of_memory) or "; ".join([job.reason, *exclusions])
    return bool(job.roster)


def _refused_only_for(kind: RefusalKind, refusals_by_node: Mapping[str, Sequence[Refusal]]) -> list[str]:
    return [name for name, reasons in refusals_by_node.items() if {reason.kind for reason in reasons} == {kind}]


def dry_run(
    file: JobFile,
    method: Method,
    node_table: NodeTable,
    slots: Sequence[str] = (),
    serving: ServingJobState | None = None,
    blocks: planner.BlockReports = (),
) -> Job:
    """Return the job as it would be placed now if there were no other jobs.

    If it cannot be placed, it has no assignments and its `reason` says what is missing. `slots` lists the nodes of a
    roster that is already chosen, and `serving` is the state of a serving job. `blocks` are those of a custom module.
    """
    job = new_job(file, method, job_spec(file), id="plan", user="", token="", submitted_at=0.0)
    job.blocks = tuple(blocks)
    job.roster = list(slots)
    job.serving = serving
    job.sealed = node_table.seals_jobs  # whether its messages would be encrypted end to end
    if method.serves:
        job.apply_job_file(file, method)
        job.reason = assign_first_nodes(job, file, method, node_table, ()) or ""
    elif job.roster or choose_slots(job, file, method, node_table, {}):
        _, job.reason = place_tasks(job, file, method, node_table, {})
        if not job.reason:
            set_pace(job, file, node_table)
    return job


def describe_placement(job: Job) -> str:
    """Return a line for the log, such as 'preparing: server on cloud-1; data on pi-1, pi-2'."""
    slotless_tasks = [
        f"{assignment.task} on {assignment.node}" for assignment in job.assignments if assignment.slot < 0
    ]
    slot_label = next((assignment.role for assignment in job.assignments if assignment.dataless_slot), "data")
    # If the planner has chosen settings, such as where to split the model, its title begins with them.
    planned_settings = [job.plan.title.split(",")[0]] if job.plan is not None and job.planned_settings else []
    slot_nodes = [f"{slot_label} on {format_list(job.roster, MAX_NAMED_NODES)}"] if job.roster else []
    groups = {assignment.node: assignment.model for assignment in job.assignments if assignment.model}
    models = [f"model {groups[nodes[0]]} on {format_list(nodes, MAX_NAMED_NODES)}" for nodes in group_by_value(groups)]
    return "preparing: " + "; ".join([*planned_settings, *slotless_tasks, *slot_nodes, *models])


def place_tasks(
    job: Job, file: JobFile, method: Method, node_table: NodeTable, busy_nodes: Mapping[str, str]
) -> tuple[str, str]:
    """Assign all of the job's tasks to nodes, provided that those nodes are free.

    Returns:
        The job's new state and why it must wait, which is '' if it was placed.
    """
    nodes_by_name = node_table.by_name
    job.apply_job_file(file, method)
    if problem := exclusion_reasons(job, node_table):
        return WAITING, problem
    if problem := grouping_problem(file, job.roster, nodes_by_name):
        job.roster = []  # nodes that join may fill the group
        return WAITING, problem
    # A job that measures each node's contribution to the model can do so only for a limited number of nodes.
    if file.contributions and (reason := too_many_nodes_reason(file, len(job.roster))):
        return WAITING, f"contributions: {reason}"
    tasks = free_tasks(file, method)
    memory_needs = memory_needs_by_role(file, method)
    named_root = tree.named_root(file.specified_topology, nodes_by_name)
    head_roles = [role for role in method.roles if role.bound == "tree"]
    if named_root:  # it may be busy, and its memory is checked later
        root_needs = TaskNeeds(method.root, "free", constraints=constraints_of(file, method.root))
        if problem := _describe_refusals({named_root: refusals(nodes_by_name[named_root], root_needs, job, {})}):
            return WAITING, f"topology.parents: {problem}"
    candidates, awaited_nodes = _candidates_by_task(job, file, method, tasks, node_table, busy_nodes, named_root)
    blocked = [*(node for node in job.roster if node in busy_nodes), *awaited_nodes]
    if blocked:
        return QUEUED, _describe_busy(blocked, busy_nodes)
    # A free task without any candidate runs on the root's node or a data node, if one has the permission and the
    # software for it.
    fallback_nodes = (
        node
        for node in node_table.known((named_root, *job.roster))
        if not any(_free_task_refusal(node, task.role.name, job) for task in tasks)
    )
    fallback_node = next(fallback_nodes, None)
    if fallback_node is None and not all(candidates.values()):
        role = next(task.role.name for task in tasks if not candidates[task.task])
        refusal_lines = merge_problems(
            (node.node, refusal.text) for node in node_table if (refusal := _free_task_refusal(node, role, job))
        )
        return WAITING, "; ".join([f"no node is online that could run {role}", *refusal_lines])
    if planner.is_cut_automatic(file):
        candidates = by_cost.eligible_for_any_cut(node_table, file, job, busy_nodes) | candidates
    search = partial(node_table.search, job.id)
    choice = by_cost.choose_placement(
        file, method, tasks, job.roster, nodes_by_name, candidates, memory_needs, fallback_node, job.blocks, search
    )
    if choice.reason:
        return QUEUED, choice.reason
    # In a job with several models, each slot belongs to the group that trains one of them.
    groups = {name: group_for_slot(file, slot, name, nodes_by_name.get(name)) for slot, name in enumerate(job.roster)}
    for group in dict.fromkeys(groups.values()):
        slot_needs = slot_task_needs(file, method, group)
        out_of_memory = [
            node.node
            for node in node_table.known(job.roster)
            if groups[node.node] == group and memory_refusal(node, slot_needs, job)
        ]
        if shortage := memory_shortage(slot_needs, job, node_table, out_of_memory):
            return QUEUED, shortage
    job.planned_settings = dict(choice.plan.settings) if choice.plan and planner.is_cut_automatic(file) else {}
    if job.planned_settings:
        planned_file = with_settings(file, job.planned_settings)
        job.apply_job_file(planned_file, method := method_of(planned_file))
        tasks = free_tasks(planned_file, method)
    assignments = node_selection.build_assignments(method, tasks, job.roster, nodes_by_name, choice.nodes)
    for assignment in assignments:
        assignment.model = UNSET if assignment.movable else groups[assignment.node] or UNSET  # groups go by the data
    if head_roles and file.topology != "auto":
        root = next((assignment for assignment in assignments if assignment.role == method.root), None)
        needed_bytes = worker_bytes(memory_needs.get(role.name, 0) for role in head_roles)
        head_needs = TaskNeeds(head_roles[0].name, "tree", needed_bytes, constraints_of(file, head_roles[0].name))
        other_task_bytes = grouped((each.node, memory_needs.get(each.memory_key, 0)) for each in assignments)
        tree_plan = _plan_tree(
            job, file, node_table, busy_nodes, head_needs, root.node if root else "", other_task_bytes
        )
        if isinstance(tree_plan, tuple):
            return tree_plan
        assignments = tree.add_tree_assignments(
            assignments, head_roles, tree_plan, root.task if root is not None else method.root
        )
    # The plan is the option that the cost-based planner has chosen, if it was used, and the runner-up is the next best.
    job.plan = choice.plan
    job.runner_up = choice.runner_up
    job.memory_needs = {**memory_needs, **(choice.plan.memory if choice.plan is not None else {})}
    mark_inheritable_tasks(assignments, file, method)
    job.assignments = assignments
    if file.topology == "auto":
        assign_first_tree(job, file, node_table, busy_nodes)
    return PREPARING, ""


def exclusion_reasons(job: Job, node_table: NodeTable) -> str | None:
    """Return why nodes of the roster may not take part, or None if all may. Nodes not seen yet are checked too."""

    def exclusion_reason(name: str) -> str | None:
        if (node := node_table.get(name)) is None:
            return node_table.records.exclusion_reason(name)
        if node.no_work_reason:
            return node.no_work_reason
        refusal = certificate_refusal(node, job)
        return refusal.text if refusal else None

    problems = merge_problems((name, reason) for name in job.roster if (reason := exclusion_reason(name)))
    return "; ".join(problems) or None


def mark_inheritable_tasks(assignments: Sequence[Assignment], file: JobFile, method: Method) -> None:
    """Mark the slots' tasks that another node may take over, because they need no data or can read it anywhere.

    A role is `heritable` if its method allows such a takeover. A task of that role is then marked as a `dataless_slot`
    if it needs no data, or as `inheritable` if its data can be read anywhere.
    """
    heritable = {role.name for role in method.roles if role.heritable and not file.models}
    for assignment in assignments:
        assignment.dataless_slot = assignment.role in heritable and not method.reads_data
        # A slot with data can move only if the job allows sharing examples, and all nodes have the same data set
        # instead of their own (`local`) files.
        assignment.inheritable = (
            assignment.role in heritable
            and not assignment.dataless_slot
            and bool(file.privacy.share_samples)
            and not file.data.local
        )


def _free_task_refusal(node: Node, role: str, job: Job) -> Refusal | None:
    return permission_refusal(node, role, "free", job) or capability_refusal(node, role, job)


def _candidates_by_task(
    job: Job,
    file: JobFile,
    method: Method,
    tasks: Sequence[FreeTask],
    node_table: NodeTable,
    busy_nodes: Mapping[str, str],
    named_root: str,
) -> tuple[dict[str, list[Node]], list[str]]:
    """Return the nodes that may take each free task now, and the busy nodes that are worth waiting for.

    `named_root` is the node that the job file names for the root, or '' if any node will do.
    """
    candidates: dict[str, list[Node]] = {}
    awaited_nodes: list[str] = []
    for task in tasks:
        # Memory is left to `by_cost`, because it depends on where the model is split.
        task_needs = TaskNeeds(task.role.name, "free", constraints=constraints_of(file, task.role.name))
        fitting_nodes = eligible_nodes(
            (node for node in node_table if task.role.name != method.root or named_root in ("", node.node)),
            task_needs,
            job,
            {},
        )
        if data_node := _combining_data_node(job, file, method, task, node_table, fitting_nodes):
            fitting_nodes = [data_node]
        candidates[task.task] = [node for node in fitting_nodes if node.node not in busy_nodes]
        if file.placement is None:
            best = node_selection.best_node(fitting_nodes, job.roster)
            has_cloud = any(node.profile.tier == "cloud" for node in candidates[task.task])
            if best is not None and best.profile.tier == "cloud" and not has_cloud:
                awaited_nodes.append(best.node)  # a cloud node is worth the wait
    return candidates, awaited_nodes


def _combining_data_node(
    job: Job, file: JobFile, method: Method, task: FreeTask, node_table: NodeTable, candidates: Sequence[Node]
) -> Node | None:
    """Return the job's only data node if it can run this task too, and the usual node has no test set for the job."""
    if (node := node_table.get(node_selection.only_data_node(job) or "")) is None:
        return None
    usual = node_selection.best_node(candidates, job.roster)
    if usual is not None and file.evaluation.at_root and file.data.name in usual.profile.datasets:
        return None
    needs = TaskNeeds(task.role.name, "free", worker_bytes(memory_needs_by_role(file, method).values()))
    return None if _free_task_refusal(node, needs.role, job) or memory_refusal(node, needs, job) else node


def _plan_tree(
    job: Job,
    file: JobFile,
    node_table: NodeTable,
    busy_nodes: Mapping[str, str],
    task: TaskNeeds,
    root: str,
    other_task_bytes: Mapping[str, Sequence[int]],
) -> tree.Tree | tuple[str, str]:
    """Return the aggregation tree, or else the job's new state and why it must wait.

    `task` describes what a cluster head needs. `other_task_bytes` gives, for each node, the memory of each task that
    the job already has there.
    """
    refusals_by_node: dict[str, tuple[Refusal, ...]] = {}
    max_heads_by_node = {}
    for node in node_table:
        other_bytes = other_task_bytes.get(node.node, ())
        needs = replace(task, memory_bytes=task.memory_bytes and worker_bytes([*other_bytes, task.memory_bytes]))
        refusals_by_node[node.node] = refusals(node, needs, job, busy_nodes)
        if (max_heads := max_tasks_that_fit(node, other_bytes, task.memory_bytes)) is not None:
            max_heads_by_node[node.node] = max_heads
    eligible_names = [name for name, reasons in refusals_by_node.items() if not reasons]
    tree_plan = tree.plan_tree(
        file.specified_topology, job.roster, node_table.by_name, eligible_names, root, max_heads_by_node
    )
    heads = [head.node for head in tree_plan.heads]
    if busy := [name for name in heads if name in busy_nodes]:
        return QUEUED, _describe_busy(busy, busy_nodes)
    if file.specified_topology.parents:
        problems = _describe_refusals(
            {
                name: refusals_by_node.get(name) or refusals(node_table.get(name), task, job, busy_nodes)
                for name in heads
            }
        )
        return (WAITING, f"topology.parents: {problems}") if problems else tree_plan
    if not tree_plan.shortage:
        return tree_plan
    # A layer of the tree lacks heads. They come from one tier or, with MEMBER, from the nodes with data.
    tier = tree_plan.shortage.head_tier
    data_nodes = set(job.roster)
    refused = {
        node.node: refusals_by_node[node.node]
        for node in node_table
        if node.node != root and (node.node in data_nodes if tier == tree.MEMBER else node.profile.tier == tier)
    }
    if busy := _refused_only_for("busy", refused):
        return QUEUED, _describe_busy(busy, busy_nodes)
    if not file.nodes.select.names:
        job.roster = []  # nodes that join may make the layer possible
    problems = _describe_refusals(refused)
    return WAITING, f"topology.{tree_plan.shortage.text}" + (f" ({problems})" if problems else "")


def _describe_refusals(refused: Mapping[str, Sequence[Refusal]]) -> str:
    return "; ".join(merge_problems((name, reason.text) for name, reasons in refused.items() for reason in reasons))


def _describe_busy(nodes: Sequence[str], busy_nodes: Mapping[str, str]) -> str:
    return (
        f"{format_list(list(dict.fromkeys(nodes)), MAX_NAMED_NODES)} busy with "
        f"{', '.join(sorted({busy_nodes[node] for node in nodes}))}"
    )
