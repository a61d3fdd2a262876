"""Asynchronous fog in random schedules, its root alone, and what its jobs refuse."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace

from fog_common.errors import ConfigError, OpError
from fog_common.runtime.machine import (
    Command,
    Delivered,
    Handle,
    Joined,
    OpCompleted,
    Peer,
    ReportMetric,
    RunOp,
    Send,
    Started,
)
from fog_common.wire.control.slots import Slots
from fog_learning.job.sections import JobFile
from fog_learning.methods.fog.asynchronous.messages import ClusterEmpty, ClusterUpdate
from fog_learning.protocols.buffered.messages import LocalRoundUpdate
from fog_learning.validation.job_reader import job_from, resolve_method
from fog_testkit.standins.shares_ops import OPS, examples, training_increment
from support.few import tiered_cases
from support.schedules import FaultRates, RandomSchedule
from support.trees import tree


def job(method: dict[str, Any] | None = None, **sections: Any) -> JobFile:
    spec = {"name": "t", "method": {"name": "fog", **(method or {})}, "model": {"name": "mlp"}, "train": {"rounds": 8}}
    return job_from({**spec, "rounds": {"mode": "async", "buffer": 2}, **sections})


def fleet(*clusters: int, between: int = 0) -> tuple[Peer, ...]:
    """A tree whose root has the name that a placement gives it."""
    names = {"root": "server"}
    return tuple(
        replace(p, task=names.get(p.task, p.task), parent=names.get(p.parent, p.parent))
        for p in tree(*clusters, between=between)
    )


def _advance(task: str, inputs: dict[str, Any], numbers: dict[str, Any]) -> Any:
    each = range(numbers["updates"])
    change = sum(numbers[f"n{i}"] * numbers[f"factor{i}"] * np.array(inputs[f"add{i}"]) for i in each) / sum(
        numbers[f"n{i}"] for i in each
    )
    return {"weights": (inputs["weights"] + change).tolist()}, {}


LIST_OPS = OPS | {
    "difference": lambda task, inputs, numbers: (
        {"change": np.subtract(inputs["trained"], inputs["base"]).tolist()},
        {},
    ),
    "advance": _advance,
}


def checked_models(schedule: RandomSchedule) -> list[float]:
    """Finish the run, check its result against the formula, and return the parameter of each version."""
    finish, models = schedule.run(), [0.0]
    assert not finish.why
    orders = [record.order for record in schedule.hosts["server"].history]
    for version, order in enumerate(orders):
        changes = [
            examples(slot) * (training_increment(slot) - 0.5 * models[base]) / (1 + version - base) ** 0.5
            for slot, _, base in order
        ]
        models.append(models[-1] + sum(changes) / sum(examples(slot) for slot, _, _ in order))
    trainings = [(slot, base) for order in orders for slot, _, base in order]
    assert len(trainings) == len(set(trainings)) and len(orders) == schedule.job.train.rounds
    assert schedule.contents[finish.refs["weights"].digest][0] == pytest.approx(models[-1], abs=1e-6)  # type: ignore[union-attr]
    return models


@pytest.mark.parametrize("seed", tiered_cases([2, 41, 62, *range(100, 160)], 0, 2))
def test_no_training_counts_twice_while_tasks_crash_and_trainers_change_their_clusters(seed: int):
    peers = (*fleet(2, 1, 2, between=seed % 2 * 2), Peer("t5", "trainer", 5, "n5", "s5", "thing", parent="server"))
    method = {"mode": "d2d", "consensus": {"shrink": 1e-9}} if seed % 3 == 2 else {"mode": "vertical"}
    schedule = RandomSchedule(job(method), 0, LIST_OPS, seed, FaultRates(crashes=4), peers=peers)
    for _ in range(6):
        for _ in range(schedule.rng.randrange(40)):
            if schedule.hosts["server"].finished is None:
                schedule.take_action()
        host = schedule.hosts[f"t{schedule.rng.randrange(6)}"]
        if host.peer.live:
            old = schedule._kill(host.peer.task, publish=False)
            host.peer = replace(host.peer, parent=schedule.rng.choice(["a0", "a1", "a2", "server"]))
            schedule._rejoin(old.task, gone=(old,))
    checked_models(schedule)


@pytest.mark.parametrize("seed", tiered_cases(range(20), 0, 1))
def test_each_evaluated_round_has_the_metrics_of_that_rounds_model(seed: int):
    spec = job({"mode": "vertical"}, evaluation={"where": "federated", "every": 2}, train={"rounds": 4})
    schedule = RandomSchedule(
        spec,
        0,
        LIST_OPS,
        seed,
        FaultRates(crashes=3) if seed else FaultRates(duplicate=0.0),
        peers=fleet(2, 1, 2, between=2),
    )
    models = checked_models(schedule)
    losses = {record.round: record.numbers.get("rated_loss") for record in schedule.hosts["server"].history}
    assert losses == pytest.approx({1: None, 2: models[2], 3: None, 4: models[4]})
    if not seed:
        pooled = sum(examples(slot) * abs(training_increment(slot)) for slot in range(5)) / sum(map(examples, range(5)))
        assert schedule.hosts["server"].history[-1].numbers["accuracy"] == pytest.approx(pooled)
        assert schedule.sent["EvaluationCall"] == 2 * 10, "one model for each link of the tree"


def test_an_empty_cluster_holds_up_nobody_and_is_not_called_again():
    schedule = RandomSchedule(
        job(rounds={"mode": "async", "buffer": 3}), 0, LIST_OPS, 0, FaultRates(duplicate=0.0), peers=fleet(1, 0, 1)
    )
    checked_models(schedule)
    assert {record.updates for record in schedule.hosts["server"].history} == {2}
    assert schedule.sent["ClusterEmpty"] == 1


def test_the_job_fails_with_the_reason_when_no_cluster_can_train():
    def broken(*_: Any) -> Any:
        raise OpError("no rows")

    reason = RandomSchedule(job(), 0, LIST_OPS | {"train": broken}, 0, peers=fleet(1, 1)).run().why
    assert "a0: " in reason and reason.endswith("t0: training failed: no rows")


class RootDriver:
    """A root that has invited a0 (slots 0 and 1) and a1 (slot 2)."""

    def __init__(self, spec: JobFile | None = None) -> None:
        self.peers = {peer.task: replace(peer, examples=10 if peer.slot >= 0 else 0) for peer in fleet(2, 1)}
        method, plan = resolve_method(spec := spec or job())
        self.root = method.build(spec, plan, self.peers["server"])
        self.root.step(Started(tuple(self.peers.values())), 0.0)
        self.calls = {
            each.to: each.message
            for each in self.root.step(OpCompleted(("init",), {"weights": Handle("w")}), 0.0)
            if isinstance(each, Send)
        }

    def update(self, head: str, *slots: int, rows: int = 10) -> list[Command]:
        update = LocalRoundUpdate(1, self.calls[head].bases[-1], Handle(head), rows)
        return self.root.step(Delivered(head, ClusterUpdate(update, Slots.of(*slots))), 1.0)


def test_the_root_refuses_a_training_that_two_clusters_report():
    driver = RootDriver()
    assert [type(each) for each in driver.update("a0", 0, 1)] == [RunOp]
    driver.root.step(Joined(replace(driver.peers["t1"], parent="a1")), 1.0)
    assert driver.update("a1", 1, 2) == [ReportMetric("updates", 1, "repeated")]
    (advance,) = driver.root.step(OpCompleted(("checked", 0, 1)), 2.0)
    assert isinstance(advance, RunOp) and advance.numbers["updates"] == 1
    closed = driver.root.step(OpCompleted(advance.tag, {"weights": Handle("next")}), 3.0)
    assert {each.to for each in closed if isinstance(each, Send)} == {"a0", "a1"}


def test_a_strategy_learns_the_number_of_nodes():
    driver = RootDriver(job({"mode": "vertical"}, strategy={"import": "mine:Mine"}, aggregation="each"))
    driver.update("a1", 2), driver.update("a0", 0, 1)
    driver.root.step(OpCompleted(("checked", 1, 1)), 2.0), driver.root.step(OpCompleted(("checked", 0, 1)), 2.0)
    (run,) = driver.root.step(
        OpCompleted(("advanced", 1), {name: Handle(name) for name in ("weights", "add0", "add1")}), 3.0
    )
    assert isinstance(run, RunOp) and [run.numbers[name] for name in ("count", "slot0", "slot1")] == [3, -1, 2]


def test_the_root_refuses_foreign_slots_excess_examples_and_trainers_that_bypass_their_head():
    driver = RootDriver()
    assert driver.update("a1", 0, 2) == [ReportMetric("updates", 1, "repeated")]
    assert driver.update("a0", 0, 1, rows=21)[0] == ReportMetric("updates", 1, "bad")
    assert "it claims 21 examples, its nodes have 20" in driver.root.status_note()
    driver.calls["t0"] = driver.calls["a0"]
    assert driver.update("t0", 0) == [ReportMetric("updates", 1, "bad")]
    assert driver.root.step(Delivered("t0", ClusterEmpty(1, 0)), 1.0) == []


@pytest.mark.parametrize(
    ("method", "sections", "reason"),
    [
        ({"clusters": 0.5}, {}, "method.clusters.*rounds.buffer sets their number"),
        ({"deep": ["fc1"], "deep_every": 2}, {}, "method.deep.*begin from different rounds"),
        ({"movement": "optimal"}, {}, "method.movement.*skips rounds"),
        ({}, {"participation": {"count": 2}}, "participation.*no common round"),
        ({}, {"compression": {"up": {"topk": 0.1}}}, "method.compressed.*set compressed: root"),
        ({"compressed": "root"}, {}, "method.compressed.*no section compression"),
        ({}, {"rounds": {"mode": "async", "buffer": 1}}, "rounds.server_lr.*oscillate"),
        ({"mode": "vertical"}, {"aggregation": "median"}, "rounds.buffer: median compares at least 3"),
        ({}, {"stragglers": {"late": "accept"}}, "stragglers.late"),
    ],
)
def test_options_that_need_synchronous_rounds_are_refused_with_a_reason(
    method: dict[str, Any], sections: dict[str, Any], reason: str
):
    with pytest.raises(ConfigError, match=reason):
        resolve_method(job(method, **sections))


def test_learning_rate_schedules_work_in_asynchronous_fog_but_not_in_fedavg():
    train = {"rounds": 8, "schedule": {"kind": "cosine"}}
    assert job(train=train).train.lr_schedule is not None
    with pytest.raises(ConfigError, match=r"train\.schedule: in asynchronous rounds"):
        job({"name": "fedavg"}, train=train)
