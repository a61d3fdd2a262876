"""Which serving jobs share a process, and what a node reserves for them."""

from __future__ import annotations

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from fog_common.wire.api.jobs import ModelCard
from support.serving import ServingWorld

NODE = "node-1"
BUILT_IN = ModelCard(job="j", model={"name": "kmeans"})


def shares(world: ServingWorld, job: str = "s") -> bool:
    core = world.coordinator.core
    return bool(core.job_table[job].job.shared_memory(NODE))


@pytest.mark.parametrize(
    ("card", "expected"),
    [
        (BUILT_IN, True),
        (None, False),
        (replace(BUILT_IN, model={"import": "mine:Net"}), False),
        (replace(BUILT_IN, model={}, learner={"import": "mine:Learner"}), False),
    ],
)
def test_only_a_built_in_model_shares(card, expected):
    world = ServingWorld(1, sealed=True)
    world.serve(world.add_model(card=card))
    assert shares(world) == expected and world.answering_versions() == {NODE: 1}


def test_a_job_that_an_older_coordinator_stored_shares_too():
    world = ServingWorld(1)
    world.serve(world.add_model(card=BUILT_IN))
    job = world.coordinator.core.job_table["s"].job
    job.serving.active = replace(job.serving.active, is_built_in=UNSET)
    world.coordinator.core._fleet_state.write_job(job)
    world.wait(5.0)
    world.coordinator.kill()
    world.coordinator.boot()
    assert shares(world)


@pytest.mark.parametrize("card", [BUILT_IN, None])
def test_a_lost_database_changes_nothing(card):
    world = ServingWorld(1)
    world.serve(world.add_model(card=card))
    worker = world.nodes[NODE].workers["s"]
    world.coordinator.kill()
    world.coordinator.rows = {}
    world.coordinator.boot()
    world.wait_until(lambda: world.coordinator.core.job_table.get("s"))
    assert shares(world) == bool(card)
    world.wait(20.0)
    assert world.nodes[NODE].workers["s"] is worker
