"""Whole jobs on a cell with a scheduler."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_lab.papers.base import ExperimentSettings
from fog_lab.papers.wireless import scheduling
from fog_learning.job.sections import job_spec
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.validation.job_reader import job_from
from fog_sim.costs import OpenBackend, torch_backend
from fog_sim.faults import Schedule
from fog_sim.links import CellModel, Fleet, NodeModel, SchedulerModel, TierModel
from fog_sim.radio.station import BaseStation
from fog_sim.world import Simulation
from fog_testkit.campaigns import chaos
from fog_testkit.campaigns.oracles.granted_uplink import budget_violations
from fog_testkit.standins.opening import standin_backend

DIGITS: dict[str, Any] = {
    "name": "j",
    "method": {"name": "fedavg", "local_steps": 1},
    "model": {"name": "mlp", "hidden": [8]},
    "data": {"name": "digits", "train_limit": 200, "partition": {"kind": "dirichlet", "alpha": 1.0}},
    "train": {"rounds": 8, "batch_size": 200, "lr": 0.1, "dtype": "float64"},
}
LOSSY = SchedulerModel(blocks=3, time_s=0.6, energy_j=0.002, waterfall_db=5.0)


def run_job(
    spec: dict[str, Any], rules: SchedulerModel, backend: OpenBackend = standin_backend
) -> tuple[Simulation, BaseStation, dict[str, Any]]:
    world = Simulation(
        5, Fleet(cell=CellModel(speed_m_s=30.0, scheduler=rules), node=NodeModel(core_w=0.1)), backend, seed=3
    )
    status = world.run(world.submit(spec), 300.0)
    assert world.station is not None
    return world, world.station, status


@pytest.fixture(scope="module")
def digits() -> tuple[Simulation, BaseStation, dict[str, Any]]:
    return run_job(DIGITS, LOSSY, torch_backend)


def test_each_round_is_the_mean_by_rows_of_the_granted_updates_without_an_error(digits):
    world, station, _ = digits
    backend = TorchBackend(job_from(DIGITS), {}, 5, device="cpu", threads=1)
    weights = backend.run("init", "server", {}, {})[0]["weights"]
    arrived = [
        [use.grant.slot for use in station.log if use.round == number and not use.grant.garbled]
        for number in range(1, 9)
    ]
    assert [] in arrived and max(map(len, arrived)) > 1 and any(use.grant.garbled for use in station.log)
    for slots in filter(None, arrived):
        step, rows = dict.fromkeys(weights, 0.0), {slot: backend.rows.train(slot) for slot in slots}
        for slot_rows in rows.values():
            x, y = slot_rows.take(torch.arange(len(slot_rows)))
            leaves = {name: value.clone().requires_grad_() for name, value in weights.items()}
            loss = torch.nn.functional.cross_entropy(torch.func.functional_call(backend.models.module(), leaves, x), y)
            for name, gradient in zip(leaves, torch.autograd.grad(loss, list(leaves.values())), strict=True):
                step[name] += len(slot_rows) / sum(map(len, rows.values())) * gradient
        weights = {name: value - 0.1 * step[name] for name, value in weights.items()}
    result = backend.decode(world.coordinator.results["j"])
    assert max(float((result[name] - value).abs().max()) for name, value in weights.items()) < 1e-9


def test_updates_stay_within_their_grants_and_the_report_has_the_four_metrics(digits):
    world, station, status = digits
    assert budget_violations(station.log, LOSSY) == [] and budget_violations(
        station.log, replace(LOSSY, energy_j=0.001)
    )
    assert all(
        8 * 610 < use.allowance.carried_bytes < use.grant.bytes and 0 < use.train_j <= use.candidate.train_j
        for use in station.log
    )
    assert len({use.candidate.rows for use in station.log}) > 1
    report = world.radio_report("j")
    assert report is not None
    for before, each in zip(report.rounds, report.rounds[1:], strict=False):
        assert each.send_s < each.closed_at - before.closed_at < each.send_s + 0.1
    assert report.reliability == sum(not use.grant.garbled for use in station.log) / len(station.log)
    assert report.joules == pytest.approx(
        sum(use.train_j + use.grant.power_w * use.allowance.carried_bytes / use.grant.bytes_s for use in station.log)
    )
    assert (report.loss, report.seconds) == (status["metrics"]["rated_loss"], report.rounds[-1].closed_at)
    assert [record["loss"] is None for record in status["history"]] == [not each.counted for each in report.rounds]


def test_a_compressed_update_needs_a_shorter_grant(digits):
    _, station, status = run_job({**DIGITS, "compression": {"up": {"ternary": 0.05}}}, LOSSY, torch_backend)
    assert status["state"] == "finished" and 0 in [record["updates"] for record in status["history"]]
    assert station.log[0].grant.bytes < digits[1].log[0].grant.bytes / 4


def test_rounds_in_which_no_node_meets_the_budgets_take_their_time_and_close():
    world, station, status = run_job(chaos.JOB, SchedulerModel(time_s=0.5, energy_j=1e-9))
    assert (status["state"], station.log, [record["updates"] for record in status["history"]]) == (
        "finished",
        [],
        [0] * 8,
    )
    assert (report := world.radio_report("chaos")) is not None and 4.0 < report.seconds < 4.5


def test_the_cell_gives_its_blocks_to_the_nodes_that_the_job_has_chosen_until_the_time_is_up():
    spec = {
        **chaos.JOB,
        "train": {"rounds": 1000},
        "participation": {"count": 2, "by": "importance"},
        "budgets": {"time_s": 3},
    }
    _, station, status = run_job(spec, SchedulerModel(by="fastest", waterfall_db=None))
    assert status["state"] == "finished" and 5 < status["round"] < 1000
    assert {record["updates"] for record in status["history"]} == {2} and len(
        {use.grant.slot for use in station.log}
    ) == 5


def test_a_node_outside_the_cell_always_sends():
    fleet = Fleet(
        cell=CellModel(scheduler=SchedulerModel(blocks=1, waterfall_db=None)),
        tiers={"fog": TierModel(link=chaos.SLOW.link)},
    )
    world = Simulation(4, fleet, standin_backend, tiers=lambda index: ("edge" if index else "fog", "home"))
    status = world.run(
        world.submit({**chaos.JOB, "train": {"rounds": 2}, "nodes": {"count": 4, "select": {"tier": ["edge", "fog"]}}}),
        100.0,
    )
    assert [record["updates"] for record in status["history"]] == [2, 2]


def test_a_link_without_radio_control_grants_all_and_other_jobs_do_not_have_the_key():
    world = Simulation(2, Fleet(link=chaos.SLOW.link), torch_backend)
    status = world.run(
        world.submit({**DIGITS, "train": {"rounds": 1}, "participation": {"fraction": 1.0, "grants": True}}), 100.0
    )
    assert [record["updates"] for record in status["history"]] == [2]
    assert "grants" not in job_spec(job_from({**DIGITS, "participation": {"count": 1}}))["participation"]


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"method": {"name": "gossip"}}, "links: this cell grants its uplink"),
        ({"rounds": {"mode": "async", "buffer": 2}}, "links: this cell grants its uplink"),
        ({"compression": {"up": "auto"}}, "compression.up: a link that grants"),
    ],
)
def test_a_job_that_cannot_request_grants_is_refused(keys: dict[str, Any], message: str):
    with pytest.raises(ConfigError, match=message):
        run_job({**chaos.JOB, "method": {"name": "fedavg"}, **keys}, LOSSY)


def test_the_oracle_detects_a_garbled_update_that_is_counted(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("fog_learning.protocols.star.participants.TrainerPool.check_garbled", lambda *arguments: False)
    violations = chaos.play(0, Schedule(), replace(chaos.SCHEDULED, job={**chaos.JOB, "train": {"rounds": 6}}))[
        0
    ].violations
    assert violations and all("was garbled" in text for text in violations)


def test_the_experiment_compares_with_the_published_figures(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(scheduling, "SPEEDS", {"moving": 15.0})
    study = scheduling.CellStudy(
        data="digits", nodes=4, rows=200, hidden=16, blocks=2, rounds=2, time_s=0.06, total_s=0.3
    )
    outcome = scheduling.run(ExperimentSettings(seeds=1), study)
    assert [row.paper for row in outcome.rows if row.paper] == [10.0, 16.0, 10.0, 16.0, 56.0, 3.0]
    assert len(outcome.findings) == len(outcome.rows) and [len(table.rows) for table in outcome.tables] == [10, 4]
