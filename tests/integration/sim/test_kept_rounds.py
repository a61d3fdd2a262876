"""Models of earlier rounds that a job keeps: each is what the job would have given, had it ended there."""

from __future__ import annotations

from typing import Any

import pytest

from fog_common.wire.api.requests import FetchResult
from fog_common.wire.tensors import layout_of
from fog_sim.costs import torch_backend
from fog_sim.world import Simulation
from fog_testkit.campaigns import chaos
from fog_testkit.standins.opening import standin_backend

ROUNDS = 5
METHODS: dict[str, dict[str, Any]] = {
    "fedavg": {"local_steps": 2},
    "fog": {"local_steps": 2, "mode": "vertical"},
    "fcddt": {"round_steps": 2},
    "centralized": {"round_steps": 2},
    "gossip": {"local_steps": 2},
}


def run_job(
    method: str, rounds: int, backend: Any = torch_backend, hidden: int = 8, **evaluation: Any
) -> tuple[Simulation, dict[str, Any]]:
    spec = {
        "name": "kept",
        "method": {"name": method, **METHODS[method]},
        "model": {"name": "mlp", "hidden": [hidden]},
        "train": {"rounds": rounds},
        "data": {"test_limit": 10},  # so few that the best evaluation does not come last
        "evaluation": evaluation,
        "privacy": {"share_samples": method == "centralized"},
    }
    world = Simulation(2, chaos.SLOW, backend, seed=1)
    status = world.run(world.submit(spec), 900.0)
    assert status["state"] == "finished", status["line"]
    return world, status


@pytest.mark.parametrize("method", METHODS)
def test_every_kth_model_is_that_of_its_round(method: str):
    world, _ = run_job(method, ROUNDS, keep_every=2)
    kept = world.coordinator.kept_models["kept"]
    assert list(kept) == [2, 4]
    assert {layout_of(model) for model in kept.values()} == {world.coordinator.core.job_table["kept"].job.layout}
    assert len({*kept.values(), world.coordinator.results["kept"]}) == 3
    if method != "gossip":  # which takes the model that a peer has when it is asked
        assert kept[2] == run_job(method, 2)[0].coordinator.results["kept"]
    body = world.coordinator.ask(FetchResult("kept", "4"))
    assert (
        body.round == 4
        and body.numbers["accuracy"]
        == next(entry for entry in body.status.history if entry.round == 4).numbers["accuracy"]
    )


def test_keep_best_keeps_only_the_model_with_the_best_evaluation():
    world, status = run_job("fedavg", 12, keep_best=True)
    accuracies = {entry["round"]: entry["accuracy"] for entry in status["history"]}
    best = min(number for number, accuracy in accuracies.items() if accuracy == max(accuracies.values()))
    assert best < 12, "the last round is the best: the test shows nothing"
    assert list(world.coordinator.kept_models["kept"]) == [best]
    body = world.coordinator.ask(FetchResult("kept", "best"))
    assert (body.round, body.numbers["accuracy"]) == (best, accuracies[best])


def test_a_model_that_was_not_kept_is_refused_with_the_key_that_keeps_it():
    world, _ = run_job("fedavg", ROUNDS, standin_backend, keep_every=3)
    refused = world.coordinator.request("job.result", job="kept", round="2")
    assert (refused.exit_code, refused.error) == (
        4,
        "the model of round 2 was not kept, only of 3, 5; set evaluation.keep_every in the job file",
    )
    assert world.coordinator.request("job.result", job="kept", round="5").body["round"] == 0
    assert world.coordinator.request("job.result", job="kept", round="last").exit_code == 2


def test_a_kept_model_is_sent_once():
    """To the node with the copies of the server's checkpoints, and with the result."""
    (_, plain), (world, kept) = run_job("fedavg", 8, hidden=300), run_job("fedavg", 8, hidden=300, keep_every=4)
    size = len(world.coordinator.results["kept"])
    assert size > 64 * 1024, "smaller ones travel inside the messages"
    assert 0 < kept["bytes"]["total"] - plain["bytes"]["total"] < 2.1 * size
