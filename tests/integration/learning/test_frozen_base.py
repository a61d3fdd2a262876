"""A frozen base under `model.import`, in the simulator: what travels, what is checkpointed, and what the result holds."""

from __future__ import annotations

from functools import partial
from typing import Any

import numpy as np
import pytest
from msgspec import UNSET
from msgspec.structs import replace

from fog_agent.worker import core
from fog_common.wire.api.requests import ReadJob
from fog_coordinator.planning import planner
from fog_learning.core.arrays import Arrays
from fog_learning.core.torch_weights import as_arrays
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.validation.job_reader import job_from
from fog_sim.costs import torch_backend
from fog_sim.links import PRESETS
from fog_sim.local import run_local
from fog_sim.world import Simulation

MODULES = "support.frozen_modules"
BACKEND = partial(torch_backend, allow_models=(MODULES,))
FEDAVG = {"name": "fedavg", "local_steps": 2}
METHODS: dict[str, dict[str, Any]] = {
    "fedavg": {},
    "asynchronous": {"rounds": {"mode": "async", "buffer": 2}},
    "fog": {"method": {"name": "fog", "mode": "vertical", "local_steps": 2}},
    "gossip": {"method": {"name": "gossip", "local_steps": 2}},
}
CODED = {"compression": {"up": {"quantize": 8}}}
TRAINED = {"head.weight", "head.bias"}


def spec_of(module: str = "Tuned", model: dict[str, Any] | None = None, **sections: Any) -> dict[str, Any]:
    model = {"import": f"{MODULES}:{module}", **(model or {})}
    return {
        "name": "tuned",
        "method": FEDAVG,
        "model": model,
        "data": {"name": "digits", "test_limit": 64},
        "train": {"rounds": 3},
        **sections,
    }


class Run:
    """A finished job on three simulated nodes. kill_after: the round after whose checkpoint the root's worker is
    killed.
    """

    def __init__(self, spec: dict[str, Any], kill_after: int = 0) -> None:
        self.world = Simulation(3, PRESETS["lan"], BACKEND)
        self.job = self.world.submit(spec)
        if kill_after:
            labels: set[int] = set()
            self.world.on_checkpoint = lambda node, record, replica: labels.add(
                record.label if node == "cloud-1" else 0
            )
            self.world.kernel.run(60.0, lambda: kill_after in labels)
            self.world.nodes["cloud-1"].kill_worker()
        self.status = self.world.run(self.job, 300.0)
        assert self.status["state"] == "finished", self.status["why"] or self.status["line"]
        self.parts = self.world.coordinator.ask(ReadJob(self.job)).byte_parts
        self.wire = self.status["bytes"]["total"] - self.parts.result
        self.result = Arrays.decode(self.world.coordinator.results[self.job])
        self.first = as_arrays(self.world.shared_backend(self.job).backend.models.initial_weights())
        self.log = "\n".join(line.text for line in self.world.coordinator.core.job_table[self.job].log.lines)

    def changed(self, model: Arrays) -> set[str]:
        assert list(model) == list(self.first)
        return {name for name in model if model[name].tobytes() != self.first[name].tobytes()}


@pytest.mark.parametrize("coded", [{}, CODED], ids=["plain", "coded"])
@pytest.mark.parametrize("method", METHODS)
def test_the_base_costs_no_bytes_and_is_in_the_result(method: str, coded: dict[str, Any]):
    tuned, head = (Run(spec_of(module, **METHODS[method], **coded)) for module in ("Tuned", "Head"))
    assert tuned.wire <= 1.05 * head.wire and 0 < tuned.parts.saved <= 1.05 * head.parts.saved
    assert tuned.changed(tuned.result) == TRAINED
    assert "only the trained weights are sent" in tuned.log


@pytest.mark.parametrize(
    "sections",
    [
        {},
        {"method": {"name": "fog", "mode": "d2d", "uplink": "diversity", "local_steps": 2}},
        {"method": {"name": "gossip", "tracking": True, "local_steps": 2}, "train": {"rounds": 3, "momentum": 0}},
        pytest.param(
            {"method": {**FEDAVG, "server_optimizer": "adam", "prox_mu": 0.1}, "aggregation": "median"},
            marks=pytest.mark.slow,
        ),
        pytest.param({"evaluation": {"where": "federated"}, "adaptation": {"steps": [0, 2]}}, marks=pytest.mark.slow),
        pytest.param({"evaluation": {"by": "data_node"}}, marks=pytest.mark.slow),
    ],
)
def test_omitting_the_base_learns_the_same_as_full_models_and_averages_statistics(sections: dict[str, Any]):
    lean, full = Run(spec_of("Normed", **sections)), Run(spec_of("Normed", {"send_frozen": True}, **sections))
    assert lean.changed(lean.result) == TRAINED | {"norm.running_mean", "norm.running_var", "norm.num_batches_tracked"}
    for name, tensor in full.result.items():
        np.testing.assert_allclose(lean.result[name], tensor, rtol=1e-3, atol=1e-4)
    assert lean.wire < full.wire / 5


