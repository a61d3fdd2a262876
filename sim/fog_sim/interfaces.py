"""Network interfaces in virtual time: their queues, their bytes and the joules of their radios."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from fog_common.energy.hardware import radio_of
from fog_common.energy.model import Parts
from fog_common.energy.radio_tail import Tail
from fog_sim.cell import Allowance, Band, Terminal
from fog_sim.links import LinkModel
from fog_sim.virtual_time import Action, Kernel


class Lane:
    """One interface, full duplex: each direction is a queue, first in, first out. In a cell, `link` is that of a node with all blocks, and
    the radio counts as in its tail while other nodes have them."""

    def __init__(self, link: LinkModel | Terminal) -> None:
        self.terminal = link if isinstance(link, Terminal) else None
        self.link = self.usual = link.alone(0.0) if isinstance(link, Terminal) else link
        self.radio = radio_of(self.link.radio)
        self.up_free = 0.0
        self.down_free = 0.0
        self.sent_bytes = 0
        self.received_bytes = 0
        self.transfer_j = 0.0
        """Joules of all bytes and of their time on air."""
        self.tail = Tail(self.radio)
        self.allowance: Allowance | None = None
        """Of the terminal's last grant."""
        self._block_free = 0.0

    def send(self, kernel: Kernel, size: int, arrive: Action, payer: Parts | None = None, of_task: bool = False) -> None:
        """Send bytes; `arrive` runs when the last one is at the other end. payer: joules of the sending process.

        of_task: the bytes take the terminal's own block as far as its allowance goes; later frames wait behind them.
        """
        shared, block_s = size, 0.0
        if of_task and self.allowance is not None:
            shared -= self.allowance.take(size)
            block_s = (size - shared) / self.allowance.bytes_s
        seconds = block_s + shared / self.link.up_bytes_s
        joules = self.radio.sending(size, seconds)
        self.sent_bytes += size
        self.transfer_j += joules
        if payer is not None:
            payer.send += joules
        self.up_free = max(self.up_free, kernel.now) + seconds
        self.tail.connected(kernel.now, self.up_free)
        if self.terminal is None:
            kernel.at(self.up_free + self.link.latency_s, arrive)
            return
        share = partial(self._share, kernel, self.terminal.cell.up, lambda link: shared / link.up_bytes_s, arrive)
        if self.allowance is None:
            share()
        else:
            self._block_free = max(self._block_free, kernel.now) + block_s
            kernel.at(self._block_free, share)

    def emit(self, kernel: Kernel, seconds: float, radiated_j: float, payer: Parts) -> None:
        """Count the joules of an analog transmission, which has no bytes."""
        joules = radiated_j + self.radio.sending(0, seconds)
        self.transfer_j += joules
        payer.send += joules
        self.tail.connected(kernel.now, kernel.now + seconds)

    def receive(self, kernel: Kernel, size: int, arrive: Action, payer: Parts | None = None) -> None:
        """Receive bytes, as of `send`."""
        seconds = size / self.link.down_bytes_s
        joules = self.radio.receiving(size, seconds)
        self.received_bytes += size
        self.transfer_j += joules
        if payer is not None:
            payer.receive += joules
        self.down_free = max(self.down_free, kernel.now) + seconds
        self.tail.connected(kernel.now, self.down_free)
        if self.terminal is None:
            kernel.at(self.down_free + self.link.latency_s, arrive)
        else:
            self._share(kernel, self.terminal.cell.down, lambda link: size / link.down_bytes_s, arrive)

    def _share(self, kernel: Kernel, band: Band, seconds: Callable[[LinkModel], float], arrive: Action) -> None:
        def carried() -> None:
            self.tail.connected(kernel.now, kernel.now)
            kernel.after(self.link.latency_s, arrive)

        band.carry(kernel, self, lambda: seconds(self._present(kernel.now)), carried)

    def _present(self, now: float) -> LinkModel:
        """The link where the terminal is now, unless a fault slows it."""
        if self.terminal is not None and self.link is self.usual:
            self.link = self.usual = self.terminal.alone(now)
        return self.link


class Port(Lane):
    """A node's network interface, shared by all its connections; with `local`, a second one to the broker of its site."""

    def __init__(self, link: LinkModel | Terminal, local: LinkModel | None = None, site: str = "") -> None:
        super().__init__(link)
        self.local = Lane(local) if local is not None else None
        self.site = site if local is not None else ""
        self.cut = False
        self.dark_until = 0.0
        """Time until which frames are held back without notice to either end."""

    def tail_j(self, now: float) -> float:
        """Joules of the tails and promotions of both radios so far."""
        return self.tail.joules(now) + (self.local.tail.joules(now) if self.local is not None else 0.0)
