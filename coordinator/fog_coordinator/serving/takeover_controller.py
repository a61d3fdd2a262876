"""Places the machines that several nodes of a serving job name, from the nodes' reports (ADR 105). Does no I/O."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import islice
from math import inf
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from fog_common.wire.api.states import OFFLINE, UNKNOWN
from fog_common.wire.serving.deployment import Signature
from fog_common.wire.serving.sources import SOURCE_KINDS, SourceKind
from fog_common.wire.serving.takeover import MAX_PLACED_MACHINES, NamedSource
from fog_common.wire.text import format_list
from fog_common.wire.types import MAX_FLEET_ITEMS
from fog_coordinator.fleet.fleet_state import FleetState
from fog_coordinator.placement.takeover import (
    GETS_NOTHING,
    TOO_SLOW,
    Contender,
    MachineTimers,
    Move,
    best_of,
    next_move,
    roles_of,
)
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.serving_reports import serving_state
from fog_coordinator.state.jobs.source_reports import current_sources, current_worker, role_states, sources_on
from fog_coordinator.state.jobs.worker_reports import REFUSED, worker_of
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.serving.machines import MachineKey, MachinePlacement, SharedMachine
from fog_learning.job.node_profile import NodeProfile

WORKER_GRACE_S: Final = 15.0
"""A node keeps its machines for this long while its worker starts or loads a version."""
START_S: Final = 10.0
"""Beyond a window and the hold time, this is how long a source may take to give answers."""
UNKNOWN_WINDOW_S: Final = 30.0
NEW_JOB_S: Final = 60.0
"""Until then, a node has no claim to a machine for having begun with it first."""
CAMERA_LOAD: Final = 100
"""In sensors' machines."""
PACE_S: Final = 30.0
MAX_DROPPED_SHARE: Final = 0.2
"""A node is too slow for a source if it drops more of its inputs in that time."""
SIMILAR_SHARE: Final = 1.25
"""The machine then goes to a node that would be at most so much busier."""


class _JobMemory(Struct):
    timers: dict[MachineKey, MachineTimers] = {}
    unready_since: dict[str, float] = {}
    counts: dict[tuple[str, str], tuple[float, int, int]] = {}
    """By node and source, a time, and the answers and dropped inputs until then."""


class TakeoverController:
    def __init__(self, fleet_state: FleetState) -> None:
        self._fleet_state = fleet_state
        self._memories: dict[str, _JobMemory] = {}

    def sweep(self, now: float) -> None:
        """Call this only while the coordinator's own link works."""
        fleet_state = self._fleet_state
        jobs = fleet_state.job_table.source_jobs
        self._memories = {job.id: self._memories.get(job.id) or _JobMemory() for job in jobs}
        for job in jobs:
            if job.view and not fleet_state.desired_state.may_have_newer_table(job):
                _Review(now, job, jobs, self._memories[job.id], fleet_state).run()


