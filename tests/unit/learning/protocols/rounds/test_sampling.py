"""Client sampling: the section, the draw, and the machines of fedavg and fog in random schedules."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest
from msgspec.structs import replace

from fog_common.errors import ConfigError, OpError
from fog_common.runtime.machine import (
    Broadcast,
    Command,
    Delivered,
    Event,
    Handle,
    Joined,
    Left,
    OpCompleted,
    Peer,
    ReportMetric,
    RunOp,
    Send,
    Started,
    TimerFired,
)
from fog_common.wire.control.slots import Slots
from fog_learning.core.registry import METHODS
from fog_learning.job.participation import Participation
from fog_learning.job.sections import JobFile, Stragglers
from fog_learning.protocols.rounds.sampling import ClientSampler
from fog_learning.protocols.star.messages import RoundCall
from fog_learning.protocols.tree.messages import Call
from fog_learning.validation.job_reader import job_from, resolve_method
from fog_testkit.standins.shares_ops import OPS
from support import fedavg_steps, fog_runs
from support.fedavg_steps import SERVER, command_names, peer, update
from support.few import tiered_cases
from support.schedules import FaultRates, RandomSchedule, TaskHost
from support.trees import star, tree

PEERS = [peer(f"t{slot}", slot) for slot in range(8)]
DEEP = (*tree(2, 3, 2, between=2), Peer("t7", "trainer", 7, "n7", "s7", "thing", parent="root"))
"""Three layers, and a trainer directly under the root."""
SHAPES = {
    "fedavg": (star(8), fedavg_steps.job(5)),
    "vertical": (DEEP, fog_runs.job(5, mode="vertical")),
    "d2d": (DEEP, fog_runs.job(5, mode="d2d", consensus={"shrink": 1e-12})),
}


def drawn(number: int, count: int, peers: list[Peer] = PEERS, seed: int = 0) -> list[int]:
    sampler = ClientSampler(Participation(count=count), seed)
    sampler.add_peers(peers)
    sampler.open_round(number)
    return list(sampler.chosen or ())


def read(participation: dict[str, Any], **sections: Any) -> JobFile:
    return job_from(
        {
            "name": "a",
            "method": {"name": "fedavg"},
            "model": {"name": "mlp"},
            "participation": participation,
            **sections,
        }
    )


@pytest.mark.parametrize(
    ("section", "others", "text"),
    [
        ({}, {}, "participation.*either fraction or count"),
        ({"fraction": 0.5, "count": 2}, {}, "participation.*either fraction or count"),
        ({"fraction": 0}, {}, "participation.fraction"),
        ({"count": 2, "by": "loss"}, {}, "by: expected one of random, importance, fast, fair, got 'loss'"),
        ({"count": 5}, {"nodes": {"count": 4}}, "5 nodes in a round, but the job has 4"),
        ({"count": 4}, {"aggregation": {"rule": "krum", "byzantine": 1}}, "needs 5 nodes in a round, not 4"),
        ({"count": 2}, {"method": {"name": "fog", "clusters": 0.5}}, "method.clusters: participation"),
        (
            {"count": 2},
            {"method": {"name": "fog", "movement": "none"}, "data": {"arrive": {"intervals": 300}}},
            "method.movement: moving examples",
        ),
        (
            {"count": 2, "by": "importance"},
            {"aggregation": "median"},
            "participation.by: importance scales updates, which median compares",
        ),
        ({"count": 2, "by": "importance"}, {"method": {"name": "fog", "period": 2}}, "method.period: by: importance"),
        ({"count": 2}, {"method": {"name": "gossip"}}, "participation: method gossip has no server that calls"),
    ],
)
def test_an_invalid_participation_section_is_refused(section: dict[str, Any], others: dict[str, Any], text: str):
    with pytest.raises(ConfigError, match=text):
        read(section, **others)


def test_only_the_expected_methods_read_the_participation_section():
    reading = [name for name, method in METHODS.items() if "participation" in method.sections]
    assert reading == ["distill", "ditto", "fcddt", "fedavg", "fedper", "fmtl", "fog", "network_aware", "per_fedavg"]


def test_a_fraction_is_rounded_up():
    assert [Participation(fraction=0.07).sample_size(nodes) for nodes in (0, 1, 100, 101)] == [0, 1, 7, 8]
    assert Participation(count=5).sample_size(3) == 3


def test_all_pairs_of_nodes_are_equally_likely():
    times = Counter(tuple(drawn(number, 2)) for number in range(2800))
    assert len(times) == 28
    assert (
        sum((each - 100) ** 2 / 100 for each in times.values()) < 55.5
    )  # chi-square, 27 degrees of freedom, p = 0.001


def test_the_draw_follows_from_seed_and_round_and_an_absent_node_frees_only_its_own_place():
    assert drawn(1, 3) == drawn(1, 3, PEERS[::-1]) != drawn(1, 3, seed=1)
    gone = drawn(1, 3)[0]
    assert drawn(1, 3, [each for each in PEERS if each.slot != gone]) == [slot for slot in drawn(1, 4) if slot != gone]


def opened(count: int, stragglers: Stragglers = Stragglers()) -> Any:
    job = replace(fedavg_steps.job(stragglers=stragglers), participation=Participation(count=count))
    method, plan = resolve_method(job)
    server = method.build(job, plan, SERVER)
    server.step(Started((SERVER, *PEERS)), 0.0)
    server.step(OpCompleted(("init",), {"weights": Handle("w0")}), 0.0)
    return server


def test_the_quorum_is_that_of_the_chosen_and_no_other_update_counts():
    server, chosen = opened(4, Stragglers(quorum=0.5)), drawn(1, 4)
    other = next(slot for slot in range(8) if slot not in chosen)
    assert server.step(Delivered(f"t{other}", update(other)), 0.5) == [ReportMetric("updates", 1, "late")]
    assert server.step(Joined(PEERS[other]), 0.5) == []
    for slot in chosen[:2]:
        server.step(Delivered(f"t{slot}", update(slot)), 1.0)
    waiting = server.waiting(1.0)
    assert (waiting.have, waiting.need, waiting.who) == (2, 4, tuple(f"t{slot}" for slot in chosen[2:]))
    assert command_names(server.step(TimerFired(), waiting.until)) == ["mean"]


def test_a_round_whose_nodes_all_left_calls_the_next_that_joins():
    server, (first,) = opened(1), drawn(1, 1)
    others = [each for each in PEERS if each.slot != first]
    assert not any([server.step(Left(each), 1.0) for each in (*others, PEERS[first])])
    assert [send.to for send in server.step(Joined(others[0]), 2.0)] == [others[0].task]


def counted(schedule: RandomSchedule) -> list[list[int]]:
    return [list(Slots.from_bits(record.slots)) for record in schedule.hosts["root"].history]


@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("seed", tiered_cases(range(20), 1, 3))
def test_only_the_chosen_get_the_model_and_train_however_often_the_root_restarts(shape: str, seed: int):
    peers, job = SHAPES[shape]
    called, trained = set(), set()

    def watch(schedule: RandomSchedule, host: TaskHost, event: Event, commands: list[Command]) -> None:
        assert not any(isinstance(command, Broadcast) for command in commands)
        called.update(
            (each.to, each.message.round_number)
            for each in commands
            if isinstance(each, Send) and isinstance(each.message, Call | RoundCall)
        )
        trained.update(
            (host.peer.task, each.numbers["round"])
            for each in commands
            if isinstance(each, RunOp) and each.op == "train"
        )

    faults = FaultRates(crashes=4, never_killed=tuple(each.task for each in peers[1:]))
    schedule = RandomSchedule(replace(job, participation=Participation(count=3)), 0, OPS, seed, faults, watch, peers)
    assert not schedule.run().why
    assert counted(schedule) == [drawn(number, 3) for number in range(1, 6)]
    assert trained == {(f"t{slot}", number) for number in range(1, 6) for slot in drawn(number, 3)}
    above = {each.task: each.parent for each in peers}
    heads = {
        (head, number)
        for task, number in trained
        for head in (above[task], above[above[task]])
        if head not in ("root", "")
    }
    assert called == trained | heads


@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("seed", tiered_cases(range(150), 3, 6))
def test_every_round_closes_with_chosen_slots_whatever_crashes_or_leaves(shape: str, seed: int):
    peers, job = SHAPES[shape]
    job, faults = (
        replace(job, participation=Participation(count=1 + seed % 3)),
        FaultRates(duplicate=0.2, crashes=10, leaves=3),
    )
    schedule = RandomSchedule(
        job, 0, OPS, seed, faults, (lambda *_: None) if shape == "fedavg" else fog_runs.RoundChecker(), peers
    )
    assert not schedule.run().why
    assert len(counted(schedule)) == 5
    assert not any(
        Slots.from_bits(record.slots) & Slots.from_bits(record.unchosen) for record in schedule.hosts["root"].history
    )


def test_the_chosen_nodes_stay_for_all_subrounds():
    job = replace(fog_runs.job(3, mode="vertical", period=2), participation=Participation(count=3))
    assert counted(fog_runs.run(DEEP, job, tolerance=0.0)[0]) == [drawn(number, 3) for number in (1, 2, 3)]


@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize(("trouble", "able"), [("fails", [4]), ("lies", [4]), ("fails", [])])
def test_chosen_nodes_that_give_nothing_are_replaced_as_long_as_there_are_others(
    shape: str, trouble: str, able: list[int]
):
    def train(task: str, inputs: dict[str, Any], numbers: dict[str, Any]) -> Any:
        outputs, measured = OPS["train"](task, inputs, numbers)
        if numbers["slot"] not in able and trouble == "fails":
            raise OpError("no rows")
        return outputs, measured if numbers["slot"] in able else {**measured, "examples": 2**40}

    peers, job = SHAPES[shape]
    schedule = RandomSchedule(
        replace(job, participation=Participation(count=1)), 0, {**OPS, "train": train}, 1, peers=peers
    )
    assert ("no rows" in schedule.run().why) == (not able)
    assert counted(schedule) == ([able] * 5 if able else [])
