"""fog: sampled clusters, periods and quorums in random schedules."""

from __future__ import annotations

from typing import Any

import pytest

from fog_common.errors import ConfigError
from fog_common.runtime.machine import (
    Blob,
    Command,
    Delivered,
    Event,
    Joined,
    Left,
    OpCompleted,
    Peer,
    Restored,
    RunOp,
    Send,
    Started,
)
from fog_learning.job.sections import JobFile, Layer, Stragglers, Topology
from fog_learning.protocols.tree.messages import Call, MemberUpdate, MissingBlocksRequest, Ready
from fog_learning.validation.job_reader import resolve_method
from fog_testkit.standins.shares_ops import OPS, examples, training_increment
from support.few import tiered_cases
from support.fog_runs import RoundChecker, job, run, weights_of
from support.schedules import FaultRates, RandomSchedule, TaskHost
from support.trees import star, tree


def test_only_a_fraction_of_the_clusters_takes_part_and_not_always_the_same():
    schedule, _, _ = run(tree(2, 2, 2, 2), job(rounds=8, mode="vertical", clusters=0.5))
    records = schedule.hosts["root"].history
    assert [record.numbers["slots"] for record in records] == [4.0] * 8
    assert len({record.examples for record in records}) > 1


def test_clusters_are_sampled_beside_trainers_of_the_root_that_always_take_part():
    peers = (*tree(2, 2, 2, 2), Peer("t8", "trainer", 8, "n8", "s8", "thing", parent="root"))
    _, _, watch = run(peers, job(rounds=8, mode="vertical", clusters=0.5))
    assert all(len(slots) == 5 and 8 in slots for slots in watch.included_slots.values())
    assert {slot for slots in watch.included_slots.values() for slot in slots} == set(range(9))


@pytest.mark.parametrize("seed", tiered_cases(range(20), 4, 8))
def test_sampled_clusters_are_counted_once_whatever_crashes(seed: int):
    peers = (*tree(2, 2, 1), Peer("t5", "trainer", 5, "n5", "s5", "thing", parent="root"))
    schedule, finish, watch = run(
        peers, job(rounds=4, mode="vertical", clusters=0.6), seed, FaultRates(duplicate=0.2, crashes=6)
    )
    assert weights_of(schedule, finish) == watch.rounds[4]


@pytest.mark.parametrize("seed", range(5))
def test_subrounds_run_between_two_updates_to_the_parent(seed: int):
    schedule, finish, _ = run(
        tree(2, 3), job(rounds=2, mode="vertical", period=3), seed, FaultRates(duplicate=0.2), tolerance=0.0
    )
    groups, w = [[0, 1], [2, 3, 4]], 0.0
    for _ in range(2):
        ends = []
        for group in groups:
            cluster_weight = w
            for _ in range(3):
                cluster_weight = sum(
                    examples(slot) * (0.5 * cluster_weight + training_increment(slot)) for slot in group
                ) / sum(examples(slot) for slot in group)
            ends.append((cluster_weight, sum(examples(slot) for slot in group)))
        w = sum(n * cluster_weight for cluster_weight, n in ends) / sum(n for _, n in ends)
    assert weights_of(schedule, finish)[0] == pytest.approx(w, rel=1e-12)


def test_each_layer_has_a_period_of_its_own():
    """Two subrounds of the edge nodes for each of three of the fog nodes."""
    spec = job(rounds=2, mode="vertical", period=[2, 3])
    schedule, finish, _ = run(tree(2, 1, 2, between=2), spec, 1, FaultRates(duplicate=0.2), tolerance=0.0)

    def block(groups: Any, w: float, times: int) -> tuple[float, int]:
        """groups: slots, or lists of groups, which run blocks of their own."""
        if isinstance(groups, int):
            return 0.5 * w + training_increment(groups), examples(groups)
        n = 0
        for _ in range(times):
            ends = [block(group, w, 2) for group in groups]
            n = sum(count for _, count in ends)
            w = sum(count * end for end, count in ends) / n
        return w, n

    w = 0.0
    for _ in range(2):
        ends = [block([[0, 1], [2]], w, 3), block([[3, 4]], w, 3)]
        w = sum(count * end for end, count in ends) / sum(count for _, count in ends)
    assert weights_of(schedule, finish)[0] == pytest.approx(w, rel=1e-12)


def test_periods_of_layers_that_do_not_exist_are_refused():
    spec = JobFile(
        "x", {"name": "fog", "period": [2, 2]}, {"name": "mlp"}, topology=Topology(layers=[Layer(on="edge")])
    )
    with pytest.raises(ConfigError, match=r"method\.period names 2 layers of inner nodes, topology\.layers 1"):
        resolve_method(spec)


