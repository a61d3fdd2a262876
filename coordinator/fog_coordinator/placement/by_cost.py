"""Chooses the nodes of a job's free tasks and, in split learning, the cut at which its model is divided.

The choice, called a plan, follows the planner's cost model if the costs are known, and otherwise the nodes' rank
(`node_sort_key`) and memory. It is made at three points:

- `choose_placement` decides before the job starts.
- `replan_before_start` decides again once the workers have measured their nodes and the model's blocks (groups of
  layers). Nothing has been trained yet, so the cut may change too.
- `moves_while_running` decides while the job runs. Only tasks can move then, by an orderly handover.

This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial

from msgspec import Struct
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_coordinator.placement.eligible import TaskNeeds, constraints_of, describe_constraints, eligible_nodes
from fog_coordinator.placement.node_selection import node_sort_key
from fog_coordinator.planning import planner
from fog_coordinator.planning.auto_cut import CutPermissions, best_cuts, chooses_cuts
from fog_coordinator.planning.free_tasks import MAX_EXACT_ASSIGNMENTS, FreeTask, free_tasks, with_settings, worker_bytes
from fog_coordinator.planning.greedy import find_feasible_assignment
from fog_coordinator.planning.planner import PlacementPlan
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.nodes.node_table import NodeTable
from fog_learning.core.costs.demands import WORKER_BYTES
from fog_learning.core.method import Method
from fog_learning.core.registry import method_of
from fog_learning.data.known import known_shape
from fog_learning.job.node_profile import NodeProfile
from fog_learning.job.sections import JobFile, PlacementSection


def place_by_rank(
    tasks: Sequence[FreeTask],
    candidates_by_task: Mapping[str, Sequence[Node]],
    data_nodes: Sequence[str],
    needs: Mapping[str, int],
    data_worker_bytes: int,
    spreads: bool = False,
) -> tuple[dict[str, Node], str | None]:
    """Put each free task on its best-ranked candidate, spreading several tasks over the nodes of a tier.

    Args:
        needs: The memory of a worker, in bytes, by role. If it is empty, memory is ignored.
        data_worker_bytes: The memory of a worker with the data tasks of one data node, or 0 if unknown.
        spreads: Whether to spread the tasks over all tiers.

    Returns:
        (the node of each task, None), or ({}, the reason why there is no placement).
    """
    chosen: dict[str, Node] = {}
    memory = _MemoryCheck(tasks, needs, dict.fromkeys(data_nodes, data_worker_bytes))
    for task in tasks:
        candidates = candidates_by_task[task.task]
        if not candidates:
            return {}, f"no node could run {task.task}"
        fitting_nodes = [node for node in candidates if memory.fits({**chosen, task.task: node}, node)]
        if not fitting_nodes:
            if joint_placement := _place_jointly(tasks, candidates_by_task, memory):
                return joint_placement, None
            return {}, memory.describe_shortage(task, chosen, candidates)
        chosen[task.task] = min(
            [node for node in fitting_nodes if spreads and node not in chosen.values()] or fitting_nodes,
            key=lambda node: node_sort_key(
                node, memory.data_task_bytes, task_count=sum(other.node == node.node for other in chosen.values())
            ),
        )
    return chosen, None


class _MemoryCheck:
    """Compares the free memory of nodes with what the tasks of one job need."""

    def __init__(self, tasks: Sequence[FreeTask], needs: Mapping[str, int], data_task_bytes: Mapping[str, int]) -> None:
        """`needs` gives bytes by role, and `data_task_bytes` the bytes of the data tasks on each node."""
        self.needs = {task.task: needs.get(task.role.name, 0) for task in tasks}
        self.data_task_bytes = data_task_bytes

    def needed_bytes(self, chosen: Mapping[str, Node], node: Node) -> int:
        needs = [self.needs[task] for task, task_node in chosen.items() if task_node.node == node.node]
        if node.node in self.data_task_bytes:
            needs.append(self.data_task_bytes[node.node])
        return worker_bytes(needs)  # less than their sum, because the tasks share one process

    def fits(self, chosen: Mapping[str, Node], node: Node) -> bool:
        free_bytes = node.free_bytes
        return free_bytes is None or self.needed_bytes(chosen, node) <= free_bytes

    def all_fit(self, chosen: Mapping[str, Node]) -> bool:
        return all(self.fits(chosen, node) for node in {node.node: node for node in chosen.values()}.values())

    def describe_shortage(self, task: FreeTask, chosen: Mapping[str, Node], nodes: Sequence[Node]) -> str:
        """Explain why the task fits on no node beside the chosen tasks, quoting the node with the most free memory."""
        largest = max(nodes, key=lambda node: (node.free_bytes or 0, node.node))
        needed_bytes = self.needed_bytes({**chosen, task.task: largest}, largest)
        return (
            f"{task.task} needs {needed_bytes / 1e6:.0f} MB, "
            f"largest free is {(largest.free_bytes or 0) / 1e6:.0f} MB on {largest.node}"
        )


def _place_jointly(
    tasks: Sequence[FreeTask], candidates_by_task: Mapping[str, Sequence[Node]], memory: _MemoryCheck
) -> dict[str, Node] | None:
    """Search for a placement in which all tasks fit, preferring better-ranked nodes. Return None if none is found."""
    names = sorted((task.task for task in tasks), key=lambda name: -memory.needs[name])
    ranked_candidates = {
        name: sorted(candidates_by_task[name], key=lambda node: node_sort_key(node, memory.data_task_bytes))
        for name in names
    }
    # The search needs at most two steps for each complete assignment.
    return find_feasible_assignment(names, ranked_candidates, memory.all_fit, 2 * MAX_EXACT_ASSIGNMENTS)


CandidatesByTask = Mapping[str, Sequence[Node]]
"""Maps a task id to the nodes that may take the task now."""
Search = Callable[[object, Callable[[], planner.PlanningResult]], planner.PlanningResult]
"""`NodeTable.search` for one job. A function that takes it changes nothing before it may raise StillPlanning."""


class PlacementChoice(Struct, frozen=True):
    """The outcome of `choose_placement`: the node of every free task, or no nodes and the `reason`."""

    nodes: dict[str, Node] = {}
    plan: PlacementPlan | None = None
    """The chosen plan, or None if the costs of this method or model are not known."""
    runner_up: PlacementPlan | None = None
    reason: str | None = None


def eligible_for_any_cut(
    node_table: NodeTable, file: JobFile, job: Job, busy_nodes: Mapping[str, str]
) -> dict[str, list[Node]]:
    """Return the nodes that may take each free role that `cut: auto` can choose, whatever it has chosen so far."""
    method, job = method_of(file), replace(job)
    job.apply_job_file(file, method)
    return {
        role: eligible_nodes(node_table, TaskNeeds(role, "free", 0, constraints_of(file, role)), job, busy_nodes)
        for role in method.role_names("free")
    }


def choose_placement(
    file: JobFile,
    method: Method,
    tasks: Sequence[FreeTask],
    roster: Sequence[str],
    nodes_by_name: Mapping[str, Node],
    candidates_by_task: CandidatesByTask,
    needs: Mapping[str, int],
    fallback_node: Node | None = None,
    block_reports: planner.BlockReports = (),
    search: Search = lambda _, find: find(),
) -> PlacementChoice:
    """Choose the nodes of the free `tasks` before the job starts.

    `roster` lists the node of each data slot, and `needs` the memory of a worker by role, in bytes. `fallback_node`
    takes any task that has no candidate, unless the job has a `placement` section.
    """
    if not tasks:
        return PlacementChoice()
    if file.placement is not None:
        if unplaceable := next((task for task in tasks if not candidates_by_task[task.task]), None):
            is_evaluator = unplaceable.role.rates
            constraints = file.placement.constraints_for(unplaceable.role.name, is_evaluator)
            return PlacementChoice(reason=f"no node is free that is {describe_constraints(constraints)} (placement)")
    elif fallback_node is not None:
        fallbacks = {task.task: [fallback_node] for task in tasks if not candidates_by_task[task.task]}
        candidates_by_task = {**candidates_by_task, **fallbacks}
    # The roles that are bound to a slot are those of the data tasks.
    data_worker_bytes = worker_bytes(needs.get(role, 0) for role in method.role_names("slot"))
    ranked_nodes, shortage = place_by_rank(tasks, candidates_by_task, roster, needs, data_worker_bytes, method.is_chain)
    if not planner.can_plan(file, block_reports):
        return PlacementChoice(ranked_nodes, reason=shortage)
    if shortage:  # the planner checks memory itself, and reports the option that needs least
        ranked_nodes, shortage = place_by_rank(tasks, candidates_by_task, roster, {}, 0)
    if shortage:
        return PlacementChoice(reason=shortage)
    if not _chooses_nodes(file):  # keep the best-ranked nodes, and only compute their cost
        candidates_by_task = {task: [node] for task, node in ranked_nodes.items()}
    data_profiles = node_profiles(roster, nodes_by_name)
    # With `models`, data nodes may train other models than the default one, which is all that the planner can size.
    if file.models:
        data_profiles = _without_memory_limits(data_profiles)
    candidates = _candidate_profiles(candidates_by_task)
    permissions = _permissions(file, candidates_by_task, map(nodes_by_name.get, roster), ranked_nodes.get(method.root))
    result = _best_plans(search, file, data_profiles, candidates, block_reports, permissions)
    if not result.plans:
        # The planner words a shortage of memory as "... needs N MB".
        lacks_memory = result.reason is not None and " needs " in result.reason
        # `is_automatic` says that the job file asks the planner to choose the nodes or the cut.
        if planner.is_automatic(file) or lacks_memory:
            return PlacementChoice(reason=result.reason)
        return PlacementChoice(ranked_nodes)
    best = result.plans[0]
    return PlacementChoice(
        {task: nodes_by_name[node] for task, node in best.node_by_task.items()},
        best,
        result.plans[1] if len(result.plans) > 1 else None,
    )


def _chooses_nodes(file: JobFile) -> bool:
    """Whether the nodes are chosen by their cost, not by their rank."""
    method = method_of(file)
    return file.placement is not None or chooses_cuts(file) or (method.is_chain and len(free_tasks(file, method)) > 1)


def _permissions(
    file: JobFile, candidates_by_task: CandidatesByTask, data_nodes: Iterable[Node | None], usual_root: Node | None
) -> CutPermissions:
    name = file.data.name
    # If no node has announced the data set, it is built in, or the workers look for it.
    trainers = {node.node for node in data_nodes if node and name in node.profile.datasets}
    is_scarce = file.evaluation.at_root and bool(trainers)
    # All copies of a well-known data set have the same test set.
    roots = candidates_by_task.get(method_of(file).root, ()) if is_scarce and known_shape(name) is None else ()
    nodes = (node for nodes in candidates_by_task.values() for node in nodes)
    return CutPermissions(
        _candidate_names(candidates_by_task),
        usual_root.node if usual_root is not None and file.placement is None else "",
        frozenset(node.node for node in nodes if is_scarce and name not in node.profile.datasets),
        frozenset(node.node for node in roots if name in node.profile.datasets) - trainers,
    )


def _best_plans(
    search: Search,
    file: JobFile,
    roster: Sequence[NodeProfile],
    candidates: Sequence[NodeProfile],
    blocks: planner.BlockReports,
    permissions: CutPermissions,
) -> planner.PlanningResult:
    # The question lacks the measurements, which change with every heartbeat, but has all that permits a node.
    question = (file, [profile.node for profile in roster], permissions, blocks)
    if chooses_cuts(file):
        return search(question, partial(best_cuts, file, roster, candidates, blocks, permissions))
    allowed = permissions.nodes_by_task
    return search(question, partial(planner.best_plans, file, method_of(file), roster, candidates, 2, blocks, allowed))


def node_profiles(roster: Sequence[str], nodes_by_name: Mapping[str, Node]) -> list[NodeProfile]:
    """Return the planner's profile of each named node, from the `facts` that it has reported or else defaults."""
    return [NodeProfile(name, nodes_by_name[name].facts if name in nodes_by_name else None) for name in roster]


