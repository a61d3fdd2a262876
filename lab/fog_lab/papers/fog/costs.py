"""Computes the bytes, seconds and joules of a round, for the comparison of fog learning with federated learning.

A GridPoint is one compared configuration: a star, or a tree of devices, edge nodes and cloud (Hosseinalipour et al.
2020). Its wiring gives that shape and the kind of link, and its schedule the size of the clusters. One simulated round
is enough, because no node fails and so all rounds cost the same. A radio spends extra energy on waking up (promotion)
and on staying awake after a transfer (the tail).
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from fog_common.energy.hardware import RADIOS, Radio
from fog_common.energy.radio_tail import RadioTail
from fog_lab.papers.fixed_fleet import FixedFleet, FixedFleetResult, FixedTask, star_tasks
from fog_lab.papers.fog.grid import GridPoint, LinkName, Workload
from fog_sim.links import LinkModel

LATENCY_S: Final[dict[LinkName, float]] = {"wifi": 0.003, "lan": 0.001, "lte": 0.04}
"""The one-way latency between a node and its broker."""


class RoundCost(Struct, frozen=True, kw_only=True):
    """The cost of one cloud round. Bytes are full frames in both directions, counted once per receiver. Joules are
    summed over the devices.
    """

    seconds: float
    cloud_bytes: int
    above_device_bytes: int
    """All bytes except those between two devices."""
    all_bytes: int
    work_j: float
    """The energy of computing, and of the radios while they transfer bytes."""
    lone_tail_j: float
    """The energy of promotions and full tails in a round that finds the radios asleep."""
    next_tail_j: float
    """The promotion and tail energy that another round adds if it follows immediately."""
    idle_j: float
    """The energy that the devices draw at rest."""

    def totals(self, rounds: int) -> dict[str, float]:
        """Return the bytes by kind of traffic and the joules by energy model, for `rounds` >= 1 rounds.

        "energy_per_byte" is a total too: that of the model in which a radio uses energy only for the bytes it moves.
        """
        with_radio_states_j = rounds * self.work_j + self.lone_tail_j + (rounds - 1) * self.next_tail_j
        return {
            "uplink": rounds * self.cloud_bytes,
            "above_device": rounds * self.above_device_bytes,
            "all_traffic": rounds * self.all_bytes,
            "energy_per_byte": rounds * self.work_j,
            "energy": with_radio_states_j,
            "energy_rounds_apart": rounds * (self.work_j + self.lone_tail_j),
            "energy_with_idle": with_radio_states_j + rounds * self.idle_j,
        }


class _RecordedTail(RadioTail):
    """Keeps a radio's times on air, so that its round can be repeated."""

    def __init__(self, radio: Radio) -> None:
        super().__init__(radio)
        self.radio = radio
        self.on_air: list[tuple[float, float]] = []

    def record_transfer(self, now: float, until: float) -> None:
        super().record_transfer(now, until)
        self.on_air.append((now, until))

    def joules_over_rounds(self, rounds: int, round_s: float) -> float:
        """Joules of promotions and tails of consecutive rounds, until the radio sleeps again."""
        tail = RadioTail(self.radio)
        last_end = 0.0
        transfers = [(start + k * round_s, end + k * round_s) for k in range(rounds) for start, end in self.on_air]
        for start, end in sorted(transfers):
            tail.record_transfer(start, end)
            last_end = max(last_end, end)
        return tail.joules(last_end + self.radio.tail_s)


def build_fleet(workload: Workload, point: GridPoint, rounds: int, seed: int = 0) -> FixedFleet:
    """Return the simulated nodes for the point's job. Edge nodes and cloud use Ethernet.

    With the shape "edge on site", each edge node is in the local network (the site) of its devices. Otherwise the edge
    nodes share a site of their own, and the devices reach them over LTE.
    """
    wiring = point.wiring
    size = point.schedule.size
    spec = workload.spec(point.schedule, rounds, seed)
    if wiring.shape == "star":
        tasks = star_tasks(spec, workload.clusters * size)
    else:
        tasks = workload.tree_tasks(size, on_site=wiring.shape == "edge on site")

    def links(task: FixedTask) -> tuple[LinkModel, LinkModel | None]:
        """Return a node's link to other sites, and its separate link inside its site, if it has one."""
        if task.slot < 0:  # it has no training data, so it is an edge node or the cloud
            return _link("lan"), _link("lan")
        if wiring.shape == "star" or wiring.link == "lte":  # one radio, so one tail
            return _link(wiring.link), None
        return _link("lte"), _link(wiring.link)

    return FixedFleet(spec, tasks, links=links, seed=seed)


def simulate_round_cost(workload: Workload, point: GridPoint) -> RoundCost:
    """Simulate the first round of seed 0."""
    fixed_fleet = build_fleet(workload, point, 1)
    devices = [node for name, node in fixed_fleet.nodes.items() if name.startswith("trainer")]
    # `port` is a node's network interface to other sites, and `port.local` the one inside its site, if any.
    tails = {
        interface: _RecordedTail(interface.radio)
        for node in devices
        for interface in (node.port, node.port.local)
        if interface is not None
    }
    for interface, tail in tails.items():
        interface.tail = tail
    run = fixed_fleet.run()
    seconds = run.history[0].closed_at
    one_round_j, two_rounds_j = (
        sum(tail.joules_over_rounds(rounds, seconds) for tail in tails.values()) for rounds in (1, 2)
    )
    cloud, above_device, all_bytes = _traffic(point, run)
    return RoundCost(
        seconds=seconds,
        cloud_bytes=cloud,
        above_device_bytes=above_device,
        all_bytes=all_bytes,
        work_j=sum(node.op_joules for node in devices) + sum(interface.transfer_j for interface in tails),
        lone_tail_j=one_round_j,
        next_tail_j=two_rounds_j - one_round_j,
        idle_j=seconds * sum(node.board.idle_w for node in devices),  # `board` describes the hardware
    )


def _traffic(point: GridPoint, run: FixedFleetResult) -> tuple[int, int, int]:
    """Return the bytes to and from the cloud, all bytes except those between two devices, and the total.

    `run.near` has each node's traffic inside its site, and `run.far` the rest.
    """
    all_bytes = sum(traffic.received for traffic in (*run.far.values(), *run.near.values()))
    if point.wiring.shape == "star":
        return all_bytes, all_bytes, all_bytes
    edges = [name for name in run.far if name.startswith("aggregator")]
    # Where edge nodes share a site, a frame between two of them passes the interfaces of both, so count it on receipt.
    in_site_bytes = sum(
        run.near[name].total if point.wiring.shape == "edge on site" else run.near[name].received for name in edges
    )
    return run.far["server"].total, sum(run.far[name].total for name in edges) + in_site_bytes, all_bytes


def _link(name: LinkName) -> LinkModel:
    return LinkModel(
        up_bytes_s=RADIOS[name].send_bytes_s,
        down_bytes_s=RADIOS[name].receive_bytes_s,
        latency_s=LATENCY_S[name],
        radio=name,
    )
