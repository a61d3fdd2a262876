"""Where a job's free tasks go and where its model is cut, by the planner's costs if they are known and otherwise by rank and memory. Pure.

`choose_placement` decides before the start, `replan_before_start` when the workers have measured their nodes (nothing has been learnt yet, so the cut may
change too), `moves_while_running` while the job runs (only a task can move then, in order, as in a drain).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from msgspec import Struct
from msgspec.structs import replace

from fog_coordinator.placement.eligible import describe_constraints
from fog_coordinator.placement.node_selection import node_sort_key
from fog_coordinator.planning import planner
from fog_coordinator.planning.free_tasks import MAX_EXACT_ASSIGNMENTS, FreeTask, worker_bytes
from fog_coordinator.planning.greedy import find_feasible_assignment
from fog_coordinator.planning.planner import PlacementPlan
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.nodes.node import Node
from fog_learning.core.method import Method
from fog_learning.job.node_profile import NodeProfile
from fog_learning.job.sections import JobFile, PlacementSection


def place_by_rank(
    tasks: Sequence[FreeTask],
    candidates_by_task: Mapping[str, Sequence[Node]],
    data_nodes: Sequence[str],
    needs: Mapping[str, int],
    data_worker_bytes: int,
) -> tuple[dict[str, Node], str | None]:
    """(node of each free task, None), or ({}, what is missing): each on the best node that is open to it, several of a tier side by side.

    needs: role -> bytes of a worker; {} = memory does not count here. data_need: bytes of a worker with the data tasks of one of data_nodes;
    0 = unknown. A task that finds no room beside those placed before it makes all of them move together: exact up to MAX_EXACT_ASSIGNMENTS
    assignments.
    """
    chosen: dict[str, Node] = {}
    memory = _MemoryCheck(tasks, needs, dict.fromkeys(data_nodes, data_worker_bytes))
    for task in tasks:
        candidates = candidates_by_task[task.task]
        if not candidates:
            return {}, f"no node could run {task.task}"
        fitting_nodes = [node for node in candidates if memory.fits({**chosen, task.task: node}, node)]
        if not fitting_nodes:
            return (
                (joint_placement, None)
                if (joint_placement := _place_jointly(tasks, candidates_by_task, memory))
                else ({}, memory.describe_shortage(task, chosen, candidates))
            )
        chosen[task.task] = min(
            fitting_nodes,
            key=lambda node: node_sort_key(
                node, memory.data_task_bytes, task_count=sum(other.node == node.node for other in chosen.values())
            ),
        )
    return chosen, None


class _MemoryCheck:
    """The memory of nodes beside what the tasks of one job need of it."""

    def __init__(self, tasks: Sequence[FreeTask], needs: Mapping[str, int], data_task_bytes: Mapping[str, int]) -> None:
        """owned: node -> bytes of the data task there."""
        self.needs = {task.task: needs.get(task.role.name, 0) for task in tasks}
        self.data_task_bytes = data_task_bytes

    def needed_bytes(self, chosen: Mapping[str, Node], node: Node) -> int:
        needs = [self.needs[task] for task, task_node in chosen.items() if task_node.node == node.node]
        return worker_bytes([*needs, *([self.data_task_bytes[node.node]] if node.node in self.data_task_bytes else [])])

    def fits(self, chosen: Mapping[str, Node], node: Node) -> bool:
        free_bytes = node.free_bytes
        return free_bytes is None or self.needed_bytes(chosen, node) <= free_bytes

    def all_fit(self, chosen: Mapping[str, Node]) -> bool:
        return all(self.fits(chosen, node) for node in {node.node: node for node in chosen.values()}.values())

    def describe_shortage(self, task: FreeTask, chosen: Mapping[str, Node], nodes: Sequence[Node]) -> str:
        """Why no node has room for the task beside those chosen, with the numbers of the largest one."""
        largest = max(nodes, key=lambda node: (node.free_bytes or 0, node.node))
        needed_bytes = self.needed_bytes({**chosen, task.task: largest}, largest)
        return f"{task.task} needs {needed_bytes / 1e6:.0f} MB, largest free is {(largest.free_bytes or 0) / 1e6:.0f} MB on {largest.node}"


def _place_jointly(
    tasks: Sequence[FreeTask], candidates_by_task: Mapping[str, Sequence[Node]], memory: _MemoryCheck
) -> dict[str, Node] | None:
    """Nodes on which all tasks have room, the best first."""
    names = sorted((task.task for task in tasks), key=lambda name: -memory.needs[name])
    ranked_candidates = {
        name: sorted(candidates_by_task[name], key=lambda node: node_sort_key(node, memory.data_task_bytes))
        for name in names
    }
    return find_feasible_assignment(names, ranked_candidates, memory.all_fit, 2 * MAX_EXACT_ASSIGNMENTS)


CandidatesByTask = Mapping[str, Sequence[Node]]
"""Task id -> nodes that may take the task now."""


class PlacementChoice(Struct, frozen=True):
    """nodes: of every free task; {}: `reason` says what is missing."""

    nodes: dict[str, Node] = {}
    plan: PlacementPlan | None = None
    """None: the costs of this method or model are not known."""
    runner_up: PlacementPlan | None = None
    reason: str | None = None


def choose_placement(
    file: JobFile,
    method: Method,
    tasks: Sequence[FreeTask],
    roster: Sequence[str],
    nodes_by_name: Mapping[str, Node],
    candidates_by_task: CandidatesByTask,
    needs: Mapping[str, int],
    fallback_node: Node | None = None,
) -> PlacementChoice:
    """tasks: the free ones. needs: role -> bytes. last_resort: takes a task that no node is open to, unless the job asks for a choice."""
    if not tasks:
        return PlacementChoice()
    if file.placement is not None:
        candidates_by_task = {task.task: candidates_by_task[task.task] for task in tasks}
        if unplaceable := next((task for task in tasks if not candidates_by_task[task.task]), None):
            return PlacementChoice(
                reason=f"no node is free that is {describe_constraints(file.placement.constraints_for(unplaceable.role.name, unplaceable.role.rates))} (placement)"
            )
    elif fallback_node is not None:
        candidates_by_task = {task.task: candidates_by_task[task.task] or [fallback_node] for task in tasks}
    data_worker_bytes = worker_bytes(needs.get(role.name, 0) for role in method.roles if role.bound == "slot")
    ranked_nodes, shortage = place_by_rank(tasks, candidates_by_task, roster, needs, data_worker_bytes)
    if not planner.can_plan(file):
        return PlacementChoice(ranked_nodes, reason=shortage)
    if shortage:  # a plan counts memory itself, and says which way needs least
        ranked_nodes, shortage = place_by_rank(tasks, candidates_by_task, roster, {}, 0)
    if shortage:
        return PlacementChoice(reason=shortage)
    if file.placement is None:  # nothing is asked for: the usual nodes, with their price
        candidates_by_task = {task: [node] for task, node in ranked_nodes.items()}
    data_profiles = _lift_memory_limits(
        node_profiles(roster, nodes_by_name), set(roster) if file.models else set()
    )  # a plan knows the memory of the job's model only
    result = planner.best_plans(
        file,
        method,
        data_profiles,
        _candidate_profiles(candidates_by_task),
        allowed_nodes=_candidate_names(candidates_by_task),
    )
    if not result.plans:
        if planner.is_automatic(file) or (result.reason is not None and " needs " in result.reason):
            return PlacementChoice(reason=result.reason)
        return PlacementChoice(ranked_nodes)
    best = result.plans[0]
    return PlacementChoice(
        {task: nodes_by_name[node] for task, node in best.node_by_task.items()},
        best,
        result.plans[1] if len(result.plans) > 1 else None,
    )


def node_profiles(roster: Sequence[str], nodes_by_name: Mapping[str, Node]) -> list[NodeProfile]:
    """A node that was never seen is a guess."""
    return [NodeProfile(name, nodes_by_name[name].facts if name in nodes_by_name else None) for name in roster]


def _candidate_profiles(candidates_by_task: CandidatesByTask) -> list[NodeProfile]:
    nodes = {node.node: node for nodes in candidates_by_task.values() for node in nodes}
    return [NodeProfile(name, node.facts) for name, node in nodes.items()]


def _candidate_names(candidates_by_task: CandidatesByTask) -> dict[str, frozenset[str]]:
    return {task: frozenset(node.node for node in nodes) for task, nodes in candidates_by_task.items()}


def _lift_memory_limits(profiles: Iterable[NodeProfile], job_nodes: set[str]) -> list[NodeProfile]:
    """The job's workers have the memory of their nodes already."""
    return [profile.without_memory_limit() if profile.node in job_nodes else profile for profile in profiles]