def _candidate_profiles(candidates_by_task: CandidatesByTask) -> list[NodeProfile]:
    nodes = {node.node: node for nodes in candidates_by_task.values() for node in nodes}
    return [NodeProfile(name, node.facts) for name, node in nodes.items()]


def _candidate_names(candidates_by_task: CandidatesByTask) -> dict[str, frozenset[str]]:
    return {task: frozenset(node.node for node in nodes) for task, nodes in candidates_by_task.items()}


def _profile_without_worker(node: Node, job: Job) -> NodeProfile:
    """Return the node's profile with the memory that would be free if the job's worker ended."""
    if (worker := node.workers.get(job.id)) is None or node.free_bytes is None:
        return NodeProfile(node.node, node.facts)
    free_bytes = node.free_bytes + max(WORKER_BYTES, worker.gauges.get("rss_bytes", 0.0))
    if node.profile.memory_bytes:
        free_bytes = min(free_bytes, max(1, node.profile.memory_bytes - node.serving_bytes))
    return NodeProfile(node.node, replace(node.facts, memory_free_bytes=int(free_bytes)))


def _without_memory_limits(profiles: Iterable[NodeProfile]) -> list[NodeProfile]:
    return [profile.without_memory_limit() for profile in profiles]


def current_plan(file: JobFile, method: Method, job: Job, nodes_by_name: Mapping[str, Node]) -> PlacementPlan | None:
    """Return the job's current placement as a plan, costed with the latest measurements, or None if it has none."""
    if job.plan is None and not job.blocks:  # `blocks` has the workers' measurements of a custom model
        return None
    free = job.free_assignments
    current_nodes = {each.task: [nodes_by_name[each.node]] for each in free if each.node in nodes_by_name}
    if not current_nodes or len(current_nodes) < len(free):
        return None
    pinned_file = with_settings(file, job.planned_settings)
    if planner.is_cut_automatic(pinned_file):  # the cut is still to be chosen
        return None
    data_profiles = _without_memory_limits(node_profiles(job.roster, nodes_by_name))
    candidates = _without_memory_limits(_candidate_profiles(current_nodes))
    result = planner.best_plans(
        pinned_file,
        method,
        data_profiles,
        candidates,
        keep=1,
        block_reports=job.blocks,
        allowed_nodes=_candidate_names(current_nodes),
    )
    return next((replace(plan, settings=plan.settings | job.planned_settings) for plan in result.plans), None)


