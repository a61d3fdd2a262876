"""Where a job's free tasks go and where its model is cut, by the planner's costs if they are known and otherwise by rank and memory. Pure.

`choose` decides before the start, `again` when the workers have measured their nodes (nothing has been learnt yet, so the cut may
change too), `elsewhere` while the job runs (only a task can move then, in order, as in a drain).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from msgspec import Struct
from msgspec.structs import replace

from fog_coordinator.placement.eligible import described
from fog_coordinator.placement.node_selection import rank
from fog_coordinator.planning import planner
from fog_coordinator.planning.free_tasks import MOST_ASSIGNMENTS, FreeTask, worker_bytes
from fog_coordinator.planning.greedy import room_for_all
from fog_coordinator.planning.planner import Plan
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.nodes.node import Node
from fog_learning.core.method import Method
from fog_learning.job.node_profile import Place
from fog_learning.job.sections import JobFile, Placing


def spread(
    tasks: Sequence[FreeTask], open_to: Mapping[str, Sequence[Node]], data_nodes: Sequence[str], needs: Mapping[str, int], data_need: int
) -> tuple[dict[str, Node], str | None]:
    """(node of each free task, None), or ({}, what is missing): each on the best node that is open to it, several of a tier side by side.

    needs: role -> bytes of a worker; {} = memory does not count here. data_need: bytes of a worker with the data tasks of one of data_nodes;
    0 = unknown. A task that finds no room beside those placed before it makes all of them move together: exact up to MOST_ASSIGNMENTS
    assignments.
    """
    chosen: dict[str, Node] = {}
    there = _Rooms(tasks, needs, dict.fromkeys(data_nodes, data_need))
    for task in tasks:
        open_nodes = open_to[task.task]
        if not open_nodes:
            return {}, f"no node could run {task.task}"
        roomy = [node for node in open_nodes if there.fits({**chosen, task.task: node}, node)]
        if not roomy:
            return (together, None) if (together := _together(tasks, open_to, there)) else ({}, there.lack(task, chosen, open_nodes))
        chosen[task.task] = min(roomy, key=lambda node: rank(node, there.owned, tasks=sum(other.node == node.node for other in chosen.values())))
    return chosen, None


class _Rooms:
    """The memory of nodes beside what the tasks of one job need of it."""

    def __init__(self, tasks: Sequence[FreeTask], needs: Mapping[str, int], owned: Mapping[str, int]) -> None:
        """owned: node -> bytes of the data task there."""
        self.needs = {task.task: needs.get(task.role.name, 0) for task in tasks}
        self.owned = owned

    def need(self, chosen: Mapping[str, Node], node: Node) -> int:
        needs = [self.needs[task] for task, place in chosen.items() if place.node == node.node]
        return worker_bytes([*needs, *([self.owned[node.node]] if node.node in self.owned else [])])

    def fits(self, chosen: Mapping[str, Node], node: Node) -> bool:
        free = node.free_bytes
        return free is None or self.need(chosen, node) <= free

    def all_fit(self, chosen: Mapping[str, Node]) -> bool:
        return all(self.fits(chosen, node) for node in {node.node: node for node in chosen.values()}.values())

    def lack(self, task: FreeTask, chosen: Mapping[str, Node], nodes: Sequence[Node]) -> str:
        """Why no node has room for the task beside those chosen, with the numbers of the largest one."""
        largest = max(nodes, key=lambda node: (node.free_bytes or 0, node.node))
        need = self.need({**chosen, task.task: largest}, largest)
        return f"{task.task} needs {need / 1e6:.0f} MB, largest free is {(largest.free_bytes or 0) / 1e6:.0f} MB on {largest.node}"


def _together(tasks: Sequence[FreeTask], open_to: Mapping[str, Sequence[Node]], rooms: _Rooms) -> dict[str, Node] | None:
    """Nodes on which all tasks have room, the best first."""
    names = sorted((task.task for task in tasks), key=lambda name: -rooms.needs[name])
    places = {name: sorted(open_to[name], key=lambda node: rank(node, rooms.owned)) for name in names}
    return room_for_all(names, places, rooms.all_fit, 2 * MOST_ASSIGNMENTS)


Open = Mapping[str, Sequence[Node]]
"""Task id -> nodes that may take the task now."""


class Choice(Struct, frozen=True):
    """nodes: of every free task; {}: `why` says what is missing."""

    nodes: dict[str, Node] = {}
    plan: Plan | None = None
    """None: the costs of this method or model are not known."""
    runner_up: Plan | None = None
    why: str | None = None


def choose(
    file: JobFile,
    method: Method,
    tasks: Sequence[FreeTask],
    roster: Sequence[str],
    known: Mapping[str, Node],
    open_to: Open,
    needs: Mapping[str, int],
    last_resort: Node | None = None,
) -> Choice:
    """tasks: the free ones. needs: role -> bytes. last_resort: takes a task that no node is open to, unless the job asks for a choice."""
    if not tasks:
        return Choice()
    if file.placement is not None:
        open_to = {task.task: open_to[task.task] for task in tasks}
        if shut := next((task for task in tasks if not open_to[task.task]), None):
            return Choice(why=f"no node is free that is {described(file.placement.of(shut.role.name, shut.role.rates))} (placement)")
    elif last_resort is not None:
        open_to = {task.task: open_to[task.task] or [last_resort] for task in tasks}
    data_need = worker_bytes(needs.get(role.name, 0) for role in method.roles if role.bound == "slot")
    usual, lack = spread(tasks, open_to, roster, needs, data_need)
    if not planner.can_plan(file):
        return Choice(usual, why=lack)
    if lack:  # a plan counts memory itself, and says which way needs least
        usual, lack = spread(tasks, open_to, roster, {}, 0)
    if lack:
        return Choice(why=lack)
    if file.placement is None:  # nothing is asked for: the usual nodes, with their price
        open_to = {task: [node] for task, node in usual.items()}
    owners = _roomy(places(roster, known), set(roster) if file.models else set())  # a plan knows the memory of the job's model only
    found = planner.plans(file, method, owners, _all(open_to), only=_names(open_to))
    if not found.plans:
        if planner.is_automatic(file) or (found.why is not None and " needs " in found.why):
            return Choice(why=found.why)
        return Choice(usual)
    best = found.plans[0]
    return Choice({task: known[node] for task, node in best.places.items()}, best, found.plans[1] if len(found.plans) > 1 else None)


def places(roster: Sequence[str], known: Mapping[str, Node]) -> list[Place]:
    """A node that was never seen is a guess."""
    return [Place(name, known[name].facts if name in known else None) for name in roster]


def _all(open_to: Open) -> list[Place]:
    nodes = {node.node: node for nodes in open_to.values() for node in nodes}
    return [Place(name, node.facts) for name, node in nodes.items()]


def _names(open_to: Open) -> dict[str, frozenset[str]]:
    return {task: frozenset(node.node for node in nodes) for task, nodes in open_to.items()}


def _roomy(places: Iterable[Place], own: set[str]) -> list[Place]:
    """The job's workers have the memory of their nodes already."""
    return [place.roomy() if place.node in own else place for place in places]


