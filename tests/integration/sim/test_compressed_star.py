"""A compressed star on real hosts: the bytes of the root's copy, and what a drain and a lost root cost."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from fog_common.runtime.checkpoints.record import CheckpointRecord
from fog_common.runtime.effects import Replica
from fog_common.runtime.host import inbound
from fog_common.runtime.replicas import deltas
from fog_lab.campaigns import chaos
from fog_learning.compression.messages import MAX_KEPT_CHANGES
from fog_sim.costs import torch_backend
from fog_sim.faults import Fault, FaultKind, Schedule
from fog_sim.world import Simulation

MODEL_BYTES = 4 * (64 * 128 + 128 + 128 * 10 + 10)


class Played:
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

        def look() -> None:
            if coming and self.world.status(name)["round"] >= coming[0][0]:
                self.world.inject(Schedule([coming.pop(0)[1]]))

        self.status = self.world.run(name, 2000.0, look)
        assert not coming
        assert (self.status["state"], len(self.status["history"])) == ("finished", rounds), self.status["line"]
        self.result, self.parts = self.world.coordinator.results[name], self.status["byte_parts"]
        self.server = next(task for task in self.status["tasks"] if task["task"] == "server")


@pytest.fixture(scope="module")
def calm() -> Played:
    return Played(8)


def test_no_whole_model_travels_but_the_last_one(calm: Played):
    assert calm.parts["joiners"] == 0
    assert MODEL_BYTES < calm.parts["copies"] < MODEL_BYTES + 8 * 1500
    assert calm.parts["payload"] < 8 * 4 * MODEL_BYTES / 100


@pytest.mark.parametrize("kind", ["drain", "kill_worker"])
def test_a_server_that_moves_in_order_or_restarts_loses_nothing(calm: Played, kind: FaultKind):
    played = Played(8, (4, Fault(0.0, kind, "cloud-1", 1000.0)))
    assert (played.server["node"] == "cloud-1") == (kind == "kill_worker")
    assert played.result == calm.result
    assert "lost_norm" not in played.status["history"][-1]


def test_a_server_whose_node_is_lost_rebuilds_the_model_from_pages_and_names_its_lost_residual():
    played = Played(MAX_KEPT_CHANGES + 8, (MAX_KEPT_CHANGES + 4, Fault(0.0, "power_loss", "cloud-1", 10_000.0)))
    assert played.server["node"] != "cloud-1"
    assert "lost_norm" not in played.status["history"][MAX_KEPT_CHANGES]
    assert played.status["history"][-1]["lost_norm"] > 0
    assert played.parts["joiners"] == 0


def test_a_buddy_that_cannot_read_a_difference_gets_the_copy_whole(calm: Played, monkeypatch: pytest.MonkeyPatch):
    def unpacked(replica: Replica, base: CheckpointRecord) -> CheckpointRecord:
        return deltas.apply_delta(replica, replace(base, job_now=0.5) if replica.record.label == 8 else base)

    monkeypatch.setattr(inbound, "apply_delta", unpacked)
    played = Played(8)
    assert (played.result, played.status["problems"]) == (calm.result, [])
    assert played.parts["copies"] > calm.parts["copies"] + MODEL_BYTES


def test_a_server_that_comes_back_with_an_empty_disk_goes_on_from_the_copy():
    played = Played(8, (5, Fault(0.0, "lose_disk", "cloud-1", 1.0)))
    assert played.server["node"] == "cloud-1"
    assert played.status["history"][-1]["lost_norm"] > 0
