"""Works out which moving nodes of a simulation are in radio range of each other, and for how long they will be.

Nodes in range exchange messages (frames) over a direct link, and all others go through their uplinks to the broker. A
node moves as a `Terminal` of the simulated LTE cell, or along a `Track` from a recorded trace. Positions and velocities
are complex numbers, in metres and metres per second.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from pathlib import Path
from typing import Final

from fog_common.errors import ConfigError
from fog_common.wire.facts import Link
from fog_common.wire.text import format_list, printable
from fog_sim.cell import Terminal
from fog_sim.links import LinkModel, MobilityModel
from fog_sim.position_traces import Track, load_tracks

FOREVER_S: Final = 86_400.0
"""The contact time (how long two nodes stay in range) if they do not move apart, and its upper limit otherwise."""
SENSING_INTERVAL_S: Final = 0.1
"""The maximum age, in seconds, of a node's knowledge of which others are in range."""


def contact_duration_s(offset: complex, relative_velocity: complex, range_m: float) -> float:
    """Return the seconds until a node at this offset and relative velocity leaves the range, if neither turns."""
    speed_squared = abs(relative_velocity) ** 2
    dot_product = (offset * relative_velocity.conjugate()).real
    if speed_squared < 1e-18:
        return FOREVER_S
    # Solve |offset + t * relative_velocity| = range_m for the later time t.
    discriminant = dot_product**2 + speed_squared * (range_m**2 - abs(offset) ** 2)
    return min(FOREVER_S, max(0.0, math.sqrt(discriminant) - dot_product) / speed_squared)


class Mobility:
    """Tracks the positions of moving nodes, and the direct links between those in range of each other."""

    def __init__(self, model: MobilityModel, nodes: Collection[str]) -> None:
        """Load the position trace, if any. Raise ConfigError if it is invalid or lacks one of `nodes`."""
        self.model = model
        self.tracks = load_tracks(Path(model.trace)) if model.trace is not None else {}
        if self.tracks and (missing := [name for name in nodes if name not in self.tracks]):
            traced_nodes = printable(format_list(sorted(self.tracks), 4), 200)
            raise ConfigError(
                f"{model.trace}: no position of {format_list(missing, 4)}, only of {traced_nodes}; "
                "add rows, or rename the nodes in the trace"
            )
        self._movers: dict[str, Terminal | Track] = {}
        self._radios: dict[str, LinkModel] = {}
        self.detour_bytes = 0
        """The bytes that took the uplinks because their sender and receiver were out of each other's range."""

    def add(self, name: str, terminal: Terminal | None, radio: LinkModel) -> None:
        """Register a node. One that is neither in the cell nor in the trace is in nobody's range."""
        if (mover := terminal or self.tracks.get(name)) is not None:
            self._movers[name] = mover
            self._radios[name] = radio

    def takes_direct_link(self, sender: str, receiver: str, size_bytes: int, now: float) -> bool:
        """Whether a frame takes the direct link. If the nodes are out of range, it is counted in `detour_bytes`."""
        if sender == receiver or sender not in self._movers or receiver not in self._movers:
            return False
        direct = abs(self._movers[sender].position(now) - self._movers[receiver].position(now)) <= self.model.range_m
        if not direct:
            self.detour_bytes += size_bytes
        return direct

    def contacts(self, name: str, now: float) -> dict[str, float]:
        """Return the expected contact time in seconds for each node in range, including the node itself."""
        if (node_mover := self._movers.get(name)) is None:
            return {name: FOREVER_S}
        position = node_mover.position(now)
        velocity = node_mover.velocity(now)
        range_m = self.model.range_m
        contact_s = {}
        for other, mover in self._movers.items():
            offset = mover.position(now) - position
            if abs(offset) <= range_m:
                contact_s[other] = contact_duration_s(offset, mover.velocity(now) - velocity, range_m)
        return contact_s

    def links(self, name: str, now: float) -> dict[str, Link]:
        """Return the latency and bandwidth of the direct links that the node reports to the coordinator.

        It reports only those that it expects to last until its next report.
        """
        radios = self._radios
        return {
            other: Link(
                radios[name].latency_s + radios[other].latency_s,
                min(radios[name].up_bytes_s, radios[other].down_bytes_s),
            )
            for other, seconds in self.contacts(name, now).items()
            if other != name and seconds >= self.model.report_s
        }
