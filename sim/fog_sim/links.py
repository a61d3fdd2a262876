"""The simulator's models of network links, radio cells and node hardware, and their presets.

They make up the file that a user passes to `fogctl sim --links`, and their docstrings are its reference. The built-in
values are defaults, which a user can replace with measured ones.

Nodes talk through an MQTT broker. `d2d` (device to device) is the link within a site. SINR is the signal to
interference and noise ratio. The suffixes are units: `_bytes_s` bytes per second, `_m_s` metres per second, `_j` joules
and `_w` watts.
"""

from __future__ import annotations

import math
from pathlib import Path
from typing import Annotated, Final, Literal

from msgspec import Meta
from msgspec.structs import replace

from fog_common.config import load
from fog_common.energy.hardware import LTE, BoardName, Radio, RadioName, resolve_radio
from fog_common.errors import ConfigError
from fog_common.wire.facts import NodeLink
from fog_common.wire.types import RatioBelowOne, StrictStruct
from fog_learning.job.sections import NonNegative, Positive


class LinkModel(StrictStruct, kw_only=True):
    """Link between a node and its broker, full duplex."""

    up_bytes_s: Positive
    """The rate towards the broker, in bytes per second. The link is full duplex."""
    down_bytes_s: Positive
    """The rate from the broker, in bytes per second."""
    latency_s: NonNegative
    """The one-way latency, in seconds."""
    loss: RatioBelowOne = 0.0
    """The fraction of QoS 0 messages that are lost, for example through overload or reconnects. This is not packet
    loss, which TCP hides.
    """
    radio: RadioName | Radio = "lan"
    """The energy model of the node's network interface: `lan`, `wifi`, `old_wifi`, `lte`, or a section with your own
    figures.
    """

    def facts(self) -> NodeLink:
        """Return the link as a real node would measure and report it."""
        return NodeLink(
            rtt_s=2 * self.latency_s,
            bandwidth_bytes_s=self.up_bytes_s,
            byte_j=resolve_radio(self.radio).end_to_end_j_per_byte / 2,  # the mean of sending and receiving
        )


Dbm = Annotated[float, Meta(ge=-200, le=100)]
RAYLEIGH_QUADRATURE: Final = [(math.exp(t / 4), math.exp(t / 4 - math.exp(t / 4)) / 4) for t in range(-160, 17)]
"""The (power gain, weight) pairs of a quadrature over Rayleigh fading.

The amplitude is Rayleigh distributed, so the power gain is exponential, here with mean 1. The pairs apply the
trapezoidal rule to the logarithm of the gain.
"""


BlockRule = Literal["random", "random_blocks", "proportional_fair", "fastest", "joint"]
Interference = Annotated[float, Meta(ge=0, le=1)]
"""Watts from other cells on a resource block."""


class SchedulerModel(StrictStruct, kw_only=True):
    """In each round, the base station chooses the nodes that send an update, and gives each one resource block."""

    by: BlockRule = "joint"
    """How nodes and blocks are chosen. `joint` chooses both so that as few examples as possible are expected to miss
    the round. `random_blocks` takes the nodes that `joint` would, on random blocks. `random` chooses both at random.
    `proportional_fair` maximises the sum of the nodes' rates, each relative to its recent mean. `fastest` takes as many
    nodes as can send, such that the slowest finishes soonest.
    """
    blocks: Annotated[int, Meta(ge=1, le=1000)] = 6
    """How many of the cell's resource blocks carry updates. This is the largest number of updates in a round."""
    interference_w: tuple[Interference, ...] = ()
    """The interference on each of these blocks, in watts. If it is left out, the values are evenly spaced between 0 and
    twice the cell's `up_interference_w`.
    """
    time_s: Positive | None = None
    """The seconds that a node may spend in a round on receiving, training and sending. If it is left out, there is no
    limit.
    """
    energy_j: Positive | None = None
    """The joules that a node may spend in a round on training and transmit power. If it is left out, there is no limit.
    """
    waterfall_db: Annotated[float, Meta(ge=-100, le=100)] | None = 0.023
    """The SINR, in dB, below which an update is lost. With `null`, no update is lost."""

    def __post_init__(self) -> None:
        if self.interference_w and len(self.interference_w) != self.blocks:
            raise ValueError(
                f"interference_w: {len(self.interference_w)} values for {self.blocks} blocks; give one for each block"
            )

    def interference(self, mean_w: float) -> tuple[float, ...]:
        """Return the interference on each block, by default evenly spaced around `mean_w`."""
        return self.interference_w or tuple(mean_w * (2 * block + 1) / self.blocks for block in range(self.blocks))


