"""Boards that each hold a part of one model: where their replicas go, how often, and what happens when one is lost."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any

import pytest
import safetensors.torch
import torch
from msgspec.structs import replace
from torch.nn.functional import cross_entropy

from fog_common.runtime.checkpoints.record import CheckpointRecord
from fog_common.wire.api.requests import PlanJob, SetNode, StopJob
from fog_coordinator.state.jobs.job import Job
from fog_learning.models.build import build_module
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.validation.job_reader import job_from
from fog_sim.costs import torch_backend
from fog_sim.faults import Fault, FaultKind, Schedule
from fog_sim.links import Fleet, LinkModel, NodeModel
from fog_sim.shape import NodeSpec
from fog_sim.world import Simulation
from fogctl.commands.plan import _replica_lines

ROUNDS = 16
METHODS: dict[str, dict[str, Any]] = {
    "split": {"name": "split", "before": "fc2", "stages": ["fc3", "fc4"], "round_steps": 2},
    "fcddt": {"name": "fcddt", "cut": [1, 2, 3], "round_steps": 2, "micro_batches": 4},
}
TASKS = {"split": ("junction", "segment-0", "segment-1"), "fcddt": ("trunk", "stage-0", "stage-1")}
TRAINING_BYTES = ROUNDS * 2 * 3 * 2 * 64 * 160 * 8
"""Two steps a round, over three links in both directions."""
FRONT_BYTES = ROUNDS * 2 * 65 * 160 * 8
"""The weights of the front, to the trunk with their momentum in each round."""
EACH_METHOD = pytest.mark.parametrize("method", METHODS)


class Run:
    """pi-1 has the data, three boards hold a part each, and one is idle. The state of 1.3 MB pays off in a few rounds."""

    def __init__(self, method: str, boards: int = 5, **sections: Any) -> None:
        link = LinkModel(up_bytes_s=1e6, down_bytes_s=1e6, latency_s=0.001)
        nodes = tuple(NodeSpec(f"pi-{number}", "edge", "home") for number in range(1, boards + 1))
        self.world = Simulation(nodes, Fleet(link=link, node=NodeModel(disk_bytes_s=1e9)), torch_backend)
        self.tasks = TASKS[method]
        self.replicas: dict[tuple[str, str, int], int] = {}
        """The bytes of each replica, by node, task and label."""
        self.world.on_checkpoint = self._on_checkpoint
        cloud = self.world.nodes["cloud-1"]
        cloud.profile = replace(cloud.profile, memory_free_bytes=1)
        self.world.start(30.0)
        self.file = {
            "name": "chain",
            "method": METHODS[method],
            "model": {"name": "mlp", "hidden": [160, 160, 160, 160]},
            "data": {"name": "digits"},
            "nodes": {"select": {"names": ["pi-1"]}},
            "train": {"rounds": ROUNDS, "batch_size": 64, "lr": 0.05, "momentum": 0.9, "dtype": "float64"},
            "evaluation": {"where": "none"},
            **sections,
        }
        self.plan = _replica_lines(self.world.coordinator.ask(PlanJob(self.file)).replicas, ROUNDS)
        self.world.submit(self.file)
        self.until(lambda: self.world.status("chain")["state"] == "running")
        self.idle = {node.name for node in nodes} - self.job.occupied_nodes()

    def _on_checkpoint(self, node: str, record: CheckpointRecord, is_replica: bool) -> None:
        if is_replica and record.label >= 0:
            self.replicas[node, record.task, record.label] = sum(blob.size for blob in record.blobs)

    @property
    def job(self) -> Job:
        return self.world.coordinator.core.job_table["chain"].job

    @property
    def reported(self) -> int:
        return self.world.coordinator.core.job_table["chain"].history.newest_round

    def node_of(self, task: str) -> str:
        return self.job.assignment_of(task).node

    def until(self, condition: Callable[[], object]) -> float:
        """Run until the condition holds, and return the seconds that this took."""
        start = self.world.kernel.now
        while not condition():
            assert self.world.kernel.now < start + 200.0, self.world.status("chain")["line"]
            self.world.kernel.run(self.world.kernel.now + 0.05)
        return self.world.kernel.now - start

    def fail(self, kind: FaultKind, *nodes: str, seconds: float = 1000.0) -> None:
        self.world.inject(Schedule(faults=[Fault(0.0, kind, node, seconds) for node in nodes]))

    def lowest_round_until_the_end(self) -> int:
        rounds = []
        self.until(lambda: rounds.append(self.reported) or self.job.state == "finished")
        return min(rounds)

    def finish(self) -> str:
        """Return the digest of the result."""
        status = self.world.run("chain", 300.0)
        assert status["state"] == "finished", status["line"]
        assert [row["round"] for row in status["history"]] == list(range(1, ROUNDS + 1))
        return status["digest"]

    def distance_from_plain_torch(self, rounds: int = ROUNDS) -> float:
        """Return the largest difference between the result and the uncut model after so many rounds."""
        job = job_from(self.file)
        backend = TorchBackend(job, {"front-0": 0}, 1, {}, env={})
        module = build_module(backend.models.spec, seed=job.seed, dtype=torch.float64)
        optimizer = torch.optim.SGD(module.parameters(), lr=job.train.lr, momentum=job.train.momentum)
        for step in range(2 * rounds):
            x, y = backend.batches.batch_at(0, step)
            optimizer.zero_grad()
            cross_entropy(module(x), y).backward()
            optimizer.step()
        result = safetensors.torch.load(bytes(self.world.coordinator.results["chain"]))
        return max(float((result[name] - tensor).abs().max()) for name, tensor in module.state_dict().items())


@cache
def undisturbed(method: str) -> Run:
    run = Run(method)
    run.finish()
    return run


@EACH_METHOD
def test_the_idle_board_gets_replicas_within_a_quarter_of_the_traffic_as_the_plan_says(method: str):
    run = undisturbed(method)
    (idle,) = run.idle
    labels = sorted({label for _, _, label in run.replicas})
    assert set(run.replicas) == {(idle, task, label) for task in run.tasks for label in labels}
    size, share = {"split": (1.2, 24), "fcddt": (1.4, 22)}[method]  # a trunk also has the front's weights
    assert labels[2] - labels[1] == labels[1] - labels[0] == 4
    assert 3 * sum(run.replicas.values()) <= TRAINING_BYTES + (method == "fcddt") * FRONT_BYTES
    assert run.plan[0] == f"replicas: {size} MiB to {idle} every 4 rounds, {share} % of the job's traffic"
    assert run.plan[1].endswith("would cost up to 4 rounds")


@EACH_METHOD
def test_the_budget_also_covers_the_best_model_that_the_root_keeps(method: str):
    views = {"views": {"all": "none"}} if method == "split" else {}
    run = Run(method, data={"name": "digits", **views}, evaluation={"keep_best": True})
    run.finish()
    collected_bytes = ROUNDS * 2 * 160 * 160 * 8  # the weights of two stages, for each evaluation
    assert 0 < 3 * sum(run.replicas.values()) <= TRAINING_BYTES + collected_bytes


@EACH_METHOD
def test_a_job_may_ask_for_a_replica_of_every_round(method: str):
    run = Run(method, checkpoint={"every_s": 0})
    assert run.finish() == undisturbed(method).finish()
    assert {label for _, task, label in run.replicas if task == run.tasks[1]} >= set(range(1, ROUNDS))
    assert run.plan[1].endswith("would cost no reported round")


@EACH_METHOD
@pytest.mark.parametrize(
    ("lost", "after", "kept"),
    [((1,), 11, 7), ((0,), 11, 7), ((0, 2), 11, 7), ((2,), 2, 0), ((0,), 2, 0)],
    ids=["stage", "root", "two", "stage before any replica", "root before any replica"],
)
def test_a_lost_part_moves_to_the_idle_board_and_the_result_is_the_same(method, lost, after, kept):
    run = Run(method)
    run.until(lambda: run.reported >= after)
    tasks = [run.tasks[index] for index in lost]
    nodes = set(map(run.node_of, tasks))
    run.fail("kill_agent", *nodes)
    assert run.until(lambda: nodes.isdisjoint(map(run.node_of, tasks))) < 8.0
    assert run.idle <= set(map(run.node_of, tasks))
    assert run.lowest_round_until_the_end() >= kept
    assert run.finish() == undisturbed(method).finish()
    assert method == "split" or run.distance_from_plain_torch() < 1e-12


@EACH_METHOD
def test_a_part_that_is_lost_with_its_holder_waits_as_long_as_its_training_took(method: str):
    run = Run(method)
    run.until(lambda: run.reported >= 11)
    trained_s, node = run.job.age_s(run.world.kernel.now), run.node_of(run.tasks[1])
    run.fail("kill_agent", node, *run.idle)
    assert run.until(lambda: run.node_of(run.tasks[1]) != node) == pytest.approx(trained_s, abs=2.0)
    assert run.finish() == undisturbed(method).finish()


@EACH_METHOD
def test_without_an_idle_board_the_replicas_go_to_the_others_and_restore_an_empty_disk(method: str):
    run = Run(method, boards=4)
    run.until(lambda: run.reported >= 11)
    assert all(run.job.replica_holders[task] != run.node_of(task) for task in run.tasks)
    run.fail("lose_disk", run.node_of(run.tasks[2]), seconds=1.0)
    assert run.lowest_round_until_the_end() >= 7
    assert run.finish() == undisturbed(method).finish()


@EACH_METHOD
def test_a_drained_stage_takes_its_newest_checkpoint_along(method: str):
    run = Run(method)
    run.until(lambda: run.reported >= 7)
    run.fail("drain", run.node_of(run.tasks[1]))
    assert run.lowest_round_until_the_end() >= 7
    assert {run.node_of(run.tasks[1])} == run.idle and run.finish() == undisturbed(method).finish()


@EACH_METHOD
def test_a_stage_without_room_says_what_is_missing_and_goes_on_when_a_node_joins(method: str):
    run = Run(method, boards=4)
    run.until(lambda: run.reported >= 6)
    task = run.tasks[1]
    for node in run.world.coordinator.core.node_table:  # the parts that run have taken their memory
        node.profile = replace(node.profile, memory_free_bytes=1)
    run.fail("kill_agent", run.node_of(task))
    run.world.kernel.run(run.world.kernel.now + 30.0)
    status = run.world.status("chain")
    assert "MB of memory are missing on" in status["line"] and f"{task} waits" in status["line"], status
    run.fail("join", "pi-9")
    run.until(lambda: run.node_of(task) == "pi-9")
    assert run.finish() == undisturbed(method).finish()


@pytest.mark.parametrize("is_stage_lost", [False, True])
def test_a_stopped_chain_delivers_the_newest_round_that_all_its_parts_have(is_stage_lost: bool):
    run = Run("fcddt")
    run.until(lambda: run.reported >= 10)
    if is_stage_lost:
        run.fail("kill_agent", run.node_of("stage-0"))
    run.world.coordinator.ask(StopJob("chain"))
    status = run.world.run("chain", 300.0)
    assert status["state"] == "finished", status["line"]
    rounds = len(status["history"])
    assert rounds in ((8,) if is_stage_lost else (10, 11))
    assert run.distance_from_plain_torch(rounds) < 1e-12


def test_a_board_that_may_not_see_samples_gets_neither_replicas_nor_a_stage():
    run = Run("fcddt")
    (idle,) = run.idle
    assert run.world.coordinator.ask(SetNode(idle, "edge", "home", ("aggregate", "hold_copies"), ("see_samples",)))
    run.until(lambda: run.reported >= 10)
    node = run.node_of("stage-1")
    run.fail("kill_agent", node)
    assert run.finish() == undisturbed("fcddt").finish()
    assert run.node_of("stage-1") not in (node, idle) and all(holder != idle for holder, _, _ in run.replicas)


@EACH_METHOD
def test_a_board_that_joins_late_gets_the_replicas_only_once_its_worker_can_take_them(method: str):
    run = Run(method, boards=4)
    holders = dict(run.job.replica_holders)
    run.fail("join", "pi-9")
    run.until(lambda: run.job.spare_node == "pi-9")
    assert not run.world.coordinator.core.node_table.get("pi-9").workers and run.job.replica_holders == holders
    run.until(lambda: {task for node, task, _ in run.replicas if node == "pi-9"} == set(run.tasks))
    assert run.finish() == undisturbed(method).finish()
