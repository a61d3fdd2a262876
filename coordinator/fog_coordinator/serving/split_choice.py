"""The helpers and the chains of one entry, by the newest reports. Pure.

- The first chain is a guess, or the entry alone. Once its nodes have measured blocks and links, the best one replaces it at once.
- A chain that is broken (a node leaves, fails or may not see the rows any more) is replaced at once.
- A helper that has failed at a version is not tried again for RETRY_S.
- Any other change must be better by the job's margin, for its hold time.
- A chain that is replaced stays with its segments until the entry says that no request is on it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from fog_common.ids import TIERS
from fog_common.wire.serving.deployment import Export
from fog_common.wire.serving.split import SegmentChain, SplitState
from fog_common.wire.text import printable
from fog_common.wire.types import LARGEST
from fog_coordinator.planning.inference_cost import ChainPrices, Seated
from fog_coordinator.serving.segment_nodes import HelperPool, room_on
from fog_coordinator.state.jobs.assignments import Seat
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.serving_reports import failed_versions, serving_state
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.nodes.node_table import Registry
from fog_coordinator.state.problem_texts import merged
from fog_coordinator.state.serving.served import ServedVersion
from fog_coordinator.state.serving.splits import MOST_OLDER, CutChoice, EntryCuts, HelperFailure
from fog_learning.job.node_profile import Place
from fog_learning.job.sections import Placing
from fog_learning.serving.inference.split_settings import AUTO

MEASURE_S: Final = 60.0
"""Longest wait of a first chain for measurements."""
RETRY_S: Final = 30.0
STARTING: Final = "its worker does not run yet"
UNREPORTED: Final = SplitState()


def chain_text(job: Job, chain: SegmentChain, export: Export) -> str:
    """'c1 on pi-1, c2 to head on cloud-1'."""
    names, parts = list(export.borders), []
    for task in chain.tasks:
        if (blocks := chain.blocks_of(task, len(names))) and (seat := job.seat(task)) is not None:
            span = "all blocks" if len(blocks) == len(names) else " to ".join(dict.fromkeys((names[blocks[0]], names[blocks[-1]])))
            parts.append(f"{span} on {seat.node}")
    return ", ".join(parts)


class CutChooser:
    """One look at one entry, whose node is there."""

    def __init__(self, now: float, job: Job, seat: Seat, *, registry: Registry, pool: HelperPool, rules: Placing, busy: Mapping[str, float]) -> None:
        """busy: segment -> share of the time in which it computes for other entries."""
        node = registry.get(seat.node)
        assert job.serving is not None and job.serving.cutting is not None and node is not None
        self._now, self._job, self._task, self._node = now, job, seat.task, node
        self._serving, self._cutting = job.serving, job.serving.cutting
        self._registry, self._pool, self._rules, self._busy = registry, pool, rules, busy
        self._cuts = self._cutting.entries.setdefault(seat.task, EntryCuts())
        self.lines: list[str] = []
        """For the job's log."""
        self.compute_s: dict[str, float] = {}
        """Task -> seconds for which a row of the entry keeps it busy."""

    def look(self) -> bool:
        """Returns whether any node must be told something else. New helpers get their seats."""
        cuts, serving, before = self._cuts, self._serving, self._told()
        shortlist = self._shortlist()
        for task in (task for task in (self._task, *cuts.helpers, *shortlist) if task not in self._cutting.rooms):
            self._cutting.rooms[task] = room_on(self._job, self._node_of(task))
        told = serving.versions_of(self._node.node)
        held = {served.version: served for served in serving.held}
        for version in dict.fromkeys([*told, *cuts.versions]):
            choice = cuts.versions.setdefault(version, CutChoice(self._now))
            if version in told:
                self._choose(choice, held[version], shortlist)
            else:
                self._replace(choice, None)
            report = self._report(self._task)
            used = {*report.taken, *report.draining} if version in held else set()
            choice.older = [chain for chain in choice.older if chain.key in used and chain != choice.chain and not self._forbids(chain)]
            del choice.older[:-MOST_OLDER]
            if version not in told and not choice.older:
                del cuts.versions[version]
        in_use = {hop.task for choice in cuts.versions.values() for chain in choice.chains for hop in chain.hops}
        self._pool.users.subtract(cuts.helpers)
        cuts.helpers = self._in_order({*shortlist, *in_use})
        self._pool.users.update(cuts.helpers)
        return before != self._told()

    def _told(self) -> object:
        versions = {version: (list(choice.chains), choice.why, choice.measured, choice.failed_in) for version, choice in self._cuts.versions.items()}
        return len(self._cutting.rooms), list(self._cuts.helpers), versions

    def _shortlist(self) -> list[str]:
        pool, nodes = self._pool, self._pool.shortlist(self._node, self._cuts.helpers, self._cutting.plan.helpers)
        for node in nodes:
            if not self._job.seating.on(node.node):
                self._job.seating.append(pool.new_seat(node))
        return [pool.task_on(node) for node in nodes]

    def _choose(self, choice: CutChoice, served: ServedVersion, shortlist: list[str]) -> None:
        present, alone = choice.chain, SegmentChain(self._task, served.version)
        tasks = self._in_order({*shortlist, *(present.tasks[1:] if present is not None else ())})
        troubles = {task: why for task in tasks if (why := self._trouble(task, served))}
        prices = self._prices(served, [task for task in tasks if task not in troubles])
        best, broken = prices.best(), None if present is None else self._forbids(present) or self._named(present, troubles)
        measured = choice.measured or self._now >= choice.since + MEASURE_S or self._is_measured(served, shortlist)
        if present is None or broken:
            if not measured and self._cutting.plan.cut == AUTO and self._cutting.holds_all(self._task, served.export):
                best = alone
            if best is None and present is not None and self._may_return(present, served):
                return
            self._change(choice, served, best, broken)
            choice.why = "" if best is not None else printable(self._why_none(tasks, troubles), 1000)
            choice.waits = STARTING in troubles.values()
            failed = best is None and not choice.waits and any(self._failure(task, served.version) for task in troubles)
            choice.failed_in = self._serving.attempt if failed else None
            choice.since = self._now if best is None else choice.since
        elif best is not None and measured:
            margin, hold_s = self._rules.steadiness(serves=True) if choice.measured else (0.0, 0.0)
            was, would = prices.price(present), prices.price(best)
            if choice.steady.ready(self._now, was, would, "another", margin=margin, hold_s=hold_s):
                self._change(choice, served, best, f"{1 - would / was:.0%} better by the measurements")
        choice.measured = measured and (choice.measured or choice.chain is not None)
        if choice.chain is not None:
            cost = prices.cost(choice.chain)
            choice.predicted = min(cost.seconds, LARGEST), min(cost.joules, LARGEST), min(cost.bytes, LARGEST)
            self.compute_s = self.compute_s or prices.compute_s(choice.chain)

    def _change(self, choice: CutChoice, served: ServedVersion, chain: SegmentChain | None, why: str | None) -> None:
        if chain != choice.chain:
            way = "has no chain" if chain is None else f"runs {chain_text(self._job, chain, served.export)}"
            self.lines.append(f"{self._serving.model}:{served.version} of {self._node.node} {way}{f': {why}' if why else ''}")
            self._replace(choice, chain)
            if chain is None:
                choice.older = []

    def _replace(self, choice: CutChoice, chain: SegmentChain | None) -> None:
        choice.older, choice.chain, choice.predicted, choice.steady.better = choice.chains, chain, None, ""

    def _prices(self, served: ServedVersion, helpers: list[str]) -> ChainPrices:
        byte_inputs = self._report(self._task).byte_inputs
        if byte_inputs is None:  # pictures are usually stored so
            byte_inputs = len(served.export.signature.inputs[0].shape) > 2 and not served.export.signature.windows
        tasks = [self._seated(task, served.version) for task in (self._task, *helpers)]
        return ChainPrices(served.version, served.export, served.exits, tasks, plan=self._cutting.plan, rules=self._rules, byte_inputs=byte_inputs)

    def _seated(self, task: str, version: int) -> Seated:
        node, report = self._node_of(task), self._report(task)
        inputs, activations = (node is self._node or not self._pool.forbids(self._node, node, each) for each in (True, False))
        return Seated(
            task,
            Place(node.node, node.facts),
            self._cutting.rooms.get(task, 0),
            report.block_s.get(version, {}),
            report.links,
            node.gauges.get("battery_ratio", node.profile.battery),
            self._busy.get(task, 0.0),
            inputs,
            activations,
        )

    def _is_measured(self, served: ServedVersion, helpers: list[str]) -> bool:
        """Whether all tasks have timed the blocks that they were given, and the ways to those behind them."""
        cutting, tasks = self._cutting, [self._task, *self._in_order(set(helpers))]
        if not set(helpers).issubset(self._cuts.helpers):
            return False
        for index, task in enumerate(tasks):
            split, report = (cutting.of_segment if index else cutting.of_entry)(task, served.version, served.export), self._report(task)
            timed = report.block_s.get(served.version)
            if timed is None or not timed.keys() >= set(split.blocks) or not report.links.keys() >= set(tasks[index + 1 :]):
                return False
        return bool(self._cuts.versions[served.version].chain) or len(tasks) > 1

    def _trouble(self, task: str, served: ServedVersion) -> str | None:
        """Why a segment cannot be used for the version now; None if it can."""
        node, seat = self._node_of(task), self._job.seat(task)
        if why := self._pool.refusal(self._node, node) or self._failure(task, served.version):
            return why
        ended = (worker := node.workers.get(self._job.id)) is not None and worker.phase == "exited"
        return None if seat is not None and seat.incarnation else "its worker has ended" if ended else STARTING

    def _failure(self, task: str, version: int) -> str | None:
        """Why a segment cannot get or load the version, by its report or by a recent one; None if it can."""
        node, seat, failures = self._node_of(task), self._job.seat(task), self._cutting.failures
        state, trial = serving_state(self._job, node), (self._serving.attempt, 0 if seat is None else seat.incarnation)
        if state is not None and state.attempt == trial[0] and (why := failed_versions(self._job, node).get(version)) is not None:
            failures[task, version] = HelperFailure(why or "no reason given", self._now + RETRY_S, trial)
        failure = failures.get((task, version))
        return failure.why if failure is not None and failure.trial == trial and self._now < failure.until else None

    def _may_return(self, chain: SegmentChain, served: ServedVersion) -> bool:
        """Whether a broken chain is only waiting for a node or a worker."""
        nodes = {task: self._node_of(task) for task in chain.tasks[1:]}
        going = any(node.leaving or self._pool.misplaced(self._node, node) for node in nodes.values())
        return not (going or self._forbids(chain) or any(self._failure(task, served.version) for task in nodes))

    def _forbids(self, chain: SegmentChain) -> str | None:
        return self._named(chain, {hop.task: self._pool.forbids(self._node, self._node_of(hop.task), hop.first == 0) for hop in chain.hops})

    def _named(self, chain: SegmentChain, troubles: Mapping[str, str | None]) -> str | None:
        return next((f"{self._node_of(task).node}: {printable(why, 300)}" for task in chain.tasks if (why := troubles.get(task))), None)

    def _why_none(self, tasks: list[str], troubles: Mapping[str, str]) -> str:
        plan, reasons = self._cutting.plan, merged((self._node_of(task).node, why) for task, why in troubles.items())
        needed = max(1, len(plan.cuts))
        if len(tasks) - len(troubles) < needed:
            reasons += [self._pool.why_few(self._node)] * (len(tasks) < needed)
            return f"the cut needs {needed} node{'s' * (needed > 1)} behind the entry: {'; '.join(reasons)}"
        rooms = [(self._node_of(task).node, room) for task in (self._task, *tasks) if (room := self._cutting.rooms.get(task, 0)) < LARGEST]
        reasons += merged((node, f"{room / 2e6:.0f} MB for blocks") for node, room in rooms)
        closed = ((node, self._pool.forbids(self._node, node, inputs)) for node in map(self._node_of, tasks) for inputs in (True, False))
        return f"no cut fits the memory and the policies of the nodes: {'; '.join(reasons + merged((n.node, why) for n, why in closed if why))}"

    def _in_order(self, tasks: set[str]) -> list[str]:
        return sorted(tasks, key=lambda task: (TIERS.index(self._node_of(task).profile.tier), task))

    def _node_of(self, task: str) -> Node:
        seat = self._job.seat(task)
        node = self._registry.get(seat.node) if seat is not None else None
        assert node is not None, task
        return node

    def _report(self, task: str) -> SplitState:
        state = serving_state(self._job, self._node_of(task))
        return UNREPORTED if state is None or state.split is None else state.split