class AirModel(StrictStruct, kw_only=True):
    """The nodes send their updates at once, as analog values that add up on the way."""

    cutoff: Annotated[float, Meta(ge=0, le=1e6)] = 0.1
    """A node stays silent in a round if its channel's power gain is below this fraction of the mean gain at the edge of
    the cell. With 0, all nodes send.
    """


class CellModel(StrictStruct, kw_only=True):
    """An LTE cell: nodes in a disc around a base station with the broker. `fogctl docs wireless` has the formula."""

    radius_m: Annotated[float, Meta(gt=0, le=100_000)] = 500.0
    """The radius of the cell, in metres. The nodes start at uniformly random positions in it."""
    speed_m_s: Annotated[float, Meta(ge=0, le=1e3)] = 0.0
    """The speed of the nodes, in metres per second. Each moves straight to one random point after another, without
    pausing. With 0, they stand still.
    """
    bandwidth_hz: Annotated[float, Meta(ge=1, le=1e12)] = 20e6
    """The bandwidth in each direction, in Hz."""
    blocks: Annotated[int, Meta(ge=1, le=10_000)] = 100
    """The number of resource blocks into which the bandwidth is divided."""
    up_dbm: Dbm = 10.0
    """A node's transmit power on each of its resource blocks, in dBm."""
    down_dbm: Dbm = 30.0
    """The base station's transmit power on each resource block, in dBm."""
    noise_dbm_hz: Dbm = -174.0
    """The power spectral density of the noise, in dBm per Hz."""
    path_loss: Annotated[float, Meta(ge=1, le=10)] = 2.0
    """The path-loss exponent, for distances in metres."""
    up_interference_w: Interference = 6e-8
    """The interference from other cells on one resource block at the base station, in watts."""
    down_interference_w: Interference = 1.8e-7
    """The interference from other cells on one resource block at a node, in watts."""
    expectation: Literal["inside", "outside"] = "inside"
    """Where the mean over fading is taken in the formula for the rate. `inside` uses `log2 E(1 + SINR)`. `outside` uses
    `E log2(1 + SINR)`, the ergodic rate, which is lower.
    """
    latency_s: NonNegative = 0.005
    """The one-way latency, in seconds."""
    loss: RatioBelowOne = 0.0
    """The fraction of QoS 0 messages that are lost."""
    radio: RadioName | Radio = "lte"
    """The energy model of the nodes' network interfaces: `lan`, `wifi`, `old_wifi`, `lte`, or a section with your own
    figures.
    """
    scheduler: SchedulerModel | None = None
    """Makes the base station choose in each round which nodes send an update, and give each of them one resource block.
    If it is left out, all nodes that have data to send share all blocks.
    """
    air: AirModel | None = None
    """Turns on over-the-air aggregation: the nodes send their updates at the same time, as analogue signals that add up
    in the channel. It cannot be combined with `scheduler`.
    """

    def __post_init__(self) -> None:
        if self.scheduler is not None and self.air is not None:
            raise ValueError(
                "air: over the air all nodes send on all blocks, which `scheduler` gives to one node each; "
                "remove one of the two"
            )
        if self.scheduler is not None and self.scheduler.blocks > self.blocks:
            raise ValueError(
                f"scheduler.blocks: {self.scheduler.blocks} blocks for updates, "
                f"but the cell has {self.blocks}; lower it"
            )

    def link(self, distance_m: float) -> LinkModel:
        """Return the link of a node at this distance from the base station, if it has all resource blocks."""
        return LinkModel(
            up_bytes_s=self._bytes_s(self.up_dbm, self.up_interference_w, distance_m),
            down_bytes_s=self._bytes_s(self.down_dbm, self.down_interference_w, distance_m),
            latency_s=self.latency_s,
            loss=self.loss,
            radio=self.radio,
        )

    def _bytes_s(self, dbm: float, interference_w: float, distance_m: float) -> float:
        """Return the Shannon rate on all blocks, for a transmit power of `dbm` on each."""
        noise_w = dbm_to_watts(self.noise_dbm_hz) * self.bandwidth_hz / self.blocks
        sinr = dbm_to_watts(dbm) * max(distance_m, 1.0) ** -self.path_loss / (interference_w + noise_w)
        if self.expectation == "inside":
            nats = math.log1p(sinr)
        else:
            nats = sum(weight * math.log1p(sinr * gain) for gain, weight in RAYLEIGH_QUADRATURE)
        return self.bandwidth_hz * nats / math.log(2) / 8