class SubroundChecker(RoundChecker):
    """Checks that with subrounds every update counts the examples of exactly the slots that it names, and that the root
    weights its members accordingly.
    """

    def __init__(self) -> None:
        super().__init__(tolerance=0.0)
        self.given: dict[tuple[int, str], Ready | MemberUpdate] = {}

    def __call__(self, schedule: RandomSchedule, host: TaskHost, event: Event, commands: list[Command]) -> None:
        for command in commands:
            if (
                isinstance(command, Send)
                and isinstance(command.message, Ready | MemberUpdate)
                and not getattr(command.message, "epoch", ())
            ):
                reported = command.message
                assert reported.examples == sum(examples(slot) for slot in reported.slots)
        if host.peer.task == "root":
            if isinstance(event, Restored):
                self.given.clear()
            if isinstance(
                event, Joined | Left
            ):  # a lost instance loses its part in a consensus, but not an update that it has sent
                lost = event.peer.task
                self.given = {
                    key: reported
                    for key, reported in self.given.items()
                    if key[1] != lost or isinstance(reported, MemberUpdate)
                }
            if (
                isinstance(event, Delivered)
                and isinstance(event.message, Ready | MemberUpdate)
                and not getattr(event.message, "epoch", ())
            ):
                self.given.setdefault((event.message.round_number, event.sender), event.message)
        super().__call__(schedule, host, event, commands)

    def check(self, round_number: int, weights: list[float], root: Any) -> None:
        super().check(round_number, weights, root)
        given = [update for (round_, _), update in self.given.items() if round_ == round_number]
        total = sum(update.examples for update in given)
        record = root.round_log.record(round_number)
        assert record is not None
        assert (record.examples, record.numbers["slots"]) == (total, sum(len(update.slots) for update in given))
        assert sum(weights[1:]) == pytest.approx(1.0, abs=1e-6)
        for update in given:
            assert sum(weights[1 + slot] for slot in update.slots) == pytest.approx(update.examples / total, abs=1e-6)


@pytest.mark.thorough
@pytest.mark.parametrize("seed", tiered_cases(range(40), 2, 6))
def test_subrounds_survive_crashes(seed: int):
    mode = "d2d" if seed % 2 else "vertical"
    period = [3, [3, 2]][seed // 2 % 2]
    spec = job(rounds=2, mode=mode, period=period, consensus={"shrink": 1e-10, "stall_s": 500.0})
    watch = SubroundChecker()
    leaves = FaultRates(duplicate=0.2, crashes=6, leaves=seed % 3, never_killed=("root",))
    schedule = RandomSchedule(
        spec,
        0,
        OPS,
        seed,
        leaves if seed % 4 < 2 else FaultRates(duplicate=0.2, crashes=6),
        watch,
        tree(2, 1, 2, between=2),
    )
    assert weights_of(schedule, schedule.run()) == watch.rounds[2]


@pytest.mark.parametrize("seed", tiered_cases(range(10), 3))
def test_a_slot_that_misses_the_last_subround_still_counts_in_the_round(seed: int):
    """t1 is lost after its first training: what it gave is in the cluster's weights, and in its weight at the root."""
    watch = SubroundChecker()
    schedule = RandomSchedule(
        job(rounds=1, mode="vertical", period=2), 0, OPS, seed, FaultRates(duplicate=0.0), watch, tree(2, 2)
    )
    while schedule.hosts["root"].finished is None:
        schedule.take_action()
        aggregator: Any = schedule.hosts["a0"].machine
        if aggregator.subrounds_done == 1 and schedule.hosts["t1"].peer.live:
            schedule._kill("t1", publish=True)
    record = schedule.hosts["root"].history[0]
    assert record.numbers["slots"] == 4
    assert record.examples == sum(examples(slot) for slot in range(4))


def test_quorum_closes_a_round_without_the_slowest():
    spec = job(rounds=3, stragglers=Stragglers(quorum=0.6, deadline_s=30.0), mode="vertical")
    schedule = RandomSchedule(spec, 0, OPS, 4, FaultRates(duplicate=0.0, early_timer=0.0), peers=star(5))
    while schedule.hosts["root"].finished is None:
        schedule.take_action()
        schedule.hosts["t4"].ops.clear()  # it never ends its training
    records = schedule.hosts["root"].history
    assert [record.numbers["slots"] for record in records] == [4.0, 4.0, 4.0]


def test_a_round_that_a_restarted_head_repeats_begins_with_a_full_model():
    """The trainer has done a later full-model subround for the head's earlier instance, so its local blocks no longer
    fit.
    """
    spec = job(rounds=8, mode="vertical", period=[2], deep=["fc1"], deep_every=3)
    method, plan = resolve_method(spec)
    peers = tree(1, 2)
    leaf: Any = method.build(spec, plan, next(peer for peer in peers if peer.task == "t0"))
    leaf.step(Started(peers), 0.0)

    def called(number: int, instance: int, is_full: bool, base: str = "") -> list[Command]:
        weights = Blob(f"w{number}-{instance}", 4)
        call = Call(
            number, 3, weights, "a0", (1, 1, 1, instance), is_full_model=is_full, base=Blob(base, 4) if base else None
        )
        return leaf.step(Delivered("a0", call), 1.0)

    for number, is_full, base in ((5, False, "w0"), (6, True, "")):
        (run,) = called(number, 1, is_full, base)
        assert isinstance(run, RunOp)
        leaf.step(OpCompleted(run.tag, {"weights": Blob("u", 4)}, {"examples": 10, "loss": 1.0}), 2.0)
    assert called(5, 2, is_full=False) == [Send("a0", MissingBlocksRequest(5, (1, 1, 1, 2)), keep=3)]
    (again,) = called(5, 2, is_full=False, base="w0")
    assert isinstance(again, RunOp) and again.refs["own"] == Blob("w0", 4)
