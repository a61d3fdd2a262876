"""Over-the-air computation: the channel beside its formulas, and jobs beside the written-out rule."""

from __future__ import annotations

import json
import math
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace

from fog_common.energy.hardware import LTE
from fog_common.errors import ConfigError, OpError
from fog_common.wire.api.requests import ReadJob
from fog_learning.core.arrays import Arrays
from fog_learning.core.torch_weights import as_arrays
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.validation.job_reader import job_from
from fog_sim.costs import nominal_costs, torch_backend
from fog_sim.faults import Fault, Schedule
from fog_sim.links import LAN, AirModel, CellModel, Fleet, SchedulerModel, TierModel
from fog_sim.radio import air_ops
from fog_sim.radio.air_ops import MAX_KEPT_SIGNALS, AirOps
from fog_sim.radio.grants import GrantCandidate
from fog_sim.radio.modes import with_link_grants
from fog_sim.radio.superposition import AirChannel
from fog_sim.world import Simulation
from fog_testkit.campaigns import chaos
from fog_testkit.campaigns.oracles.vectors import VectorOracle
from fogctl.app import run as fogctl

CELL = CellModel(air=AirModel())
NOISE_W = 6e-8 + 10 ** (-17.4 - 3) * 200e3
"""Of a block of the default cell."""
JOB: dict[str, Any] = {
    "name": "air",
    "method": {"name": "fedavg", "local_steps": 3},
    "model": {"name": "mlp", "hidden": [5]},
    "data": {"name": "digits", "partition": {"kind": "dirichlet"}, "scale": {"shift": [0], "divide": [16]}},
    "train": {"rounds": 1, "dtype": "float64"},
}
VALUES = 64 * 5 + 5 + 5 * 10 + 10
"""An odd number, so that the last symbol is half empty."""


def candidates(*distances_m: float) -> list[GrantCandidate]:
    return [
        GrantCandidate(slot=slot, node=f"n{slot}", rows=1, distance_m=far, bytes=1, train_s=0, train_j=0, down_s=0)
        for slot, far in enumerate(distances_m)
    ]


def run_job(
    job: dict[str, Any], cell: CellModel, nodes: int = 4, backend: Any = torch_backend, seed: int = 0
) -> tuple[Simulation, str]:
    world = Simulation(nodes, Fleet(cell=cell), backend, seed=seed)
    name = world.submit(job)
    assert world.run(name, 600.0)["state"] == "finished"
    return world, name


def vector(weights: Arrays) -> np.ndarray[Any, Any]:
    return np.concatenate([weights[name].ravel() for name in sorted(weights)])


def result(world: Simulation, name: str) -> np.ndarray[Any, Any]:
    return vector(Arrays.decode(world.coordinator.results[name]))


def oracle_backend(job: Any, slots: dict[str, int], size: int) -> Any:
    return VectorOracle(job, slots, size), nominal_costs(job, 132)


# -- the channel -----------------------------------------------------------------------------


@pytest.mark.parametrize(("dbm", "nodes"), [(10, 3), (20, 6)])
def test_the_mean_error_over_fading_and_noise_is_that_of_the_closed_form(dbm: float, nodes: int):
    """K nodes at the edge with unit values: the weakest gain is the cutoff g plus an exponential of rate K, so that the
    error of a value is noise / (P gain) x E[1 / (g + X)].
    """
    channel, errors = AirChannel(replace(CELL, up_dbm=dbm, air=AirModel(cutoff=0.05)), 1), []
    for number in range(900):
        if len(channel.grants(number, candidates(*[500.0] * nodes))) == nodes:
            received, _ = channel.superpose(number, dict.fromkeys(range(nodes), (1.0, np.ones(64))))
            errors.append(np.mean((received - nodes) ** 2))
    quantiles = -np.log1p(-(np.arange(10_000) + 0.5) / 10_000) / nodes
    expected = NOISE_W / (10 ** (dbm / 10 - 3) / 500**2) * np.mean(1 / (0.05 + quantiles))
    assert np.mean(errors) == pytest.approx(expected, rel=0.1)


def test_a_node_is_silent_as_often_as_rayleigh_fading_says():
    channel = AirChannel(replace(CELL, air=AirModel(cutoff=0.8)), 2)
    sent = [grant.slot for number in range(1500) for grant in channel.grants(number, candidates(250.0, 500.0))]
    assert [sent.count(slot) / 1500 for slot in (0, 1)] == pytest.approx(
        [math.exp(-0.8 / 4), math.exp(-0.8)], abs=0.035
    )
    assert sum(map(len, channel.silent.values())) == 3000 - len(sent)


