"""In simulated clusters neighbours carry a round's weights, and only the head says what they are."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from fog_common.runtime.machine import Command, Ref
from fog_learning.protocols.tree import member
from fog_sim.costs import torch_backend
from fog_sim.faults import Schedule
from fog_sim.links import fleet
from fog_sim.shape import Group, nodes_of_groups
from fog_sim.world import Simulation
from fog_testkit.campaigns import chaos


@pytest.mark.slow
def test_members_that_do_not_relay_weights_cause_delays_but_lose_no_update(monkeypatch: pytest.MonkeyPatch) -> None:
    silent: list[tuple[str, ...]] = []

    def nothing(weights: Ref, names: Any) -> list[Command]:
        silent.append(tuple(names))
        return []

    monkeypatch.setattr(member, "_relay_weights", nothing)
    method = {**chaos.SIDEWAYS.job["method"], "consensus": {"shrink": 1e-9, "stall_s": 3.0}}
    outcome, _ = chaos.play(3, Schedule(), replace(chaos.SIDEWAYS, job={**chaos.SIDEWAYS.job, "method": method}))
    assert outcome.violations == () and outcome.whole
    assert any(silent), "neighbours were asked"
    assert len([names for names in silent if names]) < len(silent), "and later not any more"


def test_weights_that_a_neighbour_brings_do_not_come_from_the_head_as_well() -> None:
    """The devices of a cluster get one set of weights a round over their uplinks, not one each."""
    down: dict[str, float] = {}
    tensors: set[int] = set()
    for downlink in ("relay", "direct"):
        world = Simulation(tuple(nodes_of_groups([Group("thing", 1, 5)])), fleet("fog"), torch_backend, seed=1)
        job = {
            "name": "bytes",
            "method": {"name": "fog", "mode": "d2d", "downlink": downlink, "local_steps": 1},
            "model": {"name": "mlp", "hidden": [512]},
            "data": {"name": "digits"},
            "train": {"rounds": 4, "lr": 0.1},
        }
        name = world.submit(job)
        status = world.run(name, 600.0)
        assert status["state"] == "finished", status["line"]
        tensors.add(status["bytes"]["ideal"])
        down[downlink] = status["bytes"]["down"] / len(world.coordinator.results[name])
    assert down["relay"] < 2 * 4 + 0.5, "one for a member, one for the replica of the root's checkpoint"
    assert down["direct"] > 5 * 4
    assert len(tensors) == 1, "whoever carries them, they count once"
