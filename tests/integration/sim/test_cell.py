"""An LTE cell: rates from places and fading, resource blocks shared by the nodes that have data to send."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from pathlib import Path
from typing import Literal

import numpy as np
import pytest
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_lab.papers.fixed_fleet import FixedFleet, FixedFleetResult, star_tasks
from fog_sim.cell import Cell
from fog_sim.faults import SLOW_RATE_BYTES_S, Fault, Schedule
from fog_sim.interfaces import Port
from fog_sim.links import LAN, WIRED, CellModel, TierModel, fleet
from fog_sim.shape import Group, nodes_of_groups
from fog_sim.virtual_time import Kernel
from fog_sim.world import Simulation
from fog_testkit.standins.opening import standin_backend

JOB = {
    "name": "cell",
    "method": {"name": "fedavg", "local_steps": 1},
    "model": {"name": "mlp", "hidden": [64]},
    "data": {"name": "digits"},
    "train": {"rounds": 3, "lr": 0.1},
}
AT_ONCE = CellModel(latency_s=0.0)


def ports(count: int, model: CellModel = AT_ONCE, seed: int = 0) -> list[Port]:
    cell = Cell(model, seed)
    return [Port(cell.terminal(f"node-{index}")) for index in range(count)]


def ends(frames: Sequence[tuple[float, Port, float]]) -> list[float]:
    """Times at which the frames are at the eNB. frames: (time, port, its seconds with all resource blocks)."""
    kernel, arrived = Kernel(), [0.0] * len(frames)

    def begin(index: int, port: Port, seconds: float) -> None:
        def arrive() -> None:
            arrived[index] = kernel.now

        port.send(kernel, seconds * port.link.up_bytes_s, arrive)  # type: ignore[arg-type]

    for index, (at, port, seconds) in enumerate(frames):
        kernel.at(at, lambda index=index, port=port, seconds=seconds: begin(index, port, seconds))  # type: ignore[misc]
    kernel.run(1e9)
    return arrived


# -- the channel ---------------------------------------------------------------------------


@pytest.mark.parametrize("distance_m", [5.0, 120.0, 500.0, 20_000.0])
@pytest.mark.parametrize("expectation", ["inside", "outside"])
def test_the_mean_over_fading_is_that_of_a_numerical_integral(
    distance_m: float, expectation: Literal["inside", "outside"]
) -> None:
    """Integrated over the amplitude, which is Rayleigh with a mean square of 1; the model takes the power."""
    width = 1e-5
    amplitude = np.arange(width / 2, 8.0, width)
    weight = 2 * amplitude * np.exp(-(amplitude**2)) * width
    noise_w = 10**-17.4 / 1000 * 200e3
    sinr = 0.01 * amplitude**2 * distance_m**-3.0 / (1e-12 + noise_w)
    bits = np.log2(weight @ (1 + sinr)) if expectation == "inside" else weight @ np.log2(1 + sinr)
    model = CellModel(path_loss=3.0, up_interference_w=1e-12, expectation=expectation)
    assert model.link(distance_m).up_bytes_s == pytest.approx(100 * 200e3 * bits / 8, rel=1e-6)


def test_rates_fall_with_distance_and_the_downlink_is_faster_than_the_uplink() -> None:
    links = [AT_ONCE.link(distance) for distance in (0.0, 10.0, 100.0, 300.0, 500.0)]
    assert links[0] == AT_ONCE.link(1.0)
    for near, far in itertools.pairwise(links):
        assert near.up_bytes_s > far.up_bytes_s and near.down_bytes_s > far.down_bytes_s
    assert all(link.down_bytes_s > link.up_bytes_s for link in links)


def test_nodes_are_uniform_in_the_area() -> None:
    cell = Cell(CellModel(), seed=1)
    positions = np.array([cell.terminal(f"node-{index}").position(0.0) for index in range(4000)])
    within = [float(np.mean(np.abs(positions) < radius)) for radius in (125.0, 250.0, 400.0, 500.0)]
    assert within == pytest.approx([1 / 16, 1 / 4, 16 / 25, 1.0], abs=0.025)
    assert float(np.mean(positions.real > 0)) == pytest.approx(0.5, abs=0.025) == float(np.mean(positions.imag > 0))


def test_positions_follow_from_the_seed_and_the_node_name() -> None:
    def positions(seed: int) -> list[complex]:
        cell = Cell(CellModel(speed_m_s=10.0), seed)
        return [cell.terminal(name).position(now) for name in ("a", "b") for now in (0.0, 1000.0)]

    assert positions(1) == positions(1)
    assert len({*positions(1), *positions(2)}) == 8


def test_a_moving_node_keeps_its_speed_stays_in_the_cell_and_changes_its_rate() -> None:
    terminal = Cell(CellModel(speed_m_s=10.0), seed=0).terminal("node-1")
    positions = [terminal.position(float(now)) for now in range(2000)]
    steps = [abs(to - from_) for from_, to in itertools.pairwise(positions)]
    assert max(steps) == pytest.approx(10.0) and sorted(steps)[100] == pytest.approx(10.0), (
        "shorter only where it turns"
    )
    assert max(map(abs, positions)) <= 500.0

    (port,) = ports(1, CellModel(speed_m_s=10.0, latency_s=0.0))
    kernel, took = Kernel(), []
    for at in (0.0, 20.0, 40.0):
        kernel.at(at, lambda at=at: port.send(kernel, 100_000, lambda: took.append(kernel.now - at)))  # type: ignore[misc]
    kernel.run(60.0)
    assert len({round(seconds, 6) for seconds in took}) == 3


# -- the resource blocks -------------------------------------------------------------------


def test_shares_change_when_flows_begin_and_end() -> None:
    one, two, three = ports(3)
    assert ends([(0.0, one, 1.0), (0.5, two, 0.25)]) == pytest.approx([1.25, 1.0]), "all, half from 0.5 s to 1.0 s, all"
    assert ends([(0.0, one, 1.0), (0.0, two, 1.0), (1.0, three, 0.1)]) == pytest.approx([2.1, 2.1, 1.3]), (
        "half, a third until 1.3 s, half"
    )


def test_the_shares_of_all_active_flows_are_equal_and_sum_to_all_blocks() -> None:
    nodes = ports(7)
    alone = [0.1 * (index + 1) for index in range(7)]
    arrived = ends([(0.0, port, seconds) for port, seconds in zip(nodes, alone, strict=True)])
    assert arrived[0] == pytest.approx(7 * 0.1), "one seventh each, wherever the nodes are"
    assert arrived[-1] == pytest.approx(sum(alone)), "no block is idle and none is given twice"


def test_frames_of_one_node_are_one_flow_and_keep_their_order() -> None:
    one, two = ports(2)
    assert ends([(0.0, one, 0.1), (0.0, one, 0.1), (0.0, one, 0.2), (0.0, two, 0.2)]) == pytest.approx(
        [0.2, 0.4, 0.6, 0.4]
    )


def test_uplink_and_downlink_do_not_share_resource_blocks() -> None:
    one, two = ports(2)
    kernel, arrived = Kernel(), []
    one.send(kernel, 1_000_000, lambda: arrived.append(kernel.now))
    two.receive(kernel, 1_000_000, lambda: arrived.append(kernel.now))
    kernel.run(60.0)
    assert sorted(arrived) == pytest.approx(sorted([1e6 / one.link.up_bytes_s, 1e6 / two.link.down_bytes_s]))


@pytest.mark.parametrize("count", [10, 1000])
def test_the_work_per_flow_does_not_grow_with_the_number_of_flows(count: int, monkeypatch: pytest.MonkeyPatch) -> None:
    distances: list[float] = []
    kernel, nodes, link = Kernel(), ports(count), CellModel.link
    monkeypatch.setattr(CellModel, "link", lambda model, distance: distances.append(distance) or link(model, distance))
    for port in nodes:
        port.send(kernel, 1000, lambda: None)
    kernel.run(1e6)
    assert (len(distances), kernel.events) == (count, 2 * count), "a rate, an end and an arrival for each frame"


# -- in simulations ------------------------------------------------------------------------


def test_a_job_runs_in_a_cell_and_two_runs_are_equal() -> None:
    def run(speed_m_s: float) -> tuple[str, set[float | None]]:
        links = fleet("lte-cell")
        assert links.cell is not None
        world = Simulation(4, replace(links, cell=replace(links.cell, speed_m_s=speed_m_s)), standin_backend, seed=3)
        assert world.run(world.submit(JOB), 600.0)["state"] == "finished"
        return world.digest.hexdigest(), {
            node.profile.bandwidth_bytes_s for name, node in world.nodes.items() if name != "cloud-1"
        }

    digest, rates = run(30.0)
    assert len(rates) == 4, "each node has a place of its own"
    assert (digest, rates) == run(30.0)
    assert digest != run(0.0)[0]


def test_tiers_with_a_link_of_their_own_are_not_in_the_cell() -> None:
    links = replace(fleet("lte-cell"), tiers={"fog": TierModel(link=LAN)})
    world = Simulation(nodes_of_groups([Group("edge", 2), Group("fog")]), links, standin_backend)
    assert [name for name, node in world.nodes.items() if node.port.terminal is not None] == ["edge-1", "edge-2"]


def test_a_slowed_node_of_a_cell_is_slow_for_a_while() -> None:
    world = Simulation(2, fleet("lte-cell"), standin_backend)
    port = world.nodes["node-1"].port
    default = port.link.up_bytes_s
    world.inject(Schedule([Fault(1.0, "slow", "node-1", 5.0)]))
    rates = []
    for until in (3.0, 9.0):
        world.kernel.run(until)
        port.send(world.kernel, 1, lambda: None)
        rates.append(port.link.up_bytes_s)
    assert rates == [SLOW_RATE_BYTES_S, default]


def test_a_fixed_fleet_in_a_wider_cell_takes_longer() -> None:
    def run(model: CellModel) -> FixedFleetResult:
        cell = Cell(model, seed=0)
        far = {task.name: WIRED if task.tier == "cloud" else cell.terminal(task.name) for task in star_tasks(JOB, 5)}
        return FixedFleet(
            JOB, star_tasks(JOB, 5), links=lambda task: (far[task.name], None), backend=standin_backend
        ).run()

    near, wide = run(CellModel(radius_m=50.0)), run(CellModel(radius_m=5000.0))
    assert len(near.history) == len(wide.history) == 3
    assert near.virtual_s < wide.virtual_s


def test_a_links_file_holds_a_cell(tmp_path: Path) -> None:
    file = tmp_path / "cell.yaml"

    def read(text: str) -> CellModel | None:
        file.write_text(text)
        return fleet(str(file)).cell

    assert read("cell: {radius_m: 200, speed_m_s: 1.4}") == CellModel(radius_m=200.0, speed_m_s=1.4)
    for text, error in {
        "cell: {radius: 200}": r"cell.yaml:1: cell.radius: unknown key, did you mean 'radius_m'\?",
        "cell: {radius_m: 0}": r"cell.yaml:1: cell.radius_m: expected a number > 0",
        "spread: 0.1": "link: nodes reach the broker either by a `link` each or by a `cell`",
        "cell: {}\nlink: {up_bytes_s: 1, down_bytes_s: 1, latency_s: 0}": "cell.yaml:2: link: .* give one of the two",
    }.items():
        with pytest.raises(ConfigError, match=error):
            read(text)
