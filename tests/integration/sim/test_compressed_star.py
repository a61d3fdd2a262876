"""A compressed star on real hosts: the size of the root's replica, and what a drain and a lost root cost."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from fog_common.runtime.checkpoints.record import CheckpointRecord
from fog_common.runtime.effects import Replica
from fog_common.runtime.host import inbound
from fog_common.runtime.replicas import deltas
from fog_learning.compression.messages import MAX_KEPT_CHANGES
from fog_sim.costs import torch_backend
from fog_sim.faults import Fault, FaultKind, Schedule
from fog_sim.world import Simulation
from fog_testkit.campaigns import chaos

MODEL_BYTES = 4 * (64 * 128 + 128 + 128 * 10 + 10)


class FinishedJob:
    def __init__(self, rounds: int, *faults: tuple[int, Fault]) -> None:
        """faults: each with the round in which it begins."""
        self.world = Simulation(3, chaos.SLOW, torch_backend, seed=1)
        spec = {
            "name": "j",
            "method": {"name": "fedavg", "local_steps": 2},
            "model": {"name": "mlp", "hidden": [128]},
            "data": {"name": "digits"},
        }
        name = self.world.submit({**spec, "train": {"rounds": rounds}, "compression": {"up": {"ternary": 0.02}}})
        coming = list(faults)

        def inject_due_fault() -> None:
            if coming and self.world.status(name)["round"] >= coming[0][0]:
                self.world.inject(Schedule([coming.pop(0)[1]]))

        self.status = self.world.run(name, 2000.0, inject_due_fault)
        assert not coming
        assert (self.status["state"], len(self.status["history"])) == ("finished", rounds), self.status["line"]
        self.result, self.parts = self.world.coordinator.results[name], self.status["byte_parts"]
        self.server = next(task for task in self.status["tasks"] if task["task"] == "server")


@pytest.fixture(scope="module")
def undisturbed() -> FinishedJob:
    return FinishedJob(8)


def test_only_the_last_model_is_sent_in_full(undisturbed: FinishedJob):
    assert undisturbed.parts["joiners"] == 0
    assert MODEL_BYTES < undisturbed.parts["copies"] < MODEL_BYTES + 8 * 1500
    assert undisturbed.parts["payload"] < 8 * 4 * MODEL_BYTES / 100


@pytest.mark.parametrize("kind", ["drain", "kill_worker"])
def test_a_server_that_is_drained_or_restarted_loses_nothing(undisturbed: FinishedJob, kind: FaultKind):
    run = FinishedJob(8, (4, Fault(0.0, kind, "cloud-1", 1000.0)))
    assert (run.server["node"] == "cloud-1") == (kind == "kill_worker")
    assert run.result == undisturbed.result
    assert "lost_norm" not in run.status["history"][-1]


def test_a_server_whose_node_is_lost_rebuilds_the_model_and_reports_its_lost_residual():
    run = FinishedJob(MAX_KEPT_CHANGES + 8, (MAX_KEPT_CHANGES + 4, Fault(0.0, "power_loss", "cloud-1", 10_000.0)))
    assert run.server["node"] != "cloud-1"
    assert "lost_norm" not in run.status["history"][MAX_KEPT_CHANGES]
    assert run.status["history"][-1]["lost_norm"] > 0
    assert run.parts["joiners"] == 0


def test_a_replica_holder_that_cannot_apply_a_delta_gets_the_full_checkpoint(
    undisturbed: FinishedJob, monkeypatch: pytest.MonkeyPatch
):
    def unpacked(replica: Replica, base: CheckpointRecord) -> CheckpointRecord:
        return deltas.apply_delta(replica, replace(base, job_now=0.5) if replica.record.label == 8 else base)

    monkeypatch.setattr(inbound, "apply_delta", unpacked)
    run = FinishedJob(8)
    assert (run.result, run.status["problems"]) == (undisturbed.result, [])
    assert run.parts["copies"] > undisturbed.parts["copies"] + MODEL_BYTES


def test_a_server_that_returns_with_an_empty_disk_resumes_from_the_replica():
    run = FinishedJob(8, (5, Fault(0.0, "lose_disk", "cloud-1", 1.0)))
    assert run.server["node"] == "cloud-1"
    assert run.status["history"][-1]["lost_norm"] > 0
