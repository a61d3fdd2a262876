"""Where the replicas of a cut model's trunk go, how often, and what the loss of a node then costs."""

from __future__ import annotations

from functools import cache
from typing import Any

import pytest
from msgspec.structs import replace

from fog_common.wire.api.requests import PlanJob
from fog_sim.costs import torch_backend
from fog_sim.faults import Fault, Schedule
from fog_sim.links import Fleet, LinkModel, NodeModel, TierModel
from fog_sim.shape import NodeSpec
from fog_sim.world import Simulation
from fogctl.commands.plan import _replica_lines

ROUNDS = 12
JOB: dict[str, Any] = {
    "name": "cut",
    "method": {"name": "fcddt", "cut": 1, "round_steps": 2},
    "model": {"name": "mlp", "hidden": [256, 512]},
    "data": {"name": "digits"},
    "train": {"rounds": ROUNDS, "batch_size": 128, "lr": 0.01, "momentum": 0.9},
    "evaluation": {"where": "none"},
}
"""Its checkpoint has 1.2 MB, and a front exchanges 0.8 MB in a round."""
SMALL = {**JOB, "model": {"name": "mlp", "hidden": [16, 16]}}
ONLY_IN_THE_CLOUD = {**JOB, "placement": {"tier": ["cloud"]}}
BOARDS = (NodeSpec("pi-1", "edge", "home"), NodeSpec("pi-2", "edge", "home"))
WITH_SPARE = (*BOARDS, NodeSpec("cloud-2", "cloud", "cloud"))
EVERY_ROUND = list(range(1, ROUNDS + 1))


class Run:
    """A job in a simulated fleet. `replicas` lists each replica that has reached a disk, as (node, round)."""

    def __init__(
        self,
        job: dict[str, Any],
        nodes: tuple[NodeSpec, ...] = BOARDS,
        spare_bytes_s: float = 1e8,
        sealed: bool = False,
    ) -> None:
        link = LinkModel(up_bytes_s=1e6, down_bytes_s=1e6, latency_s=0.001)
        spare = TierModel(link=replace(link, up_bytes_s=spare_bytes_s, down_bytes_s=spare_bytes_s))
        fleet = Fleet(link=link, tiers={"cloud": spare}, node=NodeModel(disk_bytes_s=1e9))
        self.world = Simulation(nodes, fleet, torch_backend, sealed=sealed)
        self.replicas: list[tuple[str, int]] = []
        self.world.on_checkpoint = lambda node, record, replica: replica and self.replicas.append((node, record.label))
        self.world.start(30.0)
        self.plan = _replica_lines(self.world.coordinator.ask(PlanJob(job)).replicas, job["train"]["rounds"])
        self.world.submit(job)

    @property
    def job(self):
        return self.world.coordinator.core.job_table["cut"].job

    @property
    def reported(self) -> int:
        return self.world.coordinator.core.job_table["cut"].history.newest_round

    def until(self, condition) -> float:
        """Run until the condition holds, and return the seconds that this took."""
        start = self.world.kernel.now
        while not condition():
            assert self.world.kernel.now < start + 200.0, self.world.status("cut")["line"]
            self.world.kernel.run(self.world.kernel.now + 0.1)
        return self.world.kernel.now - start

    def fail(self, kind: str, node: str, seconds: float = 1000.0) -> None:
        self.world.inject(Schedule(faults=[Fault(0.0, kind, node, seconds)]))

    def finish(self) -> str:
        """Return the digest of the result."""
        status = self.world.run("cut", 300.0)
        assert status["state"] == "finished", status["line"]
        assert [row["round"] for row in status["history"]] == EVERY_ROUND
        return status["digest"]


@cache
def undisturbed() -> Run:
    run = Run(JOB)
    run.finish()
    return run


def test_a_board_gets_replicas_within_a_quarter_of_its_traffic_as_the_plan_says():
    assert undisturbed().replicas == [("pi-1", 5), ("pi-1", 10)]
    assert undisturbed().plan == (
        "replicas: 1.2 MiB to pi-1 every 5 rounds, 24 % of its traffic",
        "a lost disk on cloud-1 would cost up to 5 rounds",
    )


@pytest.mark.parametrize("job", [SMALL, {**ONLY_IN_THE_CLOUD, "checkpoint": {"every_s": 0}}], ids=["small", "asked"])
def test_cheap_replicas_and_those_that_the_job_asks_for_come_before_each_round_is_reported(job):
    run = Run(job, (*BOARDS, NodeSpec("fog-1", "fog", "home")))
    while run.reported < ROUNDS:
        run.until(lambda last=run.reported: run.reported > last)
        assert run.replicas[-1][1] >= run.reported
    assert {node for node, _ in run.replicas} == {"pi-1"}
    assert run.plan[1] == "a lost disk on cloud-1 would cost no reported round"


def test_no_replica_goes_to_a_board_that_could_not_take_over():
    run = Run(ONLY_IN_THE_CLOUD)
    assert run.finish() == undisturbed().finish() and not run.replicas
    assert run.plan == (
        "replicas: none, because no other node could take over trunk (1.2 MiB)",
        "a lost disk on cloud-1 would cost all rounds",
    )