@pytest.mark.parametrize(
    "sections",
    [
        *METHODS.values(),
        {"aggregation": "median"},
        {"rounds": {"mode": "async", "buffer": 2}, "train": {"rounds": 3, "dtype": "float64"}},
    ],
)
def test_compression_sends_no_untrained_tensor_that_stays_the_same(sections: dict[str, Any]):
    """Even where full models travel. The base has 170 kB, so one copy of it would be many times the payload."""
    sections = {**sections, **CODED, "evaluation": {"where": "none"}}
    tuned, head = Run(spec_of("Tuned", {"send_frozen": True}, **sections)), Run(spec_of("Head", **sections))
    last_models = tuned.result.size_bytes * len(
        tuned.status.get("peer_models", ())
    )  # each peer of gossip sends one to the observer, uncoded
    assert 0 < tuned.parts.payload - last_models <= 1.05 * head.parts.payload


@pytest.mark.parametrize("last", [3, 4])
def test_kept_rounds_a_local_run_and_a_killed_server_give_full_models(last: int):
    spec = spec_of(train={"rounds": 4}, evaluation={"every": 2, "keep_every": 2})
    undisturbed, local = Run(spec), run_local(job_from(spec), 3, BACKEND)
    killed = Run(spec, kill_after=last)
    assert killed.status["digest"] == undisturbed.status["digest"] and "server restarts" in killed.log
    kept = Arrays.decode(killed.world.coordinator.kept_models[killed.job][2])
    assert undisturbed.changed(kept) == TRAINED
    assert (as_arrays(local.weights).encode(), as_arrays(local.kept[2]).encode()) == (
        undisturbed.result.encode(),
        kept.encode(),
    )


def test_placement_counts_the_bytes_without_the_base():
    def planned(module: str, **model: Any) -> list[float]:
        job = job_from(spec_of(module, model, evaluation={"where": "none"}))
        server = TorchBackend(job, {}, 3, allow_models=[MODULES])
        assert server.preflight() == []
        return [phase.bytes for phase in planner.requirement_options(job, 3, server.blocks)[0].cycle]

    assert planned("Tuned") == planned("Head") != planned("Tuned", send_frozen=True)


def test_a_budget_ends_the_job_with_a_full_model():
    run = Run(spec_of(train={"rounds": 10_000}, evaluation={"where": "none"}, budgets={"bytes": 100_000}))
    assert run.status["round"] < 10_000 and run.changed(run.result) == TRAINED


def reporting(monkeypatch: pytest.MonkeyPatch, node: str, frozen: Any, since: int = 0) -> None:
    """Let the workers of one node report another base, from this incarnation on."""
    report = core.WorkerCore._send_report

    def other(self: core.WorkerCore, now: float) -> None:
        report(self, now)
        if self.setup.node == node and self.setup.incarnation >= since:
            self._effects[-1] = replace(self._effects[-1], state=replace(self._effects[-1].state, frozen_digest=frozen))

    monkeypatch.setattr(core.WorkerCore, "_send_report", other)


@pytest.mark.parametrize(
    ("frozen", "words"), [(UNSET, "no frozen base is known on node-1"), ("0123", "frozen bases differ")]
)
def test_full_models_are_sent_if_a_node_has_no_base_or_another(
    monkeypatch: pytest.MonkeyPatch, frozen: Any, words: str
):
    full = Run(spec_of("Tuned", {"send_frozen": True}))
    reporting(monkeypatch, "node-1", frozen)
    mixed = Run(spec_of())
    assert words in mixed.log and (mixed.status["digest"], mixed.parts.payload) == (
        full.status["digest"],
        full.parts.payload,
    )


def test_a_worker_that_comes_back_with_another_base_takes_no_part(monkeypatch: pytest.MonkeyPatch):
    reporting(monkeypatch, "node-1", "0123", since=3)
    world = Simulation(3, PRESETS["lan"], BACKEND)
    job = world.submit(spec_of())
    entry = world.coordinator.core.job_table[job]
    world.kernel.run(60.0, lambda: entry.job.state == "running")
    world.nodes["node-1"].kill_worker()
    status = world.run(job, 5.0)
    assert (
        status["round"] == 1
        and f"its frozen base is 0123, but the job began with {entry.job.inputs.frozen}" in status["line"]
    )


def test_a_buffer_whose_change_the_preflight_missed_is_averaged():
    run = Run(spec_of("Sly"))
    assert run.changed(run.result) == TRAINED | {"base.shift"}
    assert np.allclose(run.result["base.shift"] - run.first["base.shift"], 0.006)
