"""The planner of network-aware learning (Tu et al. 2020), which decides where training rows are processed.

The optimisation is done by an op.
"""

from __future__ import annotations

from typing import Literal

import msgspec
from msgspec import field

from fog_common.runtime.machine import (
    Command,
    Delivered,
    Event,
    Joined,
    Left,
    Machine,
    OpCompleted,
    OpParams,
    Peer,
    Restored,
    RunOp,
    Send,
    Started,
    Waiting,
)
from fog_learning.job.objectives import Prices
from fog_learning.protocols.offload.movement.costs import COST_COMPONENTS
from fog_learning.protocols.offload.movement.messages import FlowPlan, RowNode, RowReport
from fog_learning.protocols.rounds.reports import BAD_UPDATE


class FlowPlanner(Machine):
    """Collects the trainers' measurements, and sends each trainer its part of a new plan.

    It waits until every live trainer has reported a later round than the last plan used. It then runs the op
    `plan_rows`, sends the result, and waits again. A "flow" is the fraction of its rows that one trainer sends to
    another. The planner holds no rows and saves no checkpoint, so after a crash it starts afresh on any node.
    """

    planning_method: Literal["none", "theorem3", "optimal"] = field(name="way")
    """"optimal" respects the nodes' capacities. "theorem3", the closed form of the paper's Theorem 3, ignores them."""
    error_model: Literal["linear", "sqrt"] = field(name="error")
    """How lost accuracy is priced: per discarded row, or by the inverse square root of a node's processed rows."""
    discard_factor: float = field(name="discard")
    """The cost of discarding a row, as a multiple of the mean cost of processing one."""
    max_load_factor: float = field(name="load")
    """The most rows that a node processes, as a multiple of its share if all rows were divided by speed."""
    prices: Prices
    """What a second, a joule and a megabyte of traffic cost."""
    intervals: int
    trainers: dict[int, Peer] = field(default_factory=dict)
    """The live trainer of each slot."""
    reports: dict[int, RowReport] = field(default_factory=dict)
    last_planned_round: int = field(default=0, name="planned")
    """The newest round whose reports are in a plan."""
    saved_fraction: float | None = field(default=None, name="saving")
    """The fraction of the cost that the newest plan expects to save."""
    largest_flows: dict[str, float] = field(default_factory=dict, name="largest")
    """The largest flows. The key "I.J" holds the fraction of slot I's rows that the plan sends to slot J."""

    def step(self, event: Event, now: float) -> list[Command]:
        match event:
            case Started(roster) | Restored(_, roster):
                self.trainers = {peer.slot: peer for peer in roster if peer.slot >= 0}
            case Joined(peer) if peer.slot >= 0:
                self.trainers[peer.slot] = peer
            case Left(peer, False) if peer.slot >= 0:  # False: no restarted instance has taken its place
                self.trainers.pop(peer.slot, None)
                return self._plan_if_ready()
            case Delivered(sender, RowReport(slot) as report):
                if slot not in self.trainers or self.trainers[slot].task != sender:
                    return [BAD_UPDATE]
                self.reports[slot] = report
                return self._plan_if_ready()
            case OpCompleted(("planned", round_number), refs, metrics):
                # The op reports the largest flows as the metrics "partI.J", and outputs slot I's plan as "flowsI".
                # Its metric "discard" is the price of a discarded row.
                self.saved_fraction = metrics["saving"]
                self.largest_flows = {
                    name.removeprefix("part"): fraction for name, fraction in metrics.items() if name.startswith("part")
                }
                sends: list[Command] = []
                for name in sorted(refs):
                    slot = int(name.removeprefix("flows"))
                    if slot in self.trainers:
                        planned_costs = tuple(metrics[component] for component in COST_COMPONENTS)
                        plan = FlowPlan(int(round_number), refs[name], metrics["discard"], planned_costs)
                        # With `latest`, this plan makes any older one that is still on its way obsolete.
                        sends.append(Send(self.trainers[slot].task, plan, latest=True))
                return sends
        return []

    def waiting(self, now: float) -> Waiting | None:
        return Waiting("reports of the trainers")

    def status_note(self) -> str:
        if self.saved_fraction is None:
            return ""
        notes = [f"the plan for the rows saves {self.saved_fraction:.0%} of their cost"]
        for pair, fraction in self.largest_flows.items():
            sender, receiver = (self._node_name(int(slot)) for slot in pair.split("."))
            notes.append(f"{sender} sends {fraction:.0%} of its rows to {receiver}")
        return "; ".join(notes)

    def _node_name(self, slot: int) -> str:
        return self.trainers[slot].node if slot in self.trainers else f"slot {slot}"

    def progress(self) -> int:
        return self.last_planned_round

    def _plan_if_ready(self) -> list[Command]:
        """Plan as soon as all live trainers have reported a later round than the last plan used."""
        reports = [self.reports[slot] for slot in sorted(self.trainers) if slot in self.reports]
        reported_round = min((report.round for report in reports), default=0)
        if len(reports) < len(self.trainers) or reported_round <= self.last_planned_round:
            return []
        self.last_planned_round = reported_round
        # A `link` is a node's bandwidth, latency and energy costs. Only a mobile trainer reports its own.
        nodes = [RowNode(report, report.link or self.trainers[report.slot].link) for report in reports]
        return [RunOp("plan_rows", {}, ("planned", reported_round), self.planning_params(nodes))]

    def planning_params(self, nodes: list[RowNode]) -> OpParams:
        """Return the params of the op `plan_rows` for these nodes."""
        return {
            "nodes": msgspec.json.encode(nodes).decode(),
            "prices": msgspec.json.encode(self.prices).decode(),
            "how": self.planning_method,
            "error": self.error_model,
            "discard": self.discard_factor,
            "load": self.max_load_factor,
            "intervals": self.intervals,
        }