def replan_before_start(
    file: JobFile, method: Method, job: Job, node_table: NodeTable, candidates_by_task: CandidatesByTask
) -> tuple[PlacementPlan | None, PlacementPlan | None]:
    """Return the current plan with updated costs, and one that should replace it or None.

    `candidates_by_task` must include the nodes that the tasks are on now. Raise ConfigError if no cut is chosen yet,
    and none fits.
    """
    current = current_plan(file, method, job, node_table.by_name)
    if not _chooses_nodes(file):
        if not planner.is_automatic(file):
            return current, None
        candidates_by_task = {each.task: node_table.known([each.node]) for each in job.free_assignments}
    result = _plans_for_placed_job(file, job, node_table, candidates_by_task)
    best = next(iter(result.plans), None)
    if current is None:
        if best is None and chooses_cuts(file):
            raise ConfigError(f"method.cut: {result.reason}")
        return None, best if chooses_cuts(file) else None
    if best is None or (best.settings, best.node_by_task) == (current.settings, current.node_by_task):
        return current, None
    measured_job = replace(job, memory_needs=current.memory)
    lacks_memory = any(0 < node.profile.memory_bytes < measured_job.memory_on(node.node) for node in node_table)
    has_needless_codec = bool(current.settings.keys() - best.settings.keys())
    margin, _ = (file.placement or PlacementSection()).hysteresis()
    is_clearly_better = best.objective_value < current.objective_value * (1.0 - margin)
    return current, best if is_clearly_better or lacks_memory or has_needless_codec else None


