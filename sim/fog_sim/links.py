"""Models of links and nodes. Figures are defaults that measured ones may replace (`--links FILE`); every result is labelled simulated."""

from __future__ import annotations

import math
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final, Literal

from msgspec import Meta, Struct

from fog_common.config import load
from fog_common.deprecation import old_names
from fog_common.energy.hardware import LTE, BoardName, Radio, RadioName, radio_of
from fog_common.errors import ConfigError
from fog_common.facts import NodeLink
from fog_learning.job.sections import NotNegative, Positive


class LinkModel(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Link between a node and its broker, full duplex."""

    up_bytes_s: Positive
    down_bytes_s: Positive
    latency_s: NotNegative
    """Latency of one way."""
    loss: Annotated[float, Meta(ge=0, lt=1)] = 0.0
    """Fraction of QoS 0 frames that are lost, e.g. by overload and reconnects (TCP hides single losses)."""
    radio: RadioName | Radio = "lan"
    """Power of the node's interface: a radio of fog_common.energy.hardware, or its figures."""

    def facts(self) -> NodeLink:
        """The link as an agent measures and configures it."""
        return NodeLink(rtt_s=2 * self.latency_s, bandwidth_bytes_s=self.up_bytes_s, byte_j=radio_of(self.radio).pair_j / 2)


Dbm = Annotated[float, Meta(ge=-200, le=100)]
FADING: Final = [(math.exp(t / 4), math.exp(t / 4 - math.exp(t / 4)) / 4) for t in range(-160, 17)]
"""(power gain, weight) of a quadrature over Rayleigh fading: the amplitude is Rayleigh, so its square is exponential, here with mean 1.
Trapezoids over the gain's logarithm."""


BlockRule = Literal["random", "random_blocks", "proportional_fair", "fastest", "joint"]
Interference = Annotated[float, Meta(ge=0, le=1)]
"""Watts from other cells on a resource block."""


class SchedulerModel(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The eNB gives each round's updates a resource block each (docs/methods/wireless.md)."""

    by: BlockRule = "joint"
    blocks: Annotated[int, Meta(ge=1, le=1000)] = 6
    """Of the cell's blocks, for updates: the most nodes of a round."""
    interference_w: tuple[Interference, ...] = ()
    """On each of them; (): evenly spaced between 0 and twice the cell's `up_interference_w`."""
    time_s: Positive | None = None
    """Budget of a node in a round, to receive, train and send."""
    energy_j: Positive | None = None
    """Budget of a node in a round, for its training and the energy that it radiates."""
    waterfall_db: Annotated[float, Meta(ge=-100, le=100)] | None = 0.023
    """SINR below which an update is lost. None: no update is lost."""

    def __post_init__(self) -> None:
        if self.interference_w and len(self.interference_w) != self.blocks:
            raise ValueError(f"interference_w: {len(self.interference_w)} values for {self.blocks} blocks; give one for each block")

    def interference(self, mean_w: float) -> tuple[float, ...]:
        return self.interference_w or tuple(mean_w * (2 * block + 1) / self.blocks for block in range(self.blocks))


class AirModel(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The nodes send their updates at once, as analog values that add up on the way (docs/methods/wireless.md)."""

    cutoff: Annotated[float, Meta(ge=0, le=1e6)] = 0.1
    """A node is silent in a round in which its power gain is below this fraction of the mean gain at the cell's edge. 0: all send."""


class CellModel(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An LTE cell: nodes in a disc around the eNB, where the broker is. Formula and sources: docs/how-to/simulate.md."""

    radius_m: Annotated[float, Meta(gt=0, le=1e5)] = 500.0
    speed_m_s: Annotated[float, Meta(ge=0, le=1e3)] = 0.0
    """Speed of the nodes, each on its way to one random point of the disc after another (random waypoint, without pauses). 0: they stay."""
    bandwidth_hz: Annotated[float, Meta(ge=1, le=1e12)] = 20e6
    """Each way."""
    blocks: Annotated[int, Meta(ge=1, le=10_000)] = 100
    """Resource blocks, into which the bandwidth is divided."""
    up_dbm: Dbm = 10.0
    """Power of a node on each of its resource blocks."""
    down_dbm: Dbm = 30.0
    """Power of the eNB on each resource block."""
    noise_dbm_hz: Dbm = -174.0
    path_loss: Annotated[float, Meta(ge=1, le=10)] = 2.0
    """Exponent of the distance in metres."""
    up_interference_w: Interference = 6e-8
    """Power from other cells on a resource block, at the eNB."""
    down_interference_w: Interference = 1.8e-7
    """The same at a node."""
    expectation: Literal["inside", "outside"] = "inside"
    """Place of the mean over fading: inside is log2 E(1 + SINR), outside E log2(1 + SINR), the ergodic rate, which is lower."""
    latency_s: NotNegative = 0.005
    """Latency of one way."""
    loss: Annotated[float, Meta(ge=0, lt=1)] = 0.0
    """As of a link."""
    radio: RadioName | Radio = "lte"
    scheduler: SchedulerModel | None = None
    """None: all nodes that have data to send share all blocks."""
    air: AirModel | None = None
    """None: updates are digital."""

    def __post_init__(self) -> None:
        if self.scheduler is not None and self.air is not None:
            raise ValueError("air: over the air all nodes send on all blocks, which `scheduler` gives to one node each; remove one of the two")
        if self.scheduler is not None and self.scheduler.blocks > self.blocks:
            raise ValueError(f"scheduler.blocks: {self.scheduler.blocks} blocks for updates, but the cell has {self.blocks}; lower it")

    def link(self, distance_m: float) -> LinkModel:
        """Link of a node at this distance from the eNB while it has all resource blocks."""
        return LinkModel(
            up_bytes_s=self._bytes_s(self.up_dbm, self.up_interference_w, distance_m),
            down_bytes_s=self._bytes_s(self.down_dbm, self.down_interference_w, distance_m),
            latency_s=self.latency_s,
            loss=self.loss,
            radio=self.radio,
        )

    def _bytes_s(self, dbm: float, interference_w: float, distance_m: float) -> float:
        noise_w = watts(self.noise_dbm_hz) * self.bandwidth_hz / self.blocks
        sinr = watts(dbm) * max(distance_m, 1.0) ** -self.path_loss / (interference_w + noise_w)
        inside = self.expectation == "inside"
        nats = math.log1p(sinr) if inside else sum(weight * math.log1p(sinr * gain) for gain, weight in FADING)
        return self.bandwidth_hz * nats / math.log(2) / 8


def watts(dbm: float) -> float:
    return float(10 ** (dbm / 10 - 3))


class NodeModel(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Speed and energy of a simulated node."""

    flops: Positive = 4e9
    """Sustained FLOP/s of training."""
    disk_bytes_s: Positive = 20e6
    save_s: NotNegative = 0.01
    """Fixed cost of a durable Save."""
    board: BoardName | None = None
    """A board of fog_common.energy.hardware; None: by the tier, as for an agent. An op keeps one core busy."""
    idle_w: NotNegative | None = None
    """Watts at rest, and further watts of a busy core; None: the board's."""
    core_w: NotNegative | None = None
    op_overhead_s: NotNegative = 1e-3


class Station(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Models of the nodes of one tier, which replace those of the fleet."""

    link: LinkModel | None = None
    d2d: LinkModel | None = None
    node: NodeModel | None = None


class Fleet(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The content of a `--links` file."""

    link: LinkModel | None = None
    """Link of a node to the broker; with `d2d` only for messages that leave its site."""
    cell: CellModel | None = None
    """Cell that the nodes share, instead of `link`. Tiers with a `link` of their own are not in it."""
    d2d: LinkModel | None = None
    """Link of a node to the broker of its site, for messages inside the site. None: one broker serves all sites."""
    bridge: LinkModel | None = None
    """Link between a site's broker and the cloud's, shared by the whole site: messages that leave the site take `d2d`, then this link. None:
    they take each node's own `link`. Needs `d2d`."""
    tiers: dict[Literal["thing", "edge", "fog", "cloud"], Station] = {}
    cloud_link: LinkModel | None = None
    node: NodeModel = NodeModel()
    cloud: NodeModel = NodeModel(flops=50e9, disk_bytes_s=200e6)
    spread: Annotated[float, Meta(ge=0, lt=1)] = 0.0
    """Nodes' speed and rates are drawn from [1 - spread, 1 + spread] x the model, by the seed; in a cell the rates follow from the places."""

    def __post_init__(self) -> None:
        if (self.link is None) == (self.cell is None):
            raise ValueError("link: nodes reach the broker either by a `link` each or by a `cell` that they share; give one of the two")
        if self.bridge is not None and self.d2d is None:
            raise ValueError("bridge: a bridge joins brokers of sites; say with `d2d` how nodes reach theirs")


_WIFI = LinkModel(up_bytes_s=3e6, down_bytes_s=4e6, latency_s=0.004, radio="wifi")
_LTE = LinkModel(up_bytes_s=LTE.send_bytes_s, down_bytes_s=LTE.receive_bytes_s, latency_s=0.04, radio="lte")
LAN = LinkModel(up_bytes_s=100e6, down_bytes_s=100e6, latency_s=0.0003)
PRESETS: dict[str, Fleet] = {
    # sources of the figures: docs/how-to/simulate.md
    "lan": Fleet(link=LAN),
    "wifi": Fleet(link=_WIFI, spread=0.3),
    "lte": Fleet(link=_LTE, spread=0.4),
    "lte-cell": Fleet(cell=CellModel()),
    # every node has a mobile uplink of its own, and WiFi to its neighbours; fog nodes are wired
    "fog": Fleet(link=_LTE, d2d=_WIFI, tiers={"fog": Station(link=LAN, d2d=LAN, node=NodeModel(flops=2e10, disk_bytes_s=100e6))}, spread=0.3),
    # sites with a broker of their own that is bridged over one mobile uplink; WiFi inside
    "sites": Fleet(link=_WIFI, d2d=_WIFI, bridge=_LTE, spread=0.3),
}
WIRED = LinkModel(up_bytes_s=1e9, down_bytes_s=1e9, latency_s=0.0001)
"""Link of the cloud and the coordinator to the broker, unless a file gives another."""


def fleet(name: str) -> Fleet:
    """A preset by name, or the content of a YAML file. ConfigError for neither."""
    if name in PRESETS:
        return PRESETS[name]
    if Path(name).is_file():
        return load(Path(name), Fleet)
    raise ConfigError(f"links {name!r}: neither a preset ({', '.join(PRESETS)}) nor a file")


if not TYPE_CHECKING:
    __getattr__ = old_names(__name__)