@pytest.mark.parametrize(("job", "kept"), [(JOB, 5), (ONLY_IN_THE_CLOUD, 0)], ids=["paced", "none"])
def test_a_lost_disk_repeats_the_rounds_since_the_last_replica_with_the_same_result(job, kept):
    run = Run(job)
    run.until(lambda: run.reported >= 8)
    run.fail("lose_disk", "cloud-1", 30.0)
    run.until(lambda: run.reported < 8)
    assert run.reported in (kept, kept + 1)
    assert run.job.assignment_of("trunk").node == "cloud-1", "an old replica is no reason to move at once"
    assert run.finish() == undisturbed().finish()


def test_a_board_takes_over_from_its_old_replica_if_the_server_stays_away():
    run = Run(JOB)
    run.until(lambda: run.reported >= 8)
    run.fail("kill_agent", "cloud-1")
    assert 60.0 <= run.until(lambda: run.job.assignment_of("trunk").node != "cloud-1") < 63.0
    assert run.finish() == undisturbed().finish()


@pytest.mark.parametrize("sealed", [False, True])
def test_a_spare_server_holds_every_reported_round_and_takes_over(sealed):
    run = Run(JOB, WITH_SPARE, sealed=sealed)
    assert run.plan == (
        "replicas: 1.2 MiB to cloud-2, which has no data, as often as its link allows",
        "a lost disk on cloud-1 would cost no reported round",
    )
    run.until(lambda: run.reported >= 8)
    reported = run.reported
    assert {node for node, _ in run.replicas} == {"cloud-2"} and run.replicas[-1][1] >= reported
    run.fail("kill_agent", "cloud-1")
    assert run.until(lambda: run.reported != reported) < 10.0
    assert run.reported > reported and run.job.assignment_of("trunk").node == "cloud-2"
    assert run.finish() == undisturbed().finish()


def test_a_spare_starts_with_the_job_but_the_job_does_not_wait_for_it():
    run = Run(JOB, WITH_SPARE)
    run.fail("freeze", "cloud-2", 15.0)
    run.until(lambda: run.job.view > 0)
    assert (run.job.state, run.job.spare_node) == ("preparing", "cloud-2")
    assert run.until(lambda: run.job.state == "running") < 10.0


def test_the_link_to_a_slow_spare_rests_between_replicas_but_not_before_the_result():
    run = Run({**JOB, "train": {**JOB["train"], "rounds": 24}}, WITH_SPARE, spare_bytes_s=1e6)
    times = []
    for count in range(1, 5):
        run.until(lambda count=count: len(run.replicas) >= count)
        times.append(run.world.kernel.now)
        assert run.reported <= run.replicas[-1][1]
    assert times[3] - times[2] >= 4 * 1.2
    run.until(lambda: 24 in run.job.checkpoints["trunk"]["cloud-1"] or run.job.state == "finished")
    assert run.until(lambda: run.job.state == "finished") < 3.0


@pytest.mark.parametrize("reason", ["kill_agent", "drain", "another job"])
def test_a_board_replaces_a_spare_that_is_gone_or_needed_elsewhere(reason):
    run = Run({**JOB, "train": {**JOB["train"], "rounds": 100}}, WITH_SPARE)
    run.until(lambda: run.reported >= 2)
    if reason == "another job":
        other = {**SMALL, "name": "other", "method": {"name": "fedavg"}, "nodes": {"select": {"names": ["cloud-2"]}}}
        run.world.submit({**other, "train": {"rounds": 10_000}}, after_s=0.0)
    else:
        run.fail(reason, "cloud-2")
    assert run.until(lambda: run.job.replica_holders == {"trunk": "pi-1"}) < 12.0
    assert "cloud-2" not in run.job.checkpoints["trunk"], "it deletes its replicas, so the trunk must not count on them"
    if reason == "another job":
        assert run.until(lambda: run.world.status("other")["state"] == "running") < 5.0


def test_a_spare_keeps_its_replica_through_a_pause_and_a_restart_of_the_coordinator():
    run = Run(JOB, WITH_SPARE)
    run.until(lambda: run.reported >= 3)
    run.fail("pause", "", 5.0)
    run.until(lambda: run.reported >= 6)
    reported = run.reported
    run.world.inject(
        Schedule(faults=[Fault(0.0, "kill_coordinator", "", 2.0), Fault(0.5, "lose_disk", "cloud-1", 999)])
    )
    run.world.kernel.run(run.world.kernel.now + 3.0)
    run.until(lambda: run.reported != reported)
    assert run.reported > reported and run.finish() == undisturbed().finish()


def test_training_goes_on_soon_after_a_fronts_death_however_slowly_its_worker_had_started():
    run = Run(SMALL | {"train": {**JOB["train"], "rounds": 10_000}})
    run.until(lambda: run.reported >= 2)
    run.fail("kill_agent", "pi-2")
    run.world.kernel.run(run.world.kernel.now + 1.0)
    run.job.worker_start_s["pi-2"] = 22.0
    reported = run.reported
    assert 8.0 < run.until(lambda: run.reported > reported + 1) < 11.0
