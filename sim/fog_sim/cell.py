"""A simulated LTE cell, with the movement of its nodes and the radio resource blocks that they share.

A simulation has one `Cell`, and a `Terminal` for each node in it. A frame is one message on the link, and a flow is one
node's stream of frames.

The blocks are shared by proportional fairness, which maximises the sum of the logarithms of the nodes' mean rates. For
r blocks of rate c each, log(r c) = log r + log c. So the best shares do not depend on c, and are equal among the nodes
that have data to send.
"""

from __future__ import annotations

import cmath
import heapq
import math
import random
from collections import deque
from collections.abc import Callable

from msgspec import Struct

from fog_sim.links import CellModel, LinkModel
from fog_sim.position_traces import Track
from fog_sim.virtual_time import Kernel, Timer


class Band:
    """The resource blocks of one direction, modelled as a processor-sharing queue.

    The n flows that have frames to send share the blocks equally at all times. A frame that would take s seconds with
    all blocks ends once its flow has received s seconds of service. Every active flow receives service at the rate
    1/n, so a single counter, `_service_s`, tracks them all. No frame's end has to be recomputed when a flow starts or
    stops.
    """

    def __init__(self) -> None:
        self._queues: dict[object, deque[tuple[Callable[[], float], Callable[[], object]]]] = {}
        """The frames of each active flow, with the one being transmitted first. Idle flows are removed."""
        self._frame_ends: list[tuple[float, int, object]] = []
        """A heap of (the value of `_service_s` at which a flow's first frame ends, a tie-breaker, the flow)."""
        self._service_s = 0.0
        """The service, in seconds of the full band, that a flow would have received if it had always been active."""
        self._updated_at = 0.0
        self._order = 0
        self._timer: Timer | None = None

    def carry(self, kernel: Kernel, flow: object, seconds: Callable[[], float], done: Callable[[], object]) -> None:
        """Queue a frame behind the earlier ones of its flow, and call `done` when it has been transmitted.

        `seconds` is called when the frame begins, and returns how long it would take with all blocks.
        """
        if flow in self._queues:
            self._queues[flow].append((seconds, done))
            return
        self._advance(kernel.now)
        self._queues[flow] = deque([(seconds, done)])
        self._begin_frame(flow)
        self._schedule(kernel)

    def _advance(self, now: float) -> None:
        if self._queues:
            self._service_s += (now - self._updated_at) / len(self._queues)
        self._updated_at = now

    def _begin_frame(self, flow: object) -> None:
        self._order += 1
        seconds, _ = self._queues[flow][0]
        heapq.heappush(self._frame_ends, (self._service_s + seconds(), self._order, flow))

    def _schedule(self, kernel: Kernel) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self._frame_ends:
            next_end_s, _, _ = self._frame_ends[0]
            wait_s = (next_end_s - self._service_s) * len(self._queues)
            self._timer = kernel.after(wait_s, lambda: self._end_frame(kernel))

    def _end_frame(self, kernel: Kernel) -> None:
        self._advance(kernel.now)
        self._service_s, _, flow = heapq.heappop(self._frame_ends)
        queue = self._queues[flow]
        _, done = queue.popleft()
        if queue:
            self._begin_frame(flow)
        else:
            del self._queues[flow]
        self._schedule(kernel)
        done()


class BlockAllowance(Struct):
    """The bytes that a node may still send on a dedicated resource block, and the rate on that block."""

    remaining_bytes: int
    bytes_s: float
    carried_bytes: int = 0

    def take(self, size: int) -> int:
        """Charge a frame to the allowance, and return how many of its bytes fit."""
        size = min(size, self.remaining_bytes)
        self.remaining_bytes -= size
        self.carried_bytes += size
        return size


class Cell:
    """The radio parameters of a cell (`model`), and the uplink and downlink bands that its nodes share."""

    def __init__(self, model: CellModel, seed: int) -> None:
        self.model = model
        self.seed = seed
        self.up = Band()
        self.down = Band()

    def terminal(self, name: str, track: Track | None = None) -> Terminal:
        """Create a node in the cell. Without a track (a recorded path), its moves depend on the seed and its name."""
        return Terminal(self, name, track)


class Terminal:
    """A node in a cell, which follows a track or moves between random waypoints.

    The times passed to its methods must never decrease.
    """

    def __init__(self, cell: Cell, name: str, track: Track | None = None) -> None:
        self.cell = cell
        self._track = track
        self._random = random.Random(f"{name}-cell-{cell.seed}")
        self._from = self._to = self._random_point()
        self._departed_at = self._arrives_at = 0.0

    def _random_point(self) -> complex:
        """Draw a point uniformly from the cell's disc, in which radius r encloses (r / radius_m)^2 of the area."""
        radius_m = self.cell.model.radius_m * math.sqrt(self._random.random())
        angle = self._random.uniform(0.0, math.tau)
        return cmath.rect(radius_m, angle)

    def position(self, now: float) -> complex:
        """Return the metres from the base station, with east as the real part and north as the imaginary part."""
        if self._track is not None:
            return self._track.position(now)
        speed = self.cell.model.speed_m_s
        if not speed:
            return self._from
        while now >= self._arrives_at:
            self._from, self._to = self._to, self._random_point()
            self._departed_at = self._arrives_at
            self._arrives_at += abs(self._to - self._from) / speed
        return self._from + (self._to - self._from) * (now - self._departed_at) / (self._arrives_at - self._departed_at)

    def velocity(self, now: float) -> complex:
        """Return the velocity in metres per second, as a complex number like the position."""
        if self._track is not None:
            return self._track.velocity(now)
        self.position(now)  # advances to the current pair of waypoints
        return (self._to - self._from) / (self._arrives_at - self._departed_at) if self._arrives_at else 0j

    def uncontended_link(self, now: float) -> LinkModel:
        """Return the link that the node would have at this time if it had all resource blocks."""
        return self.cell.model.link(abs(self.position(now)))
