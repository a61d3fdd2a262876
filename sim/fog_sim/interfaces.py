"""The network interfaces of simulated nodes, with their queues, byte counts and radio energy.

A node has either a link of its own (`LinkModel`), or is a `Terminal` in an LTE cell, whose resource blocks (the `Band`)
it shares with other nodes. The base station can also grant it one dedicated block for a number of bytes, its allowance.

A radio's tail is the time for which it stays in a high-power state after a transfer. A promotion is its switch from
idle to that state. Names that end in `_j` are joules, and those in `bytes_s` are bytes per second.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from fog_common.energy.hardware import resolve_radio
from fog_common.energy.model import EnergyBreakdown
from fog_common.energy.radio_tail import RadioTail
from fog_sim.cell import Band, BlockAllowance, Terminal
from fog_sim.links import LinkModel
from fog_sim.virtual_time import Action, Kernel

MAX_CONTROL_WAIT_S: Final = 2.0
"""How long a control message waits behind a job's data. A real one has its own connection, and shares the link."""


class NetworkInterface:
    """A full-duplex interface with a FIFO queue in each direction.

    In a cell, `link` has the rates that the node would get with all resource blocks. While other nodes use the blocks,
    the radio is charged as if it were in its tail.
    """

    def __init__(self, link: LinkModel | Terminal) -> None:
        self.terminal = link if isinstance(link, Terminal) else None
        # An injected fault may replace `link` with a slower one, while `normal_link` keeps the original.
        self.link = self.normal_link = link.uncontended_link(0.0) if isinstance(link, Terminal) else link
        self.radio = resolve_radio(self.link.radio)
        self.up_free_at = 0.0
        self.down_free_at = 0.0
        self._control_free_at = 0.0
        self.sent_bytes = 0
        self.received_bytes = 0
        self.transfer_j = 0.0
        """The joules spent on sending and receiving, both per byte and per second on air."""
        self.tail = RadioTail(self.radio)
        self.allowance: BlockAllowance | None = None
        """What remains of the base station's last grant to this node."""
        self._block_free_at = 0.0
        """When the dedicated block has carried all that was sent on it."""

    def send(
        self,
        kernel: Kernel,
        size: int,
        on_arrival: Action,
        energy_account: EnergyBreakdown | None = None,
        is_task_data: bool = False,
    ) -> None:
        """Send `size` bytes, and run `on_arrival` when the last one reaches the other end.

        The energy is added to `energy_account`, which belongs to the sending process. With `is_task_data`, which marks
        a job's traffic as opposed to control messages, the bytes use the node's dedicated block as far as its allowance
        goes, and later sends wait behind them.
        """
        shared_bytes = size
        block_s = 0.0
        if is_task_data and self.allowance is not None:
            shared_bytes -= self.allowance.take(size)
            block_s = (size - shared_bytes) / self.allowance.bytes_s
        seconds = block_s + shared_bytes / self.link.up_bytes_s
        joules = self.radio.send_joules(size, seconds)
        self.sent_bytes += size
        self.transfer_j += joules
        if energy_account is not None:
            energy_account.send += joules
        self.up_free_at = max(self.up_free_at, kernel.now) + seconds
        self.tail.record_transfer(kernel.now, self.up_free_at)
        if self.terminal is None:
            sent_at = self.up_free_at
            if not is_task_data:
                overtaken_at = max(self._control_free_at, kernel.now + MAX_CONTROL_WAIT_S) + seconds
                sent_at = self._control_free_at = max(self._control_free_at, min(sent_at, overtaken_at))
            kernel.at(sent_at + self.link.latency_s, on_arrival)
            return
        send_shared = partial(
            self._carry_on_band, kernel, self.terminal.cell.up, lambda link: shared_bytes / link.up_bytes_s, on_arrival
        )
        if self.allowance is None:
            send_shared()
        else:
            self._block_free_at = max(self._block_free_at, kernel.now) + block_s
            kernel.at(self._block_free_at, send_shared)

    def transmit_analog(
        self, kernel: Kernel, seconds: float, radiated_j: float, energy_account: EnergyBreakdown
    ) -> None:
        """Count the joules of an analogue transmission for over-the-air aggregation, which has no bytes."""
        joules = radiated_j + self.radio.send_joules(0, seconds)
        self.transfer_j += joules
        energy_account.send += joules
        self.tail.record_transfer(kernel.now, kernel.now + seconds)

    def receive(
        self, kernel: Kernel, size: int, on_arrival: Action, energy_account: EnergyBreakdown | None = None
    ) -> None:
        """Receive `size` bytes, and run `on_arrival` when the last one has arrived."""
        seconds = size / self.link.down_bytes_s
        joules = self.radio.receive_joules(size, seconds)
        self.received_bytes += size
        self.transfer_j += joules
        if energy_account is not None:
            energy_account.receive += joules
        self.down_free_at = max(self.down_free_at, kernel.now) + seconds
        self.tail.record_transfer(kernel.now, self.down_free_at)
        if self.terminal is None:
            kernel.at(self.down_free_at + self.link.latency_s, on_arrival)
        else:
            self._carry_on_band(kernel, self.terminal.cell.down, lambda link: size / link.down_bytes_s, on_arrival)

    def _carry_on_band(
        self, kernel: Kernel, band: Band, seconds: Callable[[LinkModel], float], on_arrival: Action
    ) -> None:
        """Queue a transfer on the cell's shared blocks. `seconds` gives its duration if it had them all."""

        def on_carried() -> None:
            # Sharing may have delayed the end of the transfer, so the radio's tail starts again now.
            self.tail.record_transfer(kernel.now, kernel.now)
            kernel.after(self.link.latency_s, on_arrival)

        band.carry(kernel, self, lambda: seconds(self._current_link(kernel.now)), on_carried)

    def _current_link(self, now: float) -> LinkModel:
        """Return the link for the node's current position, unless a fault is slowing it."""
        if self.terminal is not None and self.link is self.normal_link:
            self.link = self.normal_link = self.terminal.uncontended_link(now)
        return self.link


class Port(NetworkInterface):
    """A node's uplink interface, which all its connections share.

    If `local` is given, the node has a second interface that leads to the MQTT broker of its site.
    """

    def __init__(self, link: LinkModel | Terminal, local: LinkModel | None = None, site: str = "") -> None:
        super().__init__(link)
        self.local = NetworkInterface(local) if local is not None else None
        self.site = site if local is not None else ""
        self.is_cut = False
        """Whether an injected fault has taken the link down."""
        self.black_hole_until = 0.0
        """Time until which all traffic is held back without notice to either end."""

    def tail_j(self, now: float) -> float:
        """Return the joules that both radios have spent on tails and promotions so far."""
        return self.tail.joules(now) + (self.local.tail.joules(now) if self.local is not None else 0.0)
