"""A result that does not match its job fails the job, with the name of the node that sent it."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from fog_common.runtime.machine import RoundRecord
from fog_common.wire.tensors import layout_of, pack
from fog_coordinator.jobs.result_checks import agreed_layout, result_problem
from fog_coordinator.state.jobs.job_table import JobEntry
from support.stand_ins import CoordinatorWorld, FakeNode

MODEL = pack([("fc.weight", "F32", (2, 2), bytes(16)), ("fc.bias", "F32", (2,), bytes(8))])
REORDERED = pack([("fc.bias", "F32", (2,), bytes(8)), ("fc.weight", "F32", (2, 2), bytes(16))])
ROUNDS = tuple(RoundRecord(number, number / 10, numbers={"accuracy": 0.5}) for number in range(1, 7))


@pytest.fixture
def entry() -> JobEntry:
    """A job of 6 rounds that runs since about 5 s."""
    world = CoordinatorWorld(FakeNode("cloud-1", "cloud", "cloud"), FakeNode("pi-1"))
    world.run(1.0)
    world.submit()
    world.run(2.0)
    assert world.core is not None
    found = world.core.job_table["digits"]
    found.job.layout = layout_of(MODEL)
    found.history.newest_round = 0
    return found


def problem_of(entry: JobEntry, **changes: Any) -> str | None:
    arguments = {"reason": "", "metrics": {"accuracy": 0.5}, "rounds": ROUNDS, "models": {0: MODEL}, **changes}
    return result_problem(5.0, entry, **arguments)


def test_a_valid_result_is_accepted(entry: JobEntry):
    assert problem_of(entry) is None
    assert problem_of(entry, models={0: REORDERED, 3: MODEL}) is None
    assert problem_of(entry, reason="out of memory", rounds=ROUNDS[:2], models={0: None}) is None
    entry.history.newest_round = 4
    assert problem_of(entry, rounds=ROUNDS[3:]) is None


def test_another_layout_is_valid_only_if_most_nodes_report_it():
    world = CoordinatorWorld(FakeNode("cloud-1", "cloud", "cloud"), FakeNode("pi-1"))
    world.run(1.0)
    world.submit()
    world.run(2.0)
    entry, nodes = world.core.job_table["digits"], world.core.node_table
    entry.job.layout, entry.history.newest_round = layout_of(MODEL), 0
    other = pack([("x", "F64", (), bytes(8))])
    problems = []
    for name in ("cloud-1", "pi-1"):
        workers = nodes.get(name).workers
        workers["digits"] = replace(workers["digits"], layout=layout_of(other))
        problems.append(problem_of(entry, models={0: other, 3: MODEL}, current_layout=agreed_layout(entry.job, nodes)))
    assert problems == ["the model has different tensors from those of the job's workers", None]


def test_a_method_may_give_something_else_than_the_model(entry: JobEntry):
    other = {0: pack([("x", "F64", (), bytes(8))])}
    assert problem_of(entry, models=other)
    entry._parsed = entry.file, replace(entry.method, gives_model=False)
    assert problem_of(entry, models=other) is None


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"models": {0: None}}, "the model is missing"),
        ({"models": {0: b"weights" * 9}}, "the model cannot be read"),
        ({"models": {0: pack([("fc.weight", "F32", (1,), bytes(4))])}}, "the model has different tensors"),
        (
            {"models": {0: pack([("fc.weight", "F64", (2, 2), bytes(32)), ("fc.bias", "F64", (2,), bytes(16))])}},
            "the model has different tensors",
        ),
        ({"models": {0: MODEL, 3: MODEL[:-1]}}, "the model of round 3 cannot be read"),
        ({"rounds": ()}, "it ends after round 0 of 6"),
        ({"rounds": ROUNDS[:5]}, "it ends after round 5 of 6"),
        ({"rounds": (*ROUNDS, RoundRecord(7, 1.0))}, "it completes round 7 of 6"),
        ({"metrics": {"accuracy": 1.5}}, "accuracy is 1.5, more than 1"),
        ({"rounds": (*ROUNDS[:5], replace(ROUNDS[5], numbers={"accuracy": 9.0}))}, "accuracy is 9, more than 1"),
    ],
)
def test_an_invalid_result_is_refused_with_a_reason(entry: JobEntry, changes: dict[str, Any], expected: str):
    assert expected in problem_of(entry, **changes)


def test_rounds_that_the_root_cannot_read_fail_no_job(entry: JobEntry):
    """A clock that stood still while its machine slept fails no job either."""
    assert problem_of(entry, rounds=ROUNDS[3:]) is None
    assert problem_of(entry, rounds=(ROUNDS[0], ROUNDS[5])) is None
    assert (
        problem_of(entry, rounds=tuple(replace(record, closed_at=9999.0 - record.round) for record in ROUNDS)) is None
    )


def test_a_result_that_skips_implausibly_many_rounds_is_refused(entry: JobEntry):
    entry.job.rounds = 1_000_000
    assert "it lacks 999999 of the rounds after round 0" in problem_of(entry, rounds=(RoundRecord(1_000_000, 1.0),))
    entry.history.add(4.0, ROUNDS)
    assert "it lacks 93 of the rounds after round 6" in problem_of(
        entry, rounds=(RoundRecord(100, 1.0),), reason="a fault"
    )


def test_a_job_that_is_stopped_may_end_early(entry: JobEntry):
    entry.job.stop_reason = "stopped by its user"
    assert problem_of(entry, rounds=ROUNDS[:2]) is None


def test_an_adopted_job_may_lack_rounds(entry: JobEntry):
    entry.job.adopted = True
    assert problem_of(entry, rounds=ROUNDS[2:]) is None