def dbm_to_watts(dbm: float) -> float:
    return float(10 ** (dbm / 10 - 3))


class NodeModel(StrictStruct, kw_only=True):
    """Speed and energy of a simulated node."""

    flops: Positive = 4e9
    """The sustained speed of training, in FLOP/s."""
    disk_bytes_s: Positive = 20e6
    """The speed of writing to the disk, in bytes per second."""
    save_s: NonNegative = 0.01
    """The seconds that writing a checkpoint takes, in addition to the time for its bytes."""
    board: BoardName | None = None
    """The board whose power figures are used. If it is left out, the board depends on the tier, as it does for a real
    agent.
    """
    idle_w: NonNegative | None = None
    """The power at rest, in watts. If it is left out, the board's figure is used."""
    core_w: NonNegative | None = None
    """The additional power of one busy core, in watts. A computation keeps one core busy. If it is left out, the
    board's figure is used.
    """
    op_overhead_s: NonNegative = 1e-3
    """The seconds that each op takes, in addition to the time for its FLOPs."""


class MobilityModel(StrictStruct, kw_only=True):
    """Direct links that follow the nodes' positions."""

    range_m: Annotated[float, Meta(gt=0, le=1e7)]
    """Two nodes have a direct link while they are at most this many metres apart."""
    trace: str | None = None
    """A CSV file with the columns `time_s`, `node`, `x_m` and `y_m`, relative to the folder of this file. If it is left
    out, the nodes move as the `cell` says.
    """
    report_s: Annotated[float, Meta(ge=0.1, le=86_400)] = 5.0
    """How often a node tells the coordinator of changed links, in seconds. It reports only the links that it expects
    to last until its next report.
    """


class TierModel(StrictStruct, kw_only=True):
    """Models of the nodes of one tier, which replace those of the fleet."""

    link: LinkModel | None = None
    """Replaces the top-level `link` or `cell` for this tier."""
    d2d: LinkModel | None = None
    """Replaces the top-level `d2d` for this tier."""
    node: NodeModel | None = None
    """Replaces the top-level `node` for this tier."""