def current_plan(file: JobFile, method: Method, job: Job, nodes_by_name: Mapping[str, Node]) -> PlacementPlan | None:
    """The plan that stands, with what is known now."""
    if job.plan is None and not job.blocks:
        return None
    current_nodes = {
        assignment.task: [nodes_by_name[assignment.node]]
        for assignment in job.assignments
        if assignment.binding == "free" and assignment.node in nodes_by_name
    }
    if not current_nodes or len(current_nodes) < sum(assignment.binding == "free" for assignment in job.assignments):
        return None
    fixed_file = replace(file, method={**file.method, **job.planned_settings})
    roster = [profile.without_memory_limit() for profile in node_profiles(job.roster, nodes_by_name)]
    candidates = [profile.without_memory_limit() for profile in _candidate_profiles(current_nodes)]
    result = planner.best_plans(
        fixed_file,
        method,
        roster,
        candidates,
        keep=1,
        block_reports=job.blocks,
        allowed_nodes=_candidate_names(current_nodes),
    )
    return result.plans[0] if result.plans else None


def replan_before_start(
    file: JobFile, method: Method, job: Job, nodes_by_name: Mapping[str, Node], candidates_by_task: CandidatesByTask
) -> tuple[PlacementPlan | None, PlacementPlan | None]:
    """(the plan that stands with the figures of now, a plan that is clearly better or None). open_to: its own nodes among them."""
    current = current_plan(file, method, job, nodes_by_name)
    if current is None or not planner.is_automatic(file):
        return current, None
    if file.placement is None:
        candidates_by_task = {
            assignment.task: [nodes_by_name[assignment.node]]
            for assignment in job.assignments
            if assignment.binding == "free"
        }
    best = _best_plan(file, method, job, nodes_by_name, candidates_by_task)
    if best is None or (best.settings, best.node_by_task) == (current.settings, current.node_by_task):
        return current, None
    margin, _ = (file.placement or PlacementSection()).hysteresis()
    return current, best if best.objective_value < current.objective_value * (1.0 - margin) else None


