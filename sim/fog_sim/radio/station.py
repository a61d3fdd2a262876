"""The base station of a simulated radio cell, which decides in each round which nodes may upload their updates.

A job's server asks by running the op `grant`, which the simulator hands to the station. The station consults its link
mode, the policy that either schedules resource blocks or sums the updates over the air. It logs every grant, which is
one node's permission to send. It supports one job at a time.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final, Protocol

from msgspec import Struct, field

from fog_common.energy.hardware import Board
from fog_common.runtime.machine import Metrics, Peer
from fog_learning.job.sections import JobFile
from fog_learning.protocols.rounds.link_grants import GrantAnswer, requested_slots
from fog_sim.cell import BlockAllowance, Cell
from fog_sim.costs import OpCosts
from fog_sim.interfaces import Port
from fog_sim.links import NodeModel
from fog_sim.radio.grants import Grant, GrantCandidate, LinkMode
from fog_sim.virtual_time import Kernel

if TYPE_CHECKING:
    from fog_sim.radio.air import AirUplink

HEADER_BYTES: Final = 1024
HEADER_FRACTION: Final = 0.001
"""A grant covers an update's values plus HEADER_BYTES and this fraction of their size.

The margin is for the message itself, tensor names, chunk headers and acknowledgements.
"""


class CellNode(Protocol):
    """The part of a node that the station reads."""

    model: NodeModel
    board: Board
    """The power figures. `core_w` is the watts of one busy core."""
    port: Port
    """The network interface. Its `terminal` has the position in the cell, and is None for a node outside it."""
    slowness: float
    """The factor by which computations take longer than `model` says."""


class GrantUse(Struct):
    """A grant, and the node's work under it so far."""

    round: int
    granted_at: float = field(name="at")
    """Virtual time of the grant."""
    candidate: GrantCandidate = field(name="applicant")
    grant: Grant
    allowance: BlockAllowance
    """Counts the bytes that the node sends under the grant."""
    train_s: float = 0.0
    train_j: float = 0.0

    @property
    def send_s(self) -> float:
        return self.allowance.carried_bytes / self.grant.bytes_s

    @property
    def send_j(self) -> float:
        return self.grant.power_w * self.send_s


class BaseStation:
    """Issues the grants of each round, and records the time and energy that nodes spend under them."""

    def __init__(self, mode: LinkMode, kernel: Kernel, nodes: Mapping[str, CellNode]) -> None:
        self.mode = mode
        self._kernel = kernel
        self._nodes = nodes
        self.log: list[GrantUse] = []
        self._current_grants: dict[str, GrantUse] = {}
        """The grants that are in force, by task."""
        self.air: AirUplink | None = None
        """The analogue uplink, which exists only if the cell sums updates over the air."""

    @classmethod
    def of(cls, cell: Cell, kernel: Kernel, nodes: Mapping[str, CellNode]) -> BaseStation | None:
        """Return the base station of a cell, or None if the cell has no link mode."""
        if cell.model.air is not None:
            from fog_sim.radio.air import AirUplink

            air = AirUplink(cell, kernel, nodes)
            station = cls(air.channel, kernel, nodes)
            station.air = air
            return station
        if cell.model.scheduler is not None:
            from fog_sim.radio.scheduler import BlockScheduler

            return cls(BlockScheduler(cell.model, cell.seed), kernel, nodes)
        return None

    def run_grant_op(
        self, params: Mapping[str, Any], peers: Mapping[str, Peer], job: JobFile, costs: OpCosts
    ) -> tuple[Metrics, float]:
        """Answer the op `grant`, and return its metrics and the extra seconds that it takes.

        The metrics encode which slots must stay silent, and whose updates will be corrupted. `peers` describes the
        job's tasks by id. A node outside the cell may always send.
        """
        round_number = int(params["round"])
        candidate_slots = set(requested_slots(params))
        # A peer is `live` once the process that runs its task is ready.
        live_peers = {peer.slot: peer for peer in peers.values() if peer.slot in candidate_slots and peer.live}
        cell_peers = {slot: peer for slot, peer in live_peers.items() if self._nodes[peer.node].port.terminal}
        outside_slots = live_peers.keys() - cell_peers.keys()
        max_examples = max([1, *(peer.examples for peer in cell_peers.values())])
        # What one node computes and sends in a round. Each of its `ops` adds a fixed overhead.
        round_cost = costs.node_round_cost(job)
        candidates = {}
        for slot, peer in sorted(cell_peers.items()):
            node = self._nodes[peer.node]
            assert node.port.terminal is not None
            train_s = (round_cost.ops * node.model.op_overhead_s + round_cost.flops / node.model.flops) * node.slowness
            candidates[slot] = GrantCandidate(
                slot=slot,
                node=peer.node,
                rows=peer.examples or max_examples,
                # A position is a complex number, in metres from the station.
                distance_m=abs(node.port.terminal.position(self._kernel.now)),
                bytes=math.ceil(round_cost.up_bytes * (1 + HEADER_FRACTION)) + HEADER_BYTES,
                train_s=train_s,
                train_j=train_s * node.board.core_w,
                down_s=round_cost.down_bytes / node.port.terminal.uncontended_link(self._kernel.now).down_bytes_s,
            )
        grants = self.mode.grants(round_number, list(candidates.values())) if candidates else []
        for use in self._current_grants.values():  # earlier grants expire
            use.allowance.remaining_bytes = 0
        self._current_grants = {}
        for grant in grants:
            peer = cell_peers[grant.slot]
            allowance = self._nodes[peer.node].port.allowance = BlockAllowance(grant.bytes, grant.bytes_s)
            use = GrantUse(round_number, self._kernel.now, candidates[grant.slot], grant, allowance)
            self._current_grants[peer.task] = use
            self.log.append(use)
        silent = candidate_slots - outside_slots - {grant.slot for grant in grants}
        answer = GrantAnswer(frozenset(silent), frozenset(grant.slot for grant in grants if grant.garbled))
        wait_s = self.mode.idle_s if silent == candidate_slots else 0.0  # how long a round without senders lasts
        return answer.to_metrics(), wait_s

    def record_work(self, task: str, round_number: int, seconds: float, joules: float) -> None:
        """Add the time and energy of an op to the task's grant, if that grant is for the same round."""
        if (use := self._current_grants.get(task)) is not None and use.round == round_number:
            use.train_s += seconds
            use.train_j += joules
