"""The simulator: the real cores and hosts in virtual time."""

from __future__ import annotations

import io
import os
import subprocess
import sys
from functools import cache
from typing import Any

import pytest
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.runtime.checkpoints.record import CheckpointRecord
from fog_sim.disk import JobDisk
from fog_sim.faults import Fault, Schedule, random_schedule
from fog_sim.links import Fleet, LinkModel, NodeModel
from fog_sim.shape import NodeSpec
from fog_sim.world import Simulation
from fog_testkit.campaigns import chaos
from fog_testkit.campaigns.inspector import ScheduleOutcome
from fog_testkit.standins.opening import standin_backend
from support.few import tiered_cases

JOB = {**chaos.JOB, "train": {"rounds": 4}}


def simulated(seed: int = 1, faults: tuple[Fault, ...] = ()) -> tuple[str, str]:
    """(the whole event log, its digest)"""
    log = io.StringIO()
    world = Simulation(3, chaos.SLOW, standin_backend, seed=seed, trace=log)
    name = world.submit(JOB)
    world.inject(Schedule(list(faults)))
    assert world.run(name, 300.0)["state"] == "finished"
    return log.getvalue(), world.digest.hexdigest()


@cache
def undisturbed() -> bytes:
    """The weights of the campaign's first scenario without faults."""
    return chaos.play(0, Schedule())[1]


def test_the_same_seed_gives_the_same_log():
    faults = (Fault(2.0, "power_loss", "node-1", 5.0), Fault(3.0, "restart_broker", "", 2.0))
    assert simulated(seed=3, faults=faults) == simulated(seed=3, faults=faults)
    assert simulated(seed=3, faults=faults) != simulated(seed=4, faults=faults)


def test_the_log_does_not_depend_on_the_hash_seed():
    script = (
        "from fog_testkit.campaigns.chaos import play; from fog_sim.faults import Fault, Schedule; "
        "print(play(5, Schedule([Fault(2.0, 'power_loss', 'node-2', 4.0)])))"
    )
    outputs = {
        subprocess.run(
            [sys.executable, "-c", script],
            env={**os.environ, "PYTHONHASHSEED": seed},
            capture_output=True,
            check=True,
            text=True,
        ).stdout
        for seed in ("1", "2")
    }
    assert len(outputs) == 1


@pytest.mark.slow
def test_random_faults_count_every_update_once_and_never_hang():
    """Each scenario with three faults; `make chaos` plays thousands."""
    each = len(chaos.SCENARIOS)
    bad = {outcome.scenario: outcome.violations for outcome in chaos.campaign(9, each) if outcome.violations}
    assert not bad


def test_a_seed_names_the_same_schedule_whatever_other_scenarios_there_are(monkeypatch: pytest.MonkeyPatch):
    def unplayed(seed: int, schedule: Schedule, scenario: chaos.Scenario, reference: bytes | None = None):
        return ScheduleOutcome(seed, scenario.name, tuple(schedule.faults), "finished", "", 0.0, True, ()), b""

    monkeypatch.setattr(chaos, "play", unplayed)
    fewer = chaos.campaign(7, 20, scenarios=(chaos.STAR, chaos.CODED))
    assert set(fewer) < set(chaos.campaign(7, 30, scenarios=(chaos.LATE, chaos.CODED, chaos.STAR)))
    assert len({outcome.faults for outcome in fewer}) == 20