class _Review:
    """One pass over the machines of one job."""

    def __init__(self, now: float, job: Job, jobs: Sequence[Job], memory: _JobMemory, fleet_state: FleetState) -> None:
        assert job.serving is not None
        self._now, self._job, self._jobs, self._memory, self._fleet_state = now, job, jobs, memory, fleet_state
        self._serving, self._before = job.serving, job.serving.machines
        members = fleet_state.node_table.known(job.roster)
        self._nodes = {node.node: node for node in members if node.profile.named_sources}
        self._loads: Counter[str] | None = None
        self._moves: dict[tuple[str, str], list[str]] = defaultdict(list)

    def run(self) -> None:
        sources, namers = self._find_shared()
        earlier = self._memory.unready_since
        unready = (name for name in sources if not self._is_ready(self._nodes[name]))
        self._memory.unready_since = {  # a node that is back after a long time gets the whole grace
            name: self._now if self._is_gone(self._nodes[name]) else earlier.get(name, self._now) for name in unready
        }
        self._memory.timers = {key: self._memory.timers.get(key) or MachineTimers() for key in namers}
        self._states = {name: role_states(self._job, self._nodes[name]) for name in sources}
        self._slow_sources = {(name, source) for name in sources for source in self._find_slow(self._nodes[name])}
        # Cameras come first, so that the many small loads even out what is left.
        keys = sorted(namers, key=lambda key: (-self._load_of(key.source, namers[key][0]), key))
        machines = tuple(self._place(key, namers[key]) for key in keys[:MAX_FLEET_ITEMS])
        after = MachinePlacement(machines, sources, tuple(sorted({*self._find_handovers(machines)})))
        if after != self._before:
            self._publish(after)

    # -- which nodes name which machines ---------------------------------------------------

    def _find_shared(self) -> tuple[dict[str, tuple[str, ...]], dict[MachineKey, list[Node]]]:
        """Return the sources of each node that another may share, and the nodes of each machine that is shared."""
        groups: dict[tuple[str, str], dict[NamedSource, list[Node]]] = defaultdict(lambda: defaultdict(list))
        for node in self._nodes.values():
            for source in sources_on(self._job, node):
                if named := (node.profile.named_sources or {}).get(source):
                    groups[node.profile.site, source][named].append(node)
        sources: dict[str, list[str]] = defaultdict(list)
        namers: dict[MachineKey, list[Node]] = defaultdict(list)
        for (site, source), by_origin in sorted(groups.items()):
            has_placeholder = not all(named.machine for named in by_origin)
            for named, nodes in by_origin.items():
                if len(nodes) > 1 or (has_placeholder and len(by_origin) > 1):
                    for name in [named.machine] if named.machine else self._names_behind(source, nodes):
                        namers[MachineKey(site, source, name)] += nodes
                    for node in nodes:
                        sources[node.node].append(source)
        shared = {key: nodes for key, nodes in namers.items() if len(nodes) > 1}
        return {node: tuple(names) for node, names in sources.items()}, shared

    def _names_behind(self, source: str, nodes: Iterable[Node]) -> list[str]:
        """Return the machines that any of these nodes has had behind the placeholder, the placed ones first."""
        placed, reported = set[str](), set[str]()
        for node in nodes:
            placed.update(self._before.roles.get(node.node, {}).get(source, ()))
            if (worker := worker_of(self._job, node)) and worker.role_states:
                reported.update(worker.role_states.get(source, ()))
        new = (name for name in sorted(reported - placed) if name.strip() and name.isprintable())
        return [*islice((*sorted(placed), *new), MAX_PLACED_MACHINES)]

    # -- how the nodes are doing -----------------------------------------------------------

    def _is_ready(self, node: Node) -> bool:
        state = serving_state(self._job, node) if current_worker(self._job, node) else None
        return state is not None and bool(state.active_version) and not (node.leaving or node.exclusion_reason)

    def _is_gone(self, node: Node) -> bool:
        is_overdue = node.stopped or self._now >= node.gone_at + self._fleet_state.rules.move_after_s
        return node.state == OFFLINE and is_overdue

    def _is_lost(self, node: Node) -> bool:
        if node.state == OFFLINE:
            return self._is_gone(node)
        since = self._memory.unready_since.get(node.node, inf)
        has_refused = (worker := worker_of(self._job, node)) is not None and worker.phase == REFUSED
        return node.leaving or has_refused or (node.state != UNKNOWN and self._now >= since + WORKER_GRACE_S)

    def _find_slow(self, node: Node) -> Iterator[str]:
        for source in current_sources(self._job, node)[0]:
            key, counts = (node.node, source.name), (self._now, source.answers, source.dropped)
            since, answers, dropped = self._memory.counts.setdefault(key, counts)
            if self._now >= since + PACE_S:
                self._memory.counts[key] = counts
                answers, dropped = source.answers - answers, source.dropped - dropped
                if self._now < since + 2 * PACE_S and answers > 0 and dropped > MAX_DROPPED_SHARE * (answers + dropped):
                    yield source.name

    def _shares_outage(self, node: Node, holder: Node | None) -> bool:
        """If a whole site is cut off, its nodes expire and return one after another, and nothing should move."""
        if holder is None or holder.state != OFFLINE:
            return False
        rules = self._fleet_state.rules
        is_silent = not node.slow_heartbeats and self._now > node.silent_since + 1.5 * rules.heartbeat_s
        return is_silent or (holder.gone_at < node.since and self._now < node.since + rules.offline_after_s)

    def _contender(self, key: MachineKey, node: Node, holder: Node | None) -> Contender:
        return Contender(
            node.node,
            self._states[node.node].get(key.source, {}).get(key.name),
            is_ready=node.node not in self._memory.unready_since and not self._shares_outage(node, holder),
            is_lost=self._is_lost(node),
            is_too_slow=(node.node, key.source) in self._slow_sources,
        )

    # -- loads -----------------------------------------------------------------------------

    def _load_of(self, source: str, node: Node) -> int:
        return _load((node.profile.sources or {}).get(source, "mqtt"))

    def _present_loads(self) -> Counter[str]:
        """Return what each node watches for all jobs."""
        if self._loads is None:
            self._loads = Counter()
            for job in self._jobs:
                assert job.serving is not None
                for machine in job.serving.machines.machines:
                    if node := self._nodes.get(machine.node):
                        self._loads[node.node] += self._load_of(machine.key.source, node)
                for name, node in self._nodes.items():
                    shared = job.serving.machines.sources.get(name, ())
                    own = (each for each in current_sources(job, node)[0] if each.name not in shared)
                    self._loads[name] += sum(_load(each.kind) * (each.machines or 1) for each in own)
        return self._loads

    def _rank(self, key: MachineKey, nodes: Sequence[Node], name: str, factor: float = 1.0) -> tuple[float, ...]:
        """Consent and a free link go before the share of its capacity that the node would need with the machine."""
        node = self._nodes[name]
        # A measured speed says nothing beside one that is assumed for a tier.
        facts = node.profile if all(each.profile.flops for each in nodes) else replace(node.profile, flops=None)
        capacity = NodeProfile(name, facts).flops * max(1, facts.cores)
        has_it = key in self._before.by_key and self._before.by_key[key].node == name
        load = self._present_loads()[name] + self._load_of(key.source, node) * (not has_it)
        return (
            not node.profile.reports_alarms,
            not node.profile.evidence_viewers,
            node.has_metered_link,
            factor * load / capacity,
        )

    # -- decisions -------------------------------------------------------------------------

    def _place(self, key: MachineKey, nodes: Sequence[Node]) -> SharedMachine:
        machine, timers = self._before.by_key.get(key) or SharedMachine(key, "", {}), self._memory.timers[key]
        contenders = {node.node: self._contender(key, node, self._nodes.get(machine.node)) for node in nodes}
        move = next_move(self._now, machine, contenders, timers, self._start_s)
        if machine.node not in contenders and not (machine.node and move and move.nodes):
            move = Move(self._first_choices(contenders), "")
        elif move is not None and move.reason == TOO_SLOW:  # it could never come back from a node that is worse
            limit = self._rank(key, nodes, machine.node, SIMILAR_SHARE)
            move = move._replace(nodes=[each for each in move.nodes if self._rank(key, nodes, each.node) <= limit])
        if move is not None and move.nodes:
            machine = self._move(machine, best_of(machine, move.nodes, partial(self._rank, key, nodes)), move.reason)
            timers.unwatched_since, timers.is_overdue = inf, False
        return replace(machine, roles=roles_of(machine, contenders, timers.is_overdue))

    def _first_choices(self, contenders: Mapping[str, Contender]) -> list[Contender]:
        present = [each for each in contenders.values() if not each.is_lost and self._nodes[each.node].online]
        is_new_job = self._now < self._job.since + NEW_JOB_S
        under_way = [each for each in present if each.state in ("watching", "connecting") and not is_new_job]
        return under_way or present or [*contenders.values()]

    def _move(self, machine: SharedMachine, node: str, reason: str) -> SharedMachine:
        loads, load = self._present_loads(), self._load_of(machine.key.source, self._nodes[node])
        loads.update({machine.node: -load, node: load})
        self._slow_sources.discard((machine.node, machine.key.source))  # it sheds one machine at a time
        self._moves[node, reason and f", because {machine.node} {reason}"].append(machine.key.name)
        has_failed = reason == TOO_SLOW or (reason == GETS_NOTHING and node in machine.too_slow)
        return replace(machine, node=node, too_slow=tuple(sorted({*machine.too_slow, *[machine.node] * has_failed})))

    @property
    def _start_s(self) -> float:
        hold_s = self._job.spec["method"].get("hold_s") or 0.0
        return float(START_S + hold_s + _window_s(self._serving.signature))

    def _find_handovers(self, machines: Iterable[SharedMachine]) -> Iterator[str]:
        """A stopping agent waits only briefly."""
        leaving = [self._nodes[name] for name in self._states if self._nodes[name].leaving]
        for machine in machines if leaving else ():
            key = machine.key
            for node in leaving:
                wait_s = self._fleet_state.rules.finish_s + (0 if node.said_goodbye else 2 * self._start_s)
                is_watching = self._states[node.node].get(key.source, {}).get(key.name) == "watching"
                if (
                    is_watching
                    and machine.node != node.node
                    and self._now < self._memory.unready_since[node.node] + wait_s
                ):
                    yield node.node

    def _publish(self, after: MachinePlacement) -> None:
        fleet_state, now, job, before = self._fleet_state, self._now, self._job, self._before
        self._serving.machines = after
        for (node, reason), names in self._moves.items():
            fleet_state.log(now, job, f"{node} takes {format_list(sorted(names))}{reason}")
            if (rollout := self._serving.rollout) is not None:
                rollout.stop_sparing(node)
        for node in {*before.roles, *after.roles}:
            if before.roles.get(node) != after.roles.get(node):
                fleet_state.desired_state.mark_changed(node)
        for node in {*before.handing_over} - {*after.handing_over}:
            fleet_state.schedule_reconcile(now, job, node)
        fleet_state.write_job(job)


def _load(kind: SourceKind) -> int:
    return CAMERA_LOAD if SOURCE_KINDS[kind].is_video else 1


def _window_s(signature: Signature) -> float:
    if not (windows := signature.windows):
        return 0.0
    return (windows.length + 2 * windows.step) * windows.period or UNKNOWN_WINDOW_S
