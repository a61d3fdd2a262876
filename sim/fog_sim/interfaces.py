"""Network interfaces in virtual time: their queues, their bytes and the joules of their radios."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from fog_common.energy.hardware import resolve_radio
from fog_common.energy.model import EnergyBreakdown
from fog_common.energy.radio_tail import RadioTail
from fog_sim.cell import Band, BlockAllowance, Terminal
from fog_sim.links import LinkModel
from fog_sim.virtual_time import Action, Kernel


class NetworkInterface:
    """One interface, full duplex: each direction is a queue, first in, first out. In a cell, `link` is that of a node with all blocks, and
    the radio counts as in its tail while other nodes have them."""

    def __init__(self, link: LinkModel | Terminal) -> None:
        self.terminal = link if isinstance(link, Terminal) else None
        self.link = self.normal_link = link.uncontended_link(0.0) if isinstance(link, Terminal) else link
        self.radio = resolve_radio(self.link.radio)
        self.up_free_at = 0.0
        self.down_free_at = 0.0
        self.sent_bytes = 0
        self.received_bytes = 0
        self.transfer_j = 0.0
        """Joules of all bytes and of their time on air."""
        self.tail = RadioTail(self.radio)
        self.allowance: BlockAllowance | None = None
        """Of the terminal's last grant."""
        self._block_free_at = 0.0

    def send(
        self,
        kernel: Kernel,
        size: int,
        on_arrival: Action,
        energy_account: EnergyBreakdown | None = None,
        is_task_data: bool = False,
    ) -> None:
        """Send bytes; `on_arrival` runs when the last one is at the other end. payer: joules of the sending process.

        of_task: the bytes take the terminal's own block as far as its allowance goes; later frames wait behind them.
        """
        shared_bytes, block_s = size, 0.0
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
            kernel.at(self.up_free_at + self.link.latency_s, on_arrival)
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
        """Count the joules of an analog transmission, which has no bytes."""
        joules = radiated_j + self.radio.send_joules(0, seconds)
        self.transfer_j += joules
        energy_account.send += joules
        self.tail.record_transfer(kernel.now, kernel.now + seconds)

    def receive(
        self, kernel: Kernel, size: int, on_arrival: Action, energy_account: EnergyBreakdown | None = None
    ) -> None:
        """Receive bytes, as of `send`."""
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
        def on_carried() -> None:
            self.tail.record_transfer(kernel.now, kernel.now)
            kernel.after(self.link.latency_s, on_arrival)

        band.carry(kernel, self, lambda: seconds(self._current_link(kernel.now)), on_carried)

    def _current_link(self, now: float) -> LinkModel:
        """The link where the terminal is now, unless a fault slows it."""
        if self.terminal is not None and self.link is self.normal_link:
            self.link = self.normal_link = self.terminal.uncontended_link(now)
        return self.link


class Port(NetworkInterface):
    """A node's network interface, shared by all its connections; with `local`, a second one to the broker of its site."""

    def __init__(self, link: LinkModel | Terminal, local: LinkModel | None = None, site: str = "") -> None:
        super().__init__(link)
        self.local = NetworkInterface(local) if local is not None else None
        self.site = site if local is not None else ""
        self.is_cut = False
        self.black_hole_until = 0.0
        """Time until which frames are held back without notice to either end."""

    def tail_j(self, now: float) -> float:
        """Joules of the tails and promotions of both radios so far."""
        return self.tail.joules(now) + (self.local.tail.joules(now) if self.local is not None else 0.0)