FOUND = {
    "a node that woke sends again what was refused": (
        61111,
        chaos.SIDEWAYS,
        [(5.082, "freeze", "thing-6", 20.23), (28.114, "half_open", "thing-2", 1.619)],
    ),
    "the same with more faults": (
        63807,
        chaos.SIDEWAYS,
        [
            (1.748, "freeze", "thing-3", 24.981),
            (20.646, "cut", "cloud-1", 12.081),
            (26.171, "power_loss", "edge-3", 16.682),
            (28.334, "restart_broker", "", 20.337),
        ],
    ),
    "an update comes before its round is open again": (
        62105,
        chaos.LATE,
        [
            (2.878, "freeze", "cloud-2", 11.259),
            (4.417, "half_open", "cloud-1", 22.688),
            (15.661, "freeze", "node-4", 15.04),
        ],
    ),
    "a slow copy of a call comes after a newer call": (
        70783,
        chaos.SIDEWAYS,
        [
            (5.836, "stop", "thing-2", 6.063),
            (11.673, "freeze", "thing-1", 11.265),
            (17.313, "black_hole", "thing-2", 19.115),
            (22.0, "kill_worker", "thing-3", 14.906),
        ],
    ),
    "a task is restored from another node than planned": (
        400092,
        chaos.STAR,
        [
            (1.436, "drain", "node-2", 4.748),
            (10.285, "stop", "cloud-1", 14.536),
            (10.806, "cut", "cloud-1", 23.611),
            (16.333, "restart_broker", "", 17.592),
        ],
    ),
    "a peer is asked for its model before it has one": (
        1102,
        chaos.RING_GOSSIP,
        [
            (5.78, "kill_worker", "node-1", 14.727),
            (15.432, "disk_full", "node-2", 21.264),
            (24.345, "slow", "node-4", 15.295),
        ],
    ),
    "peers meet again with messages of different meetings": (
        1171,
        chaos.RING_GOSSIP,
        [(2.657, "black_hole", "node-3", 24.189), (18.815, "kill_worker", "node-2", 13.085)],
    ),
    "peers meet again and again": (
        1199,
        chaos.RING_GOSSIP,
        [
            (5.424, "freeze", "node-2", 6.381),
            (9.425, "freeze", "node-1", 22.335),
            (12.139, "kill_worker", "node-4", 5.707),
        ],
    ),
    "two checkpoints of one label wait for a full disk": (
        46200056,
        chaos.PERSONALISED[1],
        [
            (4.029, "disk_full", "node-2", 14.747),
            (5.9, "kill_agent", "cloud-1", 20.202),
            (19.862, "freeze", "cloud-2", 21.744),
        ],
    ),
    "an older journal raises its view before it hears of the pause": (
        46200079,
        chaos.LOST_PAUSES[0],
        [(7.077, "slow", "node-3", 14.665), (8.35, "cut", "cloud-1", 12.384), (13.925, "disk_full", "node-2", 2.381)],
    ),
    "the keeper moves to a node that sends rows to few": (
        46200036,
        chaos.SHARED_ROWS,
        [(13.266, "stop", "cloud-1", 21.441), (24.027, "stop", "cloud-2", 5.151)],
    ),
}


@pytest.mark.parametrize("case", FOUND)
@pytest.mark.slow
def test_schedules_that_once_broke_a_long_campaign_cause_no_violation(case: str):
    seed, scenario, faults = FOUND[case]
    reference = undisturbed() if scenario is chaos.STAR else None
    assert chaos.play(seed, Schedule([Fault(*fault) for fault in faults]), scenario, reference)[0].violations == ()


@pytest.mark.parametrize(
    "kind", tiered_cases(["kill_worker", "power_loss", "kill_agent", "freeze", "cut", "disk_full"], 2)
)
@pytest.mark.parametrize("at", tiered_cases([3.2, 0.5, 6.9], 1, 1))
def test_a_single_fault_of_the_servers_node_costs_time_and_nothing_else(kind: str, at: float):
    reference = undisturbed()
    outcome, weights = chaos.play(0, Schedule([Fault(at, kind, "cloud-1", 6.0)]), reference=reference)  # type: ignore[arg-type]
    assert not outcome.violations
    assert outcome.whole
    assert weights == reference


def test_a_drained_server_leaves_the_history_as_it_was():
    outcome, weights = chaos.play(0, Schedule([Fault(4.0, "drain", "cloud-1", 60.0)]))
    assert weights == undisturbed()
    assert outcome.whole