def test_no_node_is_above_the_power_limit_and_one_is_at_it():
    channel, rng = AirChannel(replace(CELL, air=AirModel(cutoff=0.0)), 3), np.random.default_rng(0)
    for number in range(50):
        channel.grants(number, candidates(*rng.uniform(1, 500, 5)))
        _, sent = channel.superpose(
            number, {slot: (float(rng.integers(1, 999)), rng.normal(0, 10.0**slot, 31)) for slot in range(5)}
        )
        assert sent.seconds == 16 / 20e6
        assert max(sent.radiated_j.values()) / sent.seconds == pytest.approx(100 * 0.01, rel=1e-12)


def test_all_zero_updates_give_zero_and_radiate_no_energy():
    channel = AirChannel(CELL, 0)
    channel.grants(1, candidates(10.0))
    received, sent = channel.superpose(1, {0: (3.0, np.zeros(5))})
    assert not received.any() and sent.radiated_j == {0: 0.0}


# -- jobs ------------------------------------------------------------------------------------


def test_a_round_matches_the_formula_of_over_the_air_aggregation():
    world, name = run_job(JOB, replace(CELL, air=AirModel(cutoff=0.7)), nodes=5)
    backend, draws = TorchBackend(job_from(JOB), {}, 5), AirChannel(CELL, 0)
    first = backend.run("init", "", {}, {})[0]["weights"]
    start, symbols, senders = vector(as_arrays(first)), (VALUES + 1) // 2, []
    for task in world.status(name)["tasks"]:
        if task["slot"] >= 0:
            h = draws.coefficient(1, task["node"], abs(world.nodes[task["node"]].port.terminal.position(0.0)))
            if abs(h) ** 2 >= 0.7 / 500**2:
                trained, numbers = backend.run(
                    "train", "", {"weights": first}, {"slot": task["slot"], "round": 1, "steps": 3}
                )
                change = np.append(numbers["examples"] * (vector(as_arrays(trained["weights"])) - start), 0.0)
                senders.append((h, change[0::2] + 1j * change[1::2], numbers["examples"]))
    eta = min(math.sqrt(0.01) * abs(h) / math.sqrt(np.mean(abs(s) ** 2)) for h, s, _ in senders)
    y = sum(h * (eta / h) * s for h, s, _ in senders) + draws.noise(1, symbols)
    step = np.stack([y.real, y.imag], axis=1).ravel()[:VALUES] / (eta * sum(n for _, _, n in senders))
    assert 2 <= len(senders) < 5
    assert np.abs(result(world, name) - (start + step)).max() < 1e-9
    (air,) = [each.air for each in world.radio_report(name).rounds]
    assert (air.silent, air.symbols) == (5 - len(senders), symbols) and air.error == pytest.approx(
        air.formula, rel=0.25
    )


@pytest.mark.parametrize(
    ("keys", "method"),
    [
        ({}, {"server_optimizer": "momentum"}),
        (
            {"participation": {"count": 2, "by": "importance"}, "evaluation": {"where": "federated"}},
            {"layers": ["fc1"]},
        ),
        *(({"evaluation": {"where": "federated"}}, {"name": name}) for name in ("per_fedavg", "ditto", "fedper")),
    ],
)
def test_without_noise_the_analogue_sum_gives_the_digital_mean(keys: dict[str, Any], method: dict[str, Any]):
    job, loud = (
        {**JOB, **keys, "method": {**JOB["method"], **method}, "train": {"rounds": 3, "dtype": "float64"}},
        {"up_dbm": 100.0, "up_interference_w": 0.0},
    )
    analog, digital = (run_job(job, CellModel(**loud, air=air), nodes=3) for air in (AirModel(cutoff=0.0), None))
    assert len(analog[0].station.air.log) == 3
    assert np.abs(result(*analog) - result(*digital)).max() < 1e-9


def test_bytes_seconds_and_joules_are_those_of_the_analogue_transmission():
    """70 nodes are added in batches."""
    job, seconds = {**chaos.OVER_AIR.job, "train": {"rounds": 1}}, 66 / 20e6
    for nodes in (2, 70):
        world, name = run_job(job, replace(CELL, air=AirModel(cutoff=0.0)), nodes, oracle_backend)
        (sent,) = world.station.air.log
        assert (sent.seconds, len(sent.radiated_j)) == (seconds, nodes)
    wide = {**JOB, "model": {"name": "mlp", "hidden": [400]}}
    world, name = run_job(
        wide,
        CellModel(
            bandwidth_hz=1e4,
            up_dbm=20.0,
            up_interference_w=0.0,
            down_dbm=100.0,
            down_interference_w=0.0,
            air=AirModel(cutoff=0.0),
        ),
        1,
    )
    (sent,), status = world.station.air.log, world.coordinator.ask(ReadJob(name))
    assert sent.seconds == 15_005 / 1e4
    assert 0 < world.status(name)["byte_parts"]["payload"] - 8 * 30_010 < 1000, "the model goes down, a report up"
    assert world.radio_report(name).rounds[0].send_j == sent.radiated_j[0] == pytest.approx(0.1 * 100 * sent.seconds)
    assert status.history[0].joules > sent.radiated_j[0] + LTE.connected_w * sent.seconds


