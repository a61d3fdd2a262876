"""The base station of a cell with a link mode: it answers a root's op `grant`, and keeps the log of all grants. One job at a time."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final, Protocol

from msgspec import Struct

from fog_common.energy.hardware import Board
from fog_common.runtime.machine import Numbers, Peer
from fog_learning.job.sections import JobFile
from fog_learning.protocols.rounds.link_grants import GrantAnswer, asked_slots
from fog_sim.cell import Allowance, Cell
from fog_sim.costs import Costs
from fog_sim.interfaces import Port
from fog_sim.links import NodeModel
from fog_sim.radio.grants import Applicant, Grant, LinkMode
from fog_sim.virtual_time import Kernel

if TYPE_CHECKING:
    from fog_sim.radio.air import AirUplink

HEADER_BYTES: Final = 1024
HEADER_SHARE: Final = 0.001
"""A grant has room for these two beyond the values of an update: its letter, names of tensors, heads of chunks, acknowledgements."""


class CellNode(Protocol):
    """The part of a node that the station reads."""

    model: NodeModel
    board: Board
    port: Port
    slowness: float


class GrantUse(Struct):
    """A grant, and the node's work under it so far."""

    round: int
    at: float
    """Virtual time of the grant."""
    applicant: Applicant
    grant: Grant
    allowance: Allowance
    train_s: float = 0.0
    train_j: float = 0.0

    @property
    def send_s(self) -> float:
        return self.allowance.carried / self.grant.bytes_s

    @property
    def send_j(self) -> float:
        return self.grant.power_w * self.send_s


class BaseStation:
    def __init__(self, mode: LinkMode, kernel: Kernel, nodes: Mapping[str, CellNode]) -> None:
        self.mode, self._kernel, self._nodes = mode, kernel, nodes
        self.log: list[GrantUse] = []
        self._newest: dict[str, GrantUse] = {}
        """By task."""
        self.air: AirUplink | None = None
        """With `cell.air`."""

    @classmethod
    def of(cls, cell: Cell, kernel: Kernel, nodes: Mapping[str, CellNode]) -> BaseStation | None:
        """None for a cell without a link mode."""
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

    def answer(self, question: Mapping[str, Any], peers: Mapping[str, Peer], job: JobFile, costs: Costs) -> tuple[Numbers, float]:
        """(numbers of the op `grant`, further seconds that it takes). peers: the root's table. A node outside the cell may always send."""
        number, asked = int(question["round"]), set(asked_slots(question))
        inside = {peer.slot: peer for peer in peers.values() if peer.slot in asked and peer.live and self._nodes[peer.node].port.terminal}
        outside = {peer.slot for peer in peers.values() if peer.slot in asked and peer.live} - inside.keys()
        largest, turn = max([1, *(peer.examples for peer in inside.values())]), costs.turn(job)
        applicants = {}
        for slot, peer in sorted(inside.items()):
            node = self._nodes[peer.node]
            assert node.port.terminal is not None
            train_s = (turn.ops * node.model.op_overhead_s + turn.flops / node.model.flops) * node.slowness
            applicants[slot] = Applicant(
                slot=slot,
                node=peer.node,
                rows=peer.examples or largest,
                distance_m=abs(node.port.terminal.place(self._kernel.now)),
                bytes=math.ceil(turn.up_bytes * (1 + HEADER_SHARE)) + HEADER_BYTES,
                train_s=train_s,
                train_j=train_s * node.board.core_w,
                down_s=turn.down_bytes / node.port.terminal.alone(self._kernel.now).down_bytes_s,
            )
        grants = self.mode.grants(number, list(applicants.values())) if applicants else []
        for use in self._newest.values():  # the blocks are given anew
            use.allowance.left = 0
        self._newest = {}
        for grant in grants:
            peer = inside[grant.slot]
            allowance = self._nodes[peer.node].port.allowance = Allowance(grant.bytes, grant.bytes_s)
            self._newest[peer.task] = GrantUse(number, self._kernel.now, applicants[grant.slot], grant, allowance)
            self.log.append(self._newest[peer.task])
        silent = asked - outside - {grant.slot for grant in grants}
        answer = GrantAnswer(frozenset(silent), frozenset(grant.slot for grant in grants if grant.garbled))
        return answer.numbers(), self.mode.idle_s if silent == asked else 0.0

    def worked(self, task: str, number: int, seconds: float, joules: float) -> None:
        """A task begins an op of its round `number`."""
        if (use := self._newest.get(task)) is not None and use.round == number:
            use.train_s += seconds
            use.train_j += joules
