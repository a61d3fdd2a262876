"""One node behind a thin link among three healthy ones: the bytes that cross its link, and the rounds in which it
counts.
"""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import asdict, replace

from fog_learning.core.backend import Backend
from fog_learning.job.sections import JobFile
from fog_learning.protocols.rounds.slow_members import BACKOFF_AFTER_ROUNDS, NEAR_MISS_SHARE
from fog_sim.costs import OpCosts, nominal_costs
from fog_sim.faults import Fault, Schedule
from fog_sim.links import LinkModel
from fog_sim.world import Simulation
from fog_testkit.bad_link import BadLink, LinkSchedule
from fog_testkit.campaigns.bad_links import HEALTHY_FLEET, STAR_JOB, SizedBackend
from fog_testkit.campaigns.oracles.links import RepeatOracle

MODEL_BYTES, TRAIN_S, ROUNDS = 100_000, 12.0, 60
THIN_UP = LinkModel(up_bytes_s=MODEL_BYTES / 40, down_bytes_s=250_000, latency_s=0.3)
THIN_DOWN = LinkModel(up_bytes_s=250_000, down_bytes_s=MODEL_BYTES / 40, latency_s=0.3)
QUORUM = {"stragglers": {"quorum": 0.75}}
TREE = {"method": {"name": "fog", "mode": "vertical", "local_steps": 1}}
SECURE = {"privacy": {"secure_aggregation": True}}


def open_backend(file: JobFile, slots: dict[str, int], roster_size: int) -> tuple[Backend, OpCosts]:
    costs = replace(
        nominal_costs(file, MODEL_BYTES // 4), measured_flops={"train": TRAIN_S * HEALTHY_FLEET.node.flops}, rows={0: 1}
    )
    return SizedBackend(file, slots, roster_size, MODEL_BYTES), costs


class FinishedJob:
    def __init__(self, keys: dict[str, Any], thin: LinkModel, *faults: Fault, rounds: int = ROUNDS) -> None:
        world = Simulation(4, HEALTHY_FLEET, open_backend, seed=1)
        node, link = world.nodes["node-4"], BadLink(world.broker, LinkSchedule(thin))
        world.broker.carriers[node.port] = link
        node.profile = replace(node.profile, **asdict(thin.facts()))
        crossed = RepeatOracle("node-4", link)
        world.start(limit_s=60.0)
        job = world.submit(STAR_JOB | {"train": {"rounds": rounds}, "evaluation": {"where": "none"}} | keys)
        world.inject(Schedule(list(faults)))
        self.notes = " ".join(task["note"] for task in world.run(job, 300.0)["tasks"])
        status = world.run(job, 3000.0)
        assert status["state"] == "finished", status["line"]
        self.counted: int = status["slots"][3]["rounds"]["counted"]
        self.models_up, self.models_down = crossed.up.total_bytes / MODEL_BYTES, crossed.down.total_bytes / MODEL_BYTES


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keys", "thin"),
    [
        (QUORUM, THIN_UP),
        (QUORUM, THIN_DOWN),
        (QUORUM | TREE, THIN_UP),
        (QUORUM | SECURE, THIN_DOWN),
        (QUORUM | TREE | SECURE, THIN_DOWN),
    ],
    ids=["up", "down", "tree", "secure", "secure-tree"],
)
def test_a_node_that_never_counts_rests_and_the_status_says_what_to_change(keys: dict[str, Any], thin: LinkModel):
    run = FinishedJob(keys, thin)
    assert run.counted == 0
    assert run.models_up < ROUNDS / 4 and run.models_down < ROUNDS / 3
    assert "node-4 rests" in run.notes and "stragglers.quorum: 1" in run.notes
    assert ("late: accept" in run.notes) == (keys == QUORUM)


@pytest.mark.slow
@pytest.mark.parametrize("keys", [QUORUM | SECURE, QUORUM | TREE | SECURE], ids=["star", "tree"])
def test_with_secure_aggregation_a_thin_uplink_carries_no_update_and_its_node_rests_later(keys: dict[str, Any]):
    """The node only says that it is ready. That message is small and just too late, so each round is a near miss."""
    run = FinishedJob(keys, THIN_UP)
    assert run.counted == 0 and run.models_up == 0
    assert BACKOFF_AFTER_ROUNDS / NEAR_MISS_SHARE <= run.models_down < ROUNDS / 2


@pytest.mark.slow
def test_a_slow_node_contributes_at_its_own_pace_if_late_updates_are_accepted():
    run = FinishedJob({"stragglers": {"quorum": 0.75, "late": "accept", "late_rounds": 6}}, THIN_UP)
    assert run.counted >= 7
    assert run.models_up < run.counted + 9
    assert "rests" not in run.notes


@pytest.mark.parametrize("keys", [pytest.param(QUORUM, marks=pytest.mark.slow), QUORUM | TREE], ids=["star", "tree"])
def test_the_job_ends_with_the_resting_node_when_the_others_leave(keys: dict[str, Any]):
    run = FinishedJob(keys, THIN_UP, *(Fault(305.0, "leave", f"node-{number}") for number in (1, 2, 3)), rounds=28)
    assert "node-4 rests" in run.notes
    assert run.counted >= 2