def priced(file: JobFile, method: Method, job: Job, known: Mapping[str, Node]) -> Plan | None:
    """The plan that stands, with what is known now."""
    if job.plan is None and not job.blocks:
        return None
    where = {seat.task: [known[seat.node]] for seat in job.seats if seat.bound == "free" and seat.node in known}
    if not where or len(where) < sum(seat.bound == "free" for seat in job.seats):
        return None
    fixed = replace(file, method={**file.method, **job.settled})
    roster = [place.roomy() for place in places(job.roster, known)]
    everything = [place.roomy() for place in _all(where)]
    found = planner.plans(fixed, method, roster, everything, keep=1, told=job.blocks, only=_names(where))
    return found.plans[0] if found.plans else None


def again(file: JobFile, method: Method, job: Job, known: Mapping[str, Node], open_to: Open) -> tuple[Plan | None, Plan | None]:
    """(the plan that stands with the figures of now, a plan that is clearly better or None). open_to: its own nodes among them."""
    standing = priced(file, method, job, known)
    if standing is None or not planner.is_automatic(file):
        return standing, None
    if file.placement is None:
        open_to = {seat.task: [known[seat.node]] for seat in job.seats if seat.bound == "free"}
    best = _best(file, method, job, known, open_to)
    if best is None or (best.settings, best.places) == (standing.settings, standing.places):
        return standing, None
    margin, _ = (file.placement or Placing()).steadiness()
    return standing, best if best.value < standing.value * (1.0 - margin) else None


def elsewhere(now: float, file: JobFile, method: Method, job: Job, known: Mapping[str, Node], open_to: Open) -> dict[str, str]:
    """Task -> the node to which it should move now; {} = all stay."""
    if file.placement is None or job.plan is None:
        return {}
    fixed = replace(file, method={**file.method, **job.settled})
    standing = priced(fixed, method, job, known)
    best = _best(fixed, method, job, known, open_to)
    if standing is None or best is None:
        return {}
    moving = {task: node for task, node in best.places.items() if standing.places.get(task) != node}
    name = ", ".join(f"{task} on {node}" for task, node in sorted(best.places.items()))
    margin, hold_s = file.placement.steadiness()
    ready = job.steady.ready(now, standing.value, best.value, name, margin=margin, hold_s=hold_s)
    return moving if ready else {}


def _best(file: JobFile, method: Method, job: Job, known: Mapping[str, Node], open_to: Open) -> Plan | None:
    roster = [place.roomy() for place in places(job.roster, known)]
    candidates = _roomy(_all(open_to), job.participants())
    found = planner.plans(file, method, roster, candidates, keep=1, told=job.blocks, only=_names(open_to))
    return found.plans[0] if found.plans else None