def test_the_root_waits_for_the_transmission(monkeypatch: pytest.MonkeyPatch):
    job, superposed = {**chaos.OVER_AIR.job, "train": {"rounds": 1}}, AirChannel.superpose

    def longer(*arguments: Any) -> Any:
        received, sent = superposed(*arguments)
        return received, replace(sent, seconds=sent.seconds + 2.0)

    def closed_at() -> float:
        world, name = run_job(job, CELL, 3, oracle_backend)
        return float(world.status(name)["history"][0]["wall_s"])

    default = closed_at()
    monkeypatch.setattr(AirChannel, "superpose", longer)
    assert closed_at() - default == pytest.approx(2.0, abs=0.01)


def test_a_report_without_a_finite_signal_is_refused():
    backend, channel = VectorOracle(job_from(chaos.OVER_AIR.job), {}, 1), AirChannel(CELL, 0)
    ops, first = AirOps(backend, "train", channel), backend.initial_arrays()
    reports = [
        ops.run("train", "", {"weights": first}, {"slot": 0, "round": number})[0]["weights"]
        for number in range(MAX_KEPT_SIGNALS + 1)
    ]
    assert len(ops.run("accumulate", "", {"add": reports[1], "like": first}, {"n": 1})[0]["sum"].parts) == 1
    with pytest.raises(OpError, match="no longer has its update"):
        ops.run("accumulate", "", {"add": reports[0], "like": first}, {"n": 1})
    broken = ops.run(
        "train", "", {"weights": Arrays({name: each * np.nan for name, each in first.items()})}, {"slot": 0, "round": 9}
    )[0]["weights"]
    with pytest.raises(OpError, match="not finite"):
        ops.run("accumulate", "", {"add": broken, "like": first}, {"n": 1})


@pytest.mark.parametrize(
    ("keys", "named"),
    [
        ({"aggregation": "median"}, "aggregation: median"),
        ({"aggregation": "clipped"}, "aggregation: clipped"),
        ({"compression": {"up": "sign"}}, "compression: "),
        ({"rounds": {"mode": "async", "buffer": 2}}, "rounds: "),
        ({"stragglers": {"quorum": 0.5, "late": "accept"}}, "stragglers.late: "),
        ({"method": {"name": "gossip"}}, "method.name: the root of gossip"),
    ],
)
def test_a_key_that_cannot_work_over_the_air_is_refused_by_name(keys: dict[str, Any], named: str):
    with pytest.raises(ConfigError, match=f"^{named}.*cell.air"):
        with_link_grants({**JOB, **keys}, CELL)


def test_a_scheduler_and_nodes_outside_the_cell_are_refused():
    with pytest.raises(ValueError, match=r"^air: "):
        CellModel(air=AirModel(), scheduler=SchedulerModel())
    world = Simulation(2, Fleet(cell=CELL, tiers={"edge": TierModel(link=LAN)}), oracle_backend)
    status = world.run(world.submit(JOB), 60.0)
    assert status["state"] == "failed" and "cell.air: this node has its own link" in status["line"]


def test_fogctl_sim_shows_channel_uses_and_the_aggregation_error(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    (tmp_path / "job.yaml").write_text(json.dumps({**JOB, "train": {"rounds": 2}}))
    (tmp_path / "links.yaml").write_text("cell: {air: {cutoff: 0}}")
    assert fogctl(["sim", str(tmp_path / "job.yaml"), "--links", str(tmp_path / "links.yaml"), "--nodes", "2"]) == 0
    shown = capsys.readouterr().out
    assert f"{VALUES + 1} channel uses" in shown and "0 of 4 times" in shown and "dB by formula" in shown


# -- the oracle of the campaign ----------------------------------------------------------------


def violations(schedule: Schedule = Schedule()) -> str:
    scenario = replace(chaos.OVER_AIR, job={**chaos.OVER_AIR.job, "train": {"rounds": 8, "dtype": "float64"}})
    return "; ".join(chaos.play(1, schedule, scenario)[0].violations)


def test_the_oracle_finds_no_violation_when_the_root_and_nodes_fail():
    assert not violations(Schedule([Fault(4.0, "kill_worker", "cloud-1"), Fault(7.0, "power_loss", "node-2", 3.0)]))


def test_the_oracle_detects_a_wrong_sum(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(air_ops, "cast_to", lambda array, dtype: array * (1 + 1e-6))
    assert "away from those of the history" in violations()
