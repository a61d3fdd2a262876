"""Simulates the time and energy of over-the-air aggregation in a radio cell, for one job at a time.

The nodes send their model updates at once as analogue signals, so that the base station receives their sum.
`AirChannel` computes that sum, and `AirOps` wraps the job's backend so that its ops use it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Protocol

from fog_common.energy.model import EnergyBreakdown
from fog_learning.core.backend import Backend
from fog_learning.core.method import Method
from fog_sim.cell import Cell
from fog_sim.interfaces import Port
from fog_sim.radio.air_ops import AirOps
from fog_sim.radio.superposition import AirChannel, AirTransmission
from fog_sim.virtual_time import Action, Kernel


class AirSender(Protocol):
    """A node, of which only the network interface is needed."""

    @property
    def port(self) -> Port: ...


class AirUplink:
    """The cell's analogue uplink, with a `log` of all transmissions."""

    def __init__(self, cell: Cell, kernel: Kernel, nodes: Mapping[str, AirSender]) -> None:
        self.channel = AirChannel(cell.model, cell.seed)
        self._cell = cell
        self._kernel = kernel
        self._nodes = nodes
        self.log: list[AirTransmission] = []
        self._ops: AirOps | None = None
        self._energy_accounts: dict[str, EnergyBreakdown] = {}
        """By node, the energy counters of its newest worker process."""

    def ops(self, backend: Backend, method: Method, node: str, energy_account: EnergyBreakdown) -> AirOps:
        """Return the ops that replace the backend's for a worker on this node.

        The node's transmissions are charged to `energy_account`.
        """
        if self._ops is None or self._ops.backend is not backend:
            # `method.summed` names the op that produces the updates which may be added over the air.
            self._ops = AirOps(backend, method.summed, self.channel)
        self._energy_accounts[node] = energy_account
        return self._ops

    def transmit(self, transmission: AirTransmission, done: Action) -> None:
        """Simulate a joint transmission, and call `done` after it.

        The base station first tells the nodes the power scaling factor and the start time. Their symbols then use
        the full band, as one flow that competes with those of ordinary messages.
        """
        kernel = self._kernel
        latency_s = self._cell.model.latency_s

        def begin() -> None:
            self.log.append(transmission)
            for slot, joules in transmission.radiated_j.items():
                node = self.channel.nodes[slot].node
                self._nodes[node].port.transmit_analog(
                    kernel, transmission.seconds, joules, self._energy_accounts[node]
                )
            # Occupy the cell's uplink for that long. `self` is only the key of the flow.
            self._cell.up.carry(kernel, self, lambda: transmission.seconds, lambda: kernel.after(latency_s, done))

        kernel.after(latency_s, begin)