def moves_while_running(
    now: float,
    file: JobFile,
    method: Method,
    job: Job,
    nodes_by_name: Mapping[str, Node],
    candidates_by_task: CandidatesByTask,
) -> dict[str, str]:
    """Task -> the node to which it should move now; {} = all stay."""
    if file.placement is None or job.plan is None:
        return {}
    fixed_file = replace(file, method={**file.method, **job.planned_settings})
    current = current_plan(fixed_file, method, job, nodes_by_name)
    best = _best_plan(fixed_file, method, job, nodes_by_name, candidates_by_task)
    if current is None or best is None:
        return {}
    moves = {task: node for task, node in best.node_by_task.items() if current.node_by_task.get(task) != node}
    plan_name = ", ".join(f"{task} on {node}" for task, node in sorted(best.node_by_task.items()))
    margin, hold_s = file.placement.hysteresis()
    ready = job.hysteresis.should_switch(
        now, current.objective_value, best.objective_value, plan_name, margin=margin, hold_s=hold_s
    )
    return moves if ready else {}


def _best_plan(
    file: JobFile, method: Method, job: Job, nodes_by_name: Mapping[str, Node], candidates_by_task: CandidatesByTask
) -> PlacementPlan | None:
    roster = [profile.without_memory_limit() for profile in node_profiles(job.roster, nodes_by_name)]
    candidates = _lift_memory_limits(_candidate_profiles(candidates_by_task), job.participants())
    result = planner.best_plans(
        file,
        method,
        roster,
        candidates,
        keep=1,
        block_reports=job.blocks,
        allowed_nodes=_candidate_names(candidates_by_task),
    )
    return result.plans[0] if result.plans else None
