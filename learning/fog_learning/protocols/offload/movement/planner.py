"""The planner: from time to time it says where the rows of each trainer are processed. It holds no rows, and begins anew wherever it is started."""

from __future__ import annotations

from typing import Literal

import msgspec
from msgspec import field

from fog_common.runtime.machine import Command, Delivered, Event, Joined, Left, Machine, Measure, Peer, Ran, Rewound, Run, Send, Started, Waiting
from fog_learning.job.objectives import Prices
from fog_learning.protocols.offload.movement.costs import PARTS
from fog_learning.protocols.offload.movement.messages import Flows, RowNode, RowReport


class FlowPlanner(Machine):
    way: Literal["none", "theorem3", "optimal"]
    error: Literal["linear", "sqrt"]
    discard: float
    """Cost of a discarded row, in mean costs of processing one."""
    load: float
    """Most rows that a node processes, in parts that are proportional to the nodes' speeds."""
    prices: Prices
    intervals: int
    trainers: dict[int, Peer] = field(default_factory=dict)
    """slot -> the live trainer."""
    reports: dict[int, RowReport] = field(default_factory=dict)
    planned: int = 0
    """The newest round whose reports are in a plan."""
    saving: float | None = None
    """Part of the cost that the newest plan saves by its own figures."""
    largest: dict[str, float] = field(default_factory=dict)
    """'I.J' -> part of slot I's rows that the plan sends to slot J, of the largest flows."""

    def step(self, event: Event, now: float) -> list[Command]:
        match event:
            case Started(roster) | Rewound(_, roster):
                self.trainers = {peer.slot: peer for peer in roster if peer.slot >= 0}
            case Joined(peer) if peer.slot >= 0:
                self.trainers[peer.slot] = peer
            case Left(peer, False) if peer.slot >= 0:
                self.trainers.pop(peer.slot, None)
                return self._plan()
            case Delivered(sender, RowReport(slot) as report):
                if slot not in self.trainers or self.trainers[slot].task != sender:
                    return [Measure("updates", 1, "bad")]
                self.reports[slot] = report
                return self._plan()
            case Ran(("planned", number), refs, numbers):
                self.saving = numbers["saving"]
                self.largest = {name.removeprefix("part"): part for name, part in numbers.items() if name.startswith("part")}
                slots = {name: int(name.removeprefix("flows")) for name in sorted(refs)}
                return [
                    Send(
                        self.trainers[slot].task,
                        Flows(int(number), refs[name], numbers["discard"], tuple(numbers[part] for part in PARTS)),
                        latest=True,
                    )
                    for name, slot in slots.items()
                    if slot in self.trainers
                ]
        return []

    def waiting(self, now: float) -> Waiting | None:
        return Waiting("reports of the trainers")

    def note(self) -> str:
        if self.saving is None:
            return ""
        flows = [f"{self._node(sender)} sends {part:.0%} of its rows to {self._node(to)}" for (sender, to), part in self._flows()]
        return "; ".join([f"the plan for the rows saves {self.saving:.0%} of their cost", *flows])

    def _flows(self) -> list[tuple[tuple[int, int], float]]:
        return [((int(name.partition(".")[0]), int(name.partition(".")[2])), part) for name, part in self.largest.items()]

    def _node(self, slot: int) -> str:
        return self.trainers[slot].node if slot in self.trainers else f"slot {slot}"

    def progress(self) -> int:
        return self.planned

    def _plan(self) -> list[Command]:
        """Plan as soon as all live trainers have told of a later round than in the last plan."""
        known = [self.reports[slot] for slot in sorted(self.trainers) if slot in self.reports]
        newest = min((report.round for report in known), default=0)
        if len(known) < len(self.trainers) or newest <= self.planned:
            return []
        self.planned = newest
        nodes = [RowNode(report, report.link or self.trainers[report.slot].link) for report in known]
        return [Run("plan_rows", {}, ("planned", newest), self.question(nodes))]

    def question(self, nodes: list[RowNode]) -> dict[str, float | int | str]:
        """The numbers of `plan_rows` for these nodes."""
        return {
            "nodes": msgspec.json.encode(nodes).decode(),
            "prices": msgspec.json.encode(self.prices).decode(),
            "how": self.way,
            "error": self.error,
            "discard": self.discard,
            "load": self.load,
            "intervals": self.intervals,
        }
