"""Personalised models in a job's result, from the end of a simulated job to the files that a user loads."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch

import fog_learning
from fog_common.errors import ConfigError
from fog_common.runtime.machine import Blob
from fog_common.wire import tensors
from fog_common.wire.api.requests import CancelJob, FetchResult, ReadJob, StopJob
from fog_learning.core.registry import METHODS
from fog_learning.models.groups import MODEL_GROUP_PARAM
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.validation.job_reader import job_from
from fog_sim.costs import torch_backend
from fog_sim.faults import Fault, Schedule
from fog_sim.world import Simulation
from fog_testkit.campaigns import chaos
from fogctl.show.result_files import result_file_lines
from fogctl.show.watch import summary_rows
from foglearn.result import write_result
from support.loners import STEPS, LocalTrainer, loners, spec  # noqa: F401

pytestmark = pytest.mark.usefixtures("loners")
NODES = ("node-1", "node-2", "node-3")
WIDE = {"wide": {"select": {"slots": [1]}, "model": {"name": "mlp", "hidden": [12]}}}
LAYERS = {
    "method": {"name": "fedavg", "local_steps": 5, "layers": ["fc1"]},
    "evaluation": {"where": "federated"},
    "own_models": {"to": "result"},
}
PERSONALISED_METHODS = [
    {"name": "distill", "variant": "fd"},
    {"name": "fmtl", "relate_every": 1},
    {"name": "ditto"},
    {"name": "fedper"},
    {"name": "per_fedavg"},
]


def start_job(job: dict[str, Any]) -> Simulation:
    world = Simulation(len(NODES), chaos.SLOW, torch_backend, seed=1)
    world.submit(job)
    return world


def finish_and_write(world: Simulation, folder: Path) -> dict[str, Any]:
    status = world.run("alone", 600.0)
    assert status["state"] in ("finished", "cancelled"), status["line"]
    return write_result(
        world.coordinator.ask(FetchResult("alone")),
        lambda digest: memoryview(world.coordinator.files.contents[digest]),
        folder,
    )


def until(world: Simulation, reached: Callable[[], bool]) -> None:
    world.kernel.run(world.kernel.now + 300.0, reached)
    assert reached()


def root(world: Simulation) -> Any:
    worker = world.nodes["cloud-1"].workers.get("alone")
    return (
        next(iter(worker.core.host._host_state.tasks.values()), None)
        if worker is not None and worker.core.host is not None
        else None
    )


def collects(world: Simulation) -> bool:
    return root(world) is not None and root(world).collector is not None


@pytest.mark.parametrize(("kind", "rounds"), [("held", 2), ("derived", 3)])
def test_each_file_is_the_model_that_its_node_has_trained(tmp_path: Path, kind: str, rounds: int):
    job = spec(2, models=WIDE, method={"name": "loners", "own": kind})
    written = finish_and_write(start_job(job), tmp_path)
    assert written["weights"] is None and list(written["own_models"]) == list(NODES)
    backend = TorchBackend(job_from(job), {}, len(NODES))
    for slot, node in enumerate(NODES):
        numbers = {"slot": slot, "steps": STEPS, MODEL_GROUP_PARAM: "wide" if slot == 1 else ""}
        weights = backend.run("init", "", {}, numbers)[0]["weights"]
        for number in range(1, rounds + 1):
            weights = backend.run("train", "", {"weights": weights}, {**numbers, "round": number})[0]["weights"]
        torch.testing.assert_close(
            dict(fog_learning.load(tmp_path / "alone.safetensors", node).model.state_dict()),
            dict(weights),
            rtol=0,
            atol=0,
        )
    with pytest.raises(ConfigError, match="name the node; there are: node-1, node-2, node-3"):
        fog_learning.load(tmp_path / "alone.safetensors")


def test_keep_jobs_spares_a_job_with_personalised_models(tmp_path: Path):
    world = start_job(job := spec(1, method={"name": "loners", "own": "held"}))
    finish_and_write(world, tmp_path)
    jobs = world.coordinator.core.job_table
    for name in ("older", "newer"):
        world.submit(job | {"name": name})
        world.coordinator.request("job.cancel", job=name)
    until(world, lambda: not list(jobs.live))
    assert [each.id for each in jobs.prunable_jobs(keep_jobs=1)] == ["older"]


def test_personalised_blocks_over_the_shared_ones_have_the_accuracy_their_node_reported(tmp_path: Path):
    job = spec(3, data={"partition": {"kind": "shards"}}, **LAYERS)
    world = start_job(job)
    written, backend = finish_and_write(world, tmp_path), TorchBackend(job_from(job), {}, len(NODES))
    accuracies = written["by_node"]["nodes"]
    for slot, node in enumerate(NODES):
        weights = fog_learning.load(written["weights"], node).model.state_dict()
        assert (
            backend.run("evaluate_local", "", {"weights": weights}, {"slot": slot})[1]["accuracy"] == accuracies[node]
        )
    worst, middle, best = accuracies
    assert accuracies[worst] < accuracies[middle] < accuracies[best]
    rows = dict(summary_rows(world.coordinator.ask(ReadJob("alone"))))
    assert rows["accuracy by node"] == (
        f"worst {accuracies[worst]:.4f} ({worst}), median {accuracies[middle]:.4f}, "
        f"best {accuracies[best]:.4f} ({best})"
    )
    with pytest.raises(ConfigError, match=r"lacks blocks of model mlp: head; each node has its own; take JOB\.nodes"):
        fog_learning.load(written["weights"])
    with pytest.raises(ConfigError, match="is the personalised model of node-1, not of node-2"):
        fog_learning.load(written["own_models"]["node-1"], "node-2")


@pytest.mark.parametrize("method", PERSONALISED_METHODS, ids=lambda method: method["name"])
def test_the_files_of_a_method_are_the_models_that_its_nodes_have_evaluated(tmp_path: Path, method: dict[str, Any]):
    job = spec(3, data={"partition": {"kind": "dirichlet"}}, **LAYERS)
    written = finish_and_write(start_job(job | {"method": method}), tmp_path)
    backend = TorchBackend(job_from(job), {}, len(NODES))
    models = [fog_learning.load(tmp_path / "alone.safetensors", node).model.state_dict() for node in NODES]
    accuracies = [
        backend.run("evaluate_local", "", {"weights": weights}, {"slot": slot})[1]["accuracy"]
        for slot, weights in enumerate(models)
    ]
    assert dict(zip(NODES, accuracies, strict=True)) == written["by_node"]["nodes"]
    assert not all(map(torch.equal, models[0].values(), models[1].values()))


@pytest.mark.slow
@pytest.mark.parametrize("method", PERSONALISED_METHODS, ids=lambda method: method["name"])
def test_a_budget_ends_a_job_of_a_method_with_the_models_of_all_nodes(tmp_path: Path, method: dict[str, Any]):
    world = start_job(spec(10_000, budgets={"time_s": 2}, **LAYERS | {"method": method}))
    assert [
        fog_learning.load(file).card.owner for file in finish_and_write(world, tmp_path)["own_models"].values()
    ] == list(NODES)


@pytest.mark.slow
def test_a_coordinator_without_state_knows_the_model_of_each_slot(tmp_path: Path):
    world = start_job(spec(60, models=WIDE))
    until(world, lambda: root(world) is not None and root(world).machine.round_log.round > 2)
    world.coordinator.kill()
    world.coordinator.rows = {}
    world.coordinator.boot()
    until(world, lambda: world.coordinator.core is not None and "alone" in world.coordinator.core.job_table)
    files = finish_and_write(world, tmp_path)["own_models"]
    assert [len(next(fog_learning.load(files[node]).parameters())) for node in NODES] == [8, 12, 8]


def test_models_that_stay_on_their_nodes_are_the_same_files(tmp_path: Path):
    handed = finish_and_write(start_job(spec(2, **LAYERS)), tmp_path)["own_models"]
    world = start_job(spec(2, **LAYERS | {"own_models": None}))
    written = finish_and_write(world, tmp_path / "stay")
    assert (
        written["own_models"] == {} and "node-1, node-2, node-3: it stays on the node" in result_file_lines(written)[-1]
    )
    for node in NODES:
        (kept := tmp_path / "kept.safetensors").write_bytes(world.nodes[node].disk.models["alone"])
        torch.testing.assert_close(
            fog_learning.load(kept).state_dict(), fog_learning.load(handed[node]).state_dict(), rtol=0, atol=0
        )


@pytest.mark.parametrize("ending", [StopJob("alone"), CancelJob("alone", keep=True)])
def test_a_job_that_is_ended_has_the_models_of_the_nodes_that_answer(tmp_path: Path, ending: Any):
    world = start_job(spec(10_000, own_models={"wait_s": 90}))
    until(world, lambda: root(world) is not None and root(world).machine.round_log.round > 2)
    world.nodes["node-2"].workers["alone"].core.host._stepper._step_collection = lambda now, task, event: (
        True
    )  # it lives, and does not answer
    world.coordinator.ask(ending)
    written = finish_and_write(world, tmp_path)
    assert list(written["own_models"]) == ["node-1", "node-3"]
    assert written["without_model"] == {"node-2": "it did not arrive within own_models.wait_s"}
    assert "has a model, which would be lost" in world.coordinator.request("job.rm", job="alone").error


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "lost"),
    [
        (Fault(0.0, "kill_worker", "cloud-1"), []),
        (Fault(0.0, "kill_worker", "node-2"), []),
        (Fault(0.0, "kill_coordinator", seconds=5.0), []),
        (Fault(0.0, "power_loss", "node-2", 1000.0), ["node-2"]),
    ],
)
def test_a_fault_while_the_root_collects_costs_at_most_the_model_of_a_lost_node(
    tmp_path: Path, fault: Fault, lost: list[str]
):
    undisturbed = finish_and_write(start_job(spec(2, **LAYERS)), tmp_path / "whole")["own_models"]
    world = start_job(spec(2, **LAYERS))
    until(world, lambda: collects(world))
    world.inject(Schedule([fault]))
    written = finish_and_write(world, tmp_path)
    assert list(written["without_model"]) == lost
    assert all(
        Path(path).read_bytes() == Path(undisturbed[node]).read_bytes() for node, path in written["own_models"].items()
    )


@pytest.mark.parametrize("content", [b"no tensors", bytes(tensors.pack([("head.bias", "F32", [1], bytes(4))]))])
def test_a_forged_model_is_left_out_and_the_other_models_are_kept(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, content: bytes
):
    world = start_job(spec())

    def forged(self: LocalTrainer, shared: Any) -> Any:
        blobs = world.nodes["node-2"].workers["alone"].core.host.refs.blobs
        if self.slot == 1:
            blobs.put(digest := world.coordinator.files.put(content).digest, memoryview(content))
        return Blob(digest, len(content)) if self.slot == 1 else self.weights

    monkeypatch.setattr(METHODS["loners"].role("loner").machine, "personalised_model", forged)
    assert finish_and_write(world, tmp_path)["without_model"] == {"node-2": "its tensors do not match the node's model"}


def test_the_files_outlive_the_coordinator_and_are_released_with_the_job(tmp_path: Path):
    world = start_job(spec())
    finish_and_write(world, tmp_path)
    world.coordinator.kill()
    world.coordinator.boot()
    assert world.coordinator.core is not None
    digests = world.coordinator.core.job_table["alone"].job.personalised_digests
    assert len(digests) == 3 and world.coordinator.core.files._claimed_digests() >= set(digests)
    assert not world.coordinator.request("job.rm", job="alone", discard=digests[0]).error
    assert not world.coordinator.core.files._claimed_digests()


def test_a_job_without_personalised_models_refuses_the_own_models_section():
    with pytest.raises(ConfigError, match="own_models: the nodes of this job have no personalised models"):
        job_from(spec(method={"name": "fedavg"}, own_models={"to": "nodes"}))