def moves_while_running(
    now: float, file: JobFile, method: Method, job: Job, node_table: NodeTable, candidates_by_task: CandidatesByTask
) -> dict[str, str]:
    """Return the tasks that should move now, each with its new node.

    A better plan must stay cheaper by the fraction `margin` for `hold_s` seconds, which `job.hysteresis` tracks.
    """
    if file.placement is None or job.plan is None:
        return {}
    pinned_file = with_settings(file, job.planned_settings)
    current = current_plan(pinned_file, method, job, node_table.by_name)
    best = next(iter(_plans_for_placed_job(pinned_file, job, node_table, candidates_by_task).plans), None)
    if current is None or best is None:
        return {}
    moves = {task: node for task, node in best.node_by_task.items() if current.node_by_task.get(task) != node}
    plan_name = ", ".join(f"{task} on {node}" for task, node in sorted(best.node_by_task.items()))
    margin, hold_s = file.placement.hysteresis()
    ready = job.hysteresis.should_switch(
        now, current.objective_value, best.objective_value, plan_name, margin=margin, hold_s=hold_s
    )
    return moves if ready else {}


def _plans_for_placed_job(
    file: JobFile, job: Job, node_table: NodeTable, candidates_by_task: CandidatesByTask
) -> planner.PlanningResult:
    profiles = {node.node: _profile_without_worker(node, job) for node in node_table}
    roster = [profiles.get(name) or NodeProfile(name) for name in job.roster]
    if not chooses_cuts(file):  # the data tasks stay as they are, and have their memory already
        roster = _without_memory_limits(roster)
    candidates = [profiles[profile.node] for profile in _candidate_profiles(candidates_by_task)]
    permissions = _permissions(file, candidates_by_task, node_table.known(job.roster), node_table.get(job.root_node))

    def search(question: object, find: Callable[[], planner.PlanningResult]) -> planner.PlanningResult:
        """An answer from before these workers measured their nodes must not serve again."""
        return node_table.search(job.id, (job.state, job.planned_settings, question), find)

    return _best_plans(search, file, roster, candidates, job.blocks, permissions)
