"""fedavg: updates that the server refuses, and what becomes of their nodes."""

from __future__ import annotations

import msgspec
import pytest
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.runtime.machine import Delivered, Finish, Handle, Joined, OpCompleted, OpFailed, ReportMetric, RunOp
from fog_common.wire.control.slots import Slots
from fog_learning.core.evaluation.evaluation_sums import pool_partial_results
from fog_learning.job.sections import JobFile, Stragglers
from fog_learning.protocols.star.messages import Update
from fog_learning.protocols.star.server import Server
from fog_learning.validation.job_reader import job_from
from support.fedavg_steps import ADA, BOB, CYD, command_names, started_server, update

NAN = "'w' holds NaN or infinity"


def closed(server: Server, number: int) -> None:
    server.step(OpCompleted(("weights", number), {"weights": Handle(f"w{number}")}), float(number))


def test_refusing_the_only_update_keeps_the_round_open_for_another() -> None:
    server = started_server(ADA)
    assert command_names(server.step(Delivered("ada", update(0)), 1.0)) == ["accumulate", "mean"]
    server.step(OpFailed(("added", 1, 0, 0), NAN), 1.1)
    assert not [
        each for each in server.step(OpFailed(("weights", 1), "no update to average"), 1.2) if isinstance(each, Finish)
    ]
    waiting = server.waiting(2.0)
    assert waiting is not None and waiting.who == ("ada",)
    server.step(Joined(BOB), 3.0)
    assert command_names(server.step(Delivered("bob", update(1)), 4.0)) == ["accumulate", "mean"]


@pytest.mark.parametrize("late", ["drop", "accept"])
@pytest.mark.parametrize("refused", [True, False])
def test_an_update_that_arrives_while_its_round_closes_counts_if_all_others_are_refused(late, refused) -> None:
    server = started_server(ADA, BOB)
    server.closing_policy.stragglers = Stragglers(deadline_s=1.0, late=late)
    assert command_names(server.step(Delivered("ada", update(0)), 5.0)) == ["accumulate", "mean"]
    assert server.step(Delivered("bob", update(1)), 5.1) == [ReportMetric("updates", 1, "late")]
    if refused:
        server.step(OpFailed(("added", 1, 0, 0), NAN), 5.2)
        assert command_names(server.step(OpFailed(("weights", 1), "no update to average"), 5.3)) == [
            "Cancel",
            "accumulate",
            "mean",
        ]
    closed(server, 1)
    assert (server.round, len(server.late_updates)) == (2, late == "accept" and not refused)


def test_a_node_with_too_many_refused_updates_is_excluded_and_named_in_the_status() -> None:
    server = started_server(ADA, BOB)
    for number in (1, 2, 3):
        server.step(Delivered("ada", update(0, number, branch=server.branch)), number - 0.6)
        server.step(OpFailed(("added", number, 0, 0), NAN), number - 0.5)
        server.step(Delivered("bob", update(1, number, branch=server.branch)), number - 0.4)
        closed(server, number)
    assert server.status_note() == f"n-ada is out of the job: {NAN} (3 refused updates)"
    assert command_names(server.step(Delivered("bob", update(1, 4, branch=server.branch)), 4.0)) == [
        "accumulate",
        "mean",
    ]
    assert server.step(Delivered("ada", update(0, 4, branch=server.branch)), 4.1) == [ReportMetric("updates", 1, "bad")]
    again = msgspec.msgpack.decode(msgspec.msgpack.encode(server), type=Server)
    assert again.step(Joined(replace(ADA, incarnation=2)), 5.0) == [], "nor after a restart of either"


def test_an_update_with_more_examples_than_its_node_declared_is_refused() -> None:
    server = started_server(replace(ADA, examples=40), BOB)
    for task, slot, examples in (("ada", 0, 41), ("bob", 1, 2**32 - 1)):
        commands = server.step(Delivered(task, update(slot, examples=examples)), 1.0)
        assert commands[0] == ReportMetric("updates", 1, "bad") and "accumulate" not in command_names(commands)
    assert "it claims 4294967295 examples, the node has 40" in server.status_note()


def test_an_update_from_a_task_without_a_slot_is_refused() -> None:
    server = started_server(ADA)
    assert server.step(Delivered("eve", Update(1, Handle("x"), 9, Slots.of(0))), 1.0) == [
        ReportMetric("updates", 1, "bad")
    ]


def test_a_rule_that_compares_updates_gets_all_of_them_by_slot_in_any_order() -> None:
    runs = []
    for order in ((0, 1, 2), (2, 0, 1)):
        server = started_server(ADA, BOB, CYD)
        server.aggregation = replace(server.aggregation, rule="median")
        for slot in order:
            last = server.step(Delivered(("ada", "bob", "cyd")[slot], update(slot)), 1.0)
        assert command_names(last) == ["vet", "combine"]
        runs.append(last[1])
        closed(server, 1)
        assert not any(answer.weights for answer in server.tally.updates), (
            "a checkpoint holds no update of a closed round"
        )
    assert runs[0] == runs[1]
    assert isinstance(runs[0], RunOp) and runs[0].numbers["updates"] == 3


def test_an_impossible_evaluation_is_left_out_of_the_mean() -> None:
    honest = {"examples": 10.0, "accuracy": 0.5, "loss": 1.0}
    false = [
        {**honest, "accuracy": 9.0},
        {**honest, "loss": float("nan")},
        {**honest, "examples": 1e300},
        {"examples": 5.0},
        {**honest, "x": 1.0},
    ]
    assert pool_partial_results([honest, *false, honest]) == {**honest, "examples": 20.0}


def job(**more: object) -> JobFile:
    return job_from({"name": "a", "method": {"name": "fedavg"}, "model": {"name": "mlp"}, **more})


def test_the_job_file_takes_a_rule_alone_or_with_its_parameters() -> None:
    assert job(aggregation="krum").averaging.rule == "krum"
    assert job(aggregation={"rule": "krum", "byzantine": 2}, nodes={"count": 7}).averaging.min_updates == 7


@pytest.mark.parametrize(
    ("more", "reason"),
    [
        (
            {"aggregation": {"rule": "krum", "byzantine": 2}, "nodes": {"count": 6}},
            "krum with 2 needs 7 nodes, the job has 6",
        ),
        ({"aggregation": "median", "stragglers": {"late": "accept"}}, "median compares updates of one round"),
        ({"aggregation": {"rule": "median", "clip": 1.0}}, "only clipped reads it"),
        (
            {"aggregation": "krum", "method": {"name": "gossip"}},
            "the peers of gossip never have all updates in one place, which krum compares",
        ),
        (
            {"aggregation": "median", "method": {"name": "fog"}},
            "clusters that average among themselves .* never have all updates in one place",
        ),
        ({"aggregation": "clipped", "method": {"name": "gossip"}}, "set {rule: clipped, clip: NUMBER}"),
        ({"aggregation": "medain"}, "aggregation.*median"),
    ],
)
def test_an_aggregation_rule_that_the_job_cannot_support_is_refused(more: dict[str, object], reason: str) -> None:
    with pytest.raises(ConfigError, match=reason):
        job(**more)
