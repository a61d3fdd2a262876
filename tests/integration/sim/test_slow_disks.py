"""Trainers whose disks are slower than their rounds: only updates that may count late are saved, and no checkpoint
falls behind.
"""

from __future__ import annotations

import pytest

from fog_common.runtime.checkpoints.record import CheckpointRecord
from fog_sim.links import Fleet, LinkModel, NodeModel
from fog_sim.world import Simulation
from fog_testkit.standins.opening import standin_backend

ROUNDS = 30


@pytest.mark.parametrize("late", ["drop", "accept"])
def test_trainer_checkpoints_and_the_replica_keep_up_with_the_server(late: str):
    fleet = Fleet(link=LinkModel(up_bytes_s=1e7, down_bytes_s=1e7, latency_s=0.001), node=NodeModel(save_s=0.2))
    world = Simulation(3, fleet, standin_backend)
    newest = dict.fromkeys(["server", "copy", "trainer-0", "trainer-1", "trainer-2"], 0)
    behind = dict(newest)

    def saved(node: str, record: CheckpointRecord, replica: bool) -> None:
        newest["copy" if replica else record.task] = record.label
        behind.update({name: max(behind[name], newest["server"] - label) for name, label in newest.items()})

    world.on_checkpoint = saved
    spec = {
        "name": "slow",
        "method": {"name": "fedavg"},
        "model": {"name": "mlp"},
        "train": {"rounds": ROUNDS},
        "stragglers": {"late": late},
    }
    status = world.run(world.submit(spec), 600.0)
    assert [record["updates"] for record in status["history"]] == [3] * ROUNDS
    assert behind.pop("copy") <= 2
    assert max(behind.values()) == (ROUNDS if late == "drop" else 0)