@pytest.mark.parametrize("kind", ["drain", "stop"])
def test_a_node_with_data_that_drains_finishes_its_round(kind: str):
    world = Simulation(3, replace(QUICK, node=replace(QUICK.node, op_overhead_s=6.0)), standin_backend, seed=1)
    name = world.submit({**chaos.JOB, "train": {"rounds": 6}})
    while world.status(name)["round"] < 2:
        world.kernel.run(world.kernel.now + 0.05)
    world.kernel.run(world.kernel.now + 1.0)  # the training of round 2 is under way
    world.inject(Schedule([Fault(0.0, kind, "node-2", 600.0)]))  # type: ignore[arg-type]
    status = world.run(name, 300.0)
    assert status["state"] == "finished"
    updates = [record["updates"] for record in status["history"]]
    assert updates[:2] == [3, 3], "what it was training when it was told to go is lost"
    assert updates[2:] == [2, 2, 2, 2]


def test_a_schedule_is_a_function_of_its_seed():
    nodes = ["node-1", "node-2"]
    assert random_schedule(3, nodes, horizon_s=9.0, faults=4) == random_schedule(3, nodes, horizon_s=9.0, faults=4)
    assert random_schedule(3, nodes, horizon_s=9.0, faults=4) != random_schedule(4, nodes, horizon_s=9.0, faults=4)


QUICK = Fleet(
    link=LinkModel(up_bytes_s=1e8, down_bytes_s=1e8, latency_s=0.01),
    cloud_link=LinkModel(up_bytes_s=1e8, down_bytes_s=1e8, latency_s=0.01),
    node=NodeModel(save_s=0.002, op_overhead_s=1e-4, flops=1e12),
    cloud=NodeModel(save_s=0.008, op_overhead_s=1e-4, flops=1e12),
)
"""A round takes about as long as two messages one after another."""


def test_spools_stay_small_when_rounds_are_faster_than_checkpoint_replication():
    world = Simulation(3, QUICK, standin_backend, seed=1)
    name = world.submit({**chaos.JOB, "train": {"rounds": 80}})
    kept, behind = 0, 0
    while (status := world.status(name))["state"] != "finished":
        world.kernel.run(world.kernel.now + 0.05)
        hosts = [
            worker.core.host for node in world.nodes.values() for worker in node.workers.values() if worker.core.host
        ]
        kept = max([kept, *(host.spooled_bytes for host in hosts)])
        behind = max([behind, *(status["round"] - host.root_safe_label for host in hosts if host.root_safe_label >= 0)])
        assert world.kernel.now < 60
    assert behind <= 8
    assert kept <= 8 * 2100, "more than a few updates in a spool"


@pytest.mark.parametrize("at", tiered_cases([0.3 + 0.011 * step for step in range(8)], 2, 2))
def test_a_drained_server_closes_no_round_twice(at: float, monkeypatch: pytest.MonkeyPatch):
    closed: list[tuple[int, bytes]] = []
    write = JobDisk.write

    def recording_write(self: JobDisk, record: CheckpointRecord, replica: bool, content: Any) -> None:
        if record.task == "server" and not replica and (record.label, record.machine) not in closed:
            closed.append((record.label, record.machine))
        write(self, record, replica, content)

    monkeypatch.setattr(JobDisk, "write", recording_write)
    world = Simulation(3, QUICK, standin_backend, seed=1)
    name = world.submit({**chaos.JOB, "train": {"rounds": 40}})
    while world.status(name)["round"] < 3:
        world.kernel.run(world.kernel.now + 0.01)
    world.inject(Schedule([Fault(at, "drain", "cloud-1", 60.0)]))
    status = world.run(name, 60.0)
    assert [task["node"] for task in status["tasks"] if task["role"] == "server"] != ["cloud-1"]
    labels = [label for label, _ in closed]
    assert labels == sorted(set(labels))


DATA_FAULTS = ["kill_worker", "kill_agent", "reset", "cut", "half_open", "slow"]