class Fleet(StrictStruct, kw_only=True):
    """The content of a `--links` file."""

    link: LinkModel | None = None
    """Each node's link to the broker. With `d2d`, it carries only the messages that leave the node's site. Set either
    `link` or `cell`.
    """
    cell: CellModel | None = None
    """An LTE cell that the nodes share, instead of a `link` each. The broker is at the base station. Tiers that have
    their own `link` are not in the cell.
    """
    d2d: LinkModel | None = None
    """Each node's link to a broker at its own site, which carries the messages within the site. If it is left out, one
    broker serves all sites.
    """
    bridge: LinkModel | None = None
    """The link between a site's broker and the cloud's, which the whole site shares. It needs `d2d`. Messages that
    leave the site then travel over `d2d` and this link instead of the node's own `link`.
    """
    tiers: dict[Literal["thing", "edge", "fog", "cloud"], TierModel] = {}
    """Different links or hardware for the nodes of single tiers."""
    cloud_link: LinkModel | None = None
    """The link from the cloud node and the coordinator to the broker. If it is left out, it carries 1 GB/s with a
    latency of 0.1 ms.
    """
    node: NodeModel = NodeModel()
    """The speed and power of the nodes."""
    cloud: NodeModel = NodeModel(flops=50e9, disk_bytes_s=200e6)
    """The speed and power of the cloud node."""
    spread: RatioBelowOne = 0.0
    """Makes the nodes differ: their speeds and link rates are multiplied by random factors between 1 - `spread` and 1 +
    `spread`, drawn with the seed. In a cell, the rates depend on the nodes' positions instead.
    """
    mobility: MobilityModel | None = None
    """Makes `d2d` a direct link between nodes that are in range of each other, in place of a broker at each site. All
    other messages take the nodes' own links.
    """

    def __post_init__(self) -> None:
        if (self.link is None) == (self.cell is None):
            raise ValueError(
                "link: nodes reach the broker either by a `link` each or by a `cell` that they share; "
                "give one of the two"
            )
        if self.mobility is not None and (self.d2d is None or self.bridge is not None):
            raise ValueError(
                "mobility: nodes that move need `d2d`, the link between those in range, and can have no `bridge`"
            )
        if self.mobility is not None and self.cell is None and self.mobility.trace is None:
            raise ValueError("mobility: the positions come from a `cell` or from `mobility.trace`; give one of the two")
        if self.mobility is not None and self.cell is not None and (self.cell.scheduler or self.cell.air):
            raise ValueError(
                "mobility: with `cell.scheduler` or `cell.air` all updates go to the base station; "
                "remove one of the two"
            )
        if self.bridge is not None and self.d2d is None:
            raise ValueError("bridge: a bridge joins brokers of sites; set `d2d`, the link by which nodes reach theirs")


_WIFI = LinkModel(up_bytes_s=3e6, down_bytes_s=4e6, latency_s=0.004, radio="wifi")
_LTE = LinkModel(up_bytes_s=LTE.send_bytes_s, down_bytes_s=LTE.receive_bytes_s, latency_s=0.04, radio="lte")
LAN = LinkModel(up_bytes_s=100e6, down_bytes_s=100e6, latency_s=0.0003)
# docs/how-to/simulate.md gives the sources of these figures.
PRESETS: dict[str, Fleet] = {
    "lan": Fleet(link=LAN),
    "wifi": Fleet(link=_WIFI, spread=0.3),
    "lte": Fleet(link=_LTE, spread=0.4),
    "lte-cell": Fleet(cell=CellModel()),
    # every node has a mobile uplink of its own, and WiFi to its neighbours; fog nodes are wired
    "fog": Fleet(
        link=_LTE,
        d2d=_WIFI,
        tiers={"fog": TierModel(link=LAN, d2d=LAN, node=NodeModel(flops=2e10, disk_bytes_s=100e6))},
        spread=0.3,
    ),
    # sites with a broker of their own that is bridged over one mobile uplink; WiFi inside
    "sites": Fleet(link=_WIFI, d2d=_WIFI, bridge=_LTE, spread=0.3),
    # pedestrians in a cell, with WiFi to those in range
    "mobile": Fleet(cell=CellModel(radius_m=200.0, speed_m_s=1.5), d2d=_WIFI, mobility=MobilityModel(range_m=100.0)),
}
WIRED = LinkModel(up_bytes_s=1e9, down_bytes_s=1e9, latency_s=0.0001)
"""Link of the cloud and the coordinator to the broker, unless a file gives another."""


def fleet(name: str) -> Fleet:
    """Return the models of all links and nodes, from the preset with this name or the YAML file at this path.

    Raise ConfigError if it is neither.
    """
    if name in PRESETS:
        return PRESETS[name]
    if Path(name).is_file():
        loaded = load(Path(name), Fleet)
        if loaded.mobility is None or loaded.mobility.trace is None:
            return loaded
        trace_path = Path(name).parent / Path(loaded.mobility.trace).expanduser()
        return replace(loaded, mobility=replace(loaded.mobility, trace=str(trace_path)))
    raise ConfigError(f"links {name!r}: neither a preset ({', '.join(PRESETS)}) nor a file")