@pytest.mark.parametrize("kind", tiered_cases(DATA_FAULTS, 2))
@pytest.mark.parametrize("at", tiered_cases([1.3, 4.4], 1, 1))
def test_a_single_fault_of_a_node_with_data_costs_time_and_nothing_else(kind: str, at: float):
    reference = undisturbed()
    outcome, weights = chaos.play(0, Schedule([Fault(at, kind, "node-2", 3.0)]), reference=reference)  # type: ignore[arg-type]
    assert not outcome.violations
    assert outcome.whole, "an update was trained and then not counted, or never trained"
    assert weights == reference


def test_a_node_with_data_that_stays_away_does_not_stop_the_job():
    outcome, _ = chaos.play(0, Schedule([Fault(2.0, "power_loss", "node-2", 600.0)]))
    assert (outcome.state, outcome.violations, outcome.whole) == ("finished", (), False)


def test_the_replicas_of_a_server_that_was_frozen_and_replaced_change_nothing(monkeypatch: pytest.MonkeyPatch):
    written: list[int] = []
    write = JobDisk.write

    def recording_write(self: JobDisk, record: CheckpointRecord, replica: bool, content: Any) -> None:
        if record.task == "server" and replica and self is not None:
            written.append(record.label)
        write(self, record, replica, content)

    monkeypatch.setattr(JobDisk, "write", recording_write)
    fleet = [
        NodeSpec("cloud-2", "cloud", "cloud"),
        *(NodeSpec(f"node-{index + 1}", "edge", "home") for index in range(3)),
    ]
    world = Simulation(fleet, chaos.SLOW, standin_backend, seed=1)
    name = world.submit({**chaos.JOB, "train": {"rounds": 60}})
    world.inject(Schedule([Fault(6.0, "freeze", "cloud-1", 36.0)]))
    status = world.run(name, 300.0)
    assert status["state"] == "finished"
    assert [task["node"] for task in status["tasks"] if task["role"] == "server"] == ["cloud-2"]
    assert status["ended_at"] > 45.0, "it woke while the job ran"
    assert written == sorted(written)
    assert [record["round"] for record in status["history"]] == list(range(1, 61))


def test_unchunked_messages_give_the_same_weights_with_fewer_frames():
    def run(chunk_bytes: int) -> tuple[bytes, int]:
        world = Simulation(3, QUICK, standin_backend, seed=1, chunk_bytes=chunk_bytes)
        name = world.submit(chaos.JOB)
        assert world.run(name, 60.0)["state"] == "finished"
        return world.coordinator.results[name], world.broker.frames

    (chunked, many), (unchunked, few) = run(1024), run(1 << 31)
    assert unchunked == chunked
    assert few < many


def test_a_late_node_is_listed_and_a_leaving_node_hands_over_its_server():
    world = Simulation(3, QUICK, standin_backend, seed=1)
    name = world.submit({**chaos.JOB, "train": {"rounds": 60}})
    world.inject(Schedule([Fault(0.5, "join", "node-9"), Fault(1.0, "leave", "cloud-1")]))
    status = world.run(name, 60.0)
    assert status["state"] == "finished"
    assert [record["updates"] for record in status["history"]] == [3] * 60
    assert [task["node"] for task in status["tasks"] if task["role"] == "server"] != ["cloud-1"]
    assert {node["node"] for node in world.coordinator.request("node.list").body["nodes"]} >= {"node-9"}


def test_a_fault_of_a_node_that_is_not_there_is_found_before_anything_runs():
    world = Simulation(2, chaos.SLOW, standin_backend, seed=1)
    with pytest.raises(
        ConfigError, match=r"fault kill_worker at 10000 s: no node 'node-9'; there are cloud-1, node-1, node-2"
    ):
        world.inject(Schedule([Fault(10_000.0, "kill_worker", "node-9")]))
    world.inject(
        Schedule(
            [
                Fault(5.0, "join", "node-9"),
                Fault(9.0, "kill_worker", "node-9"),
                Fault(9.0, "restart_broker", seconds=1.0),
            ]
        )
    )
