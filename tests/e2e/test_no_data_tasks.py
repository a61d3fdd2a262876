"""A job whose roster is empty: a method all of whose roles are free, live over mosquitto. Terms of a series, added up
at one place.

| op    | runs on | inputs          | numbers in          | outputs | numbers out |
|-------|---------|-----------------|---------------------|---------|-------------|
| terms | part    |                 | round, part, length | value   |             |
| add   | total   | sum?, value{i}… |                     | sum     | gap         |

A round: total -> parts Ask; part -> total Terms. The sum goes to pi²/6.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, Final

import pytest
from msgspec import Meta, Struct, field

from fog_common.runtime.machine import (
    Broadcast,
    Command,
    Delivered,
    Event,
    Joined,
    Machine,
    OpCompleted,
    OpFailed,
    Peer,
    Ref,
    ReportMetric,
    Restored,
    RoundRecord,
    RunOp,
    SaveCheckpoint,
    Send,
    Started,
    Waiting,
)
from fog_learning.core.backend import OpResult
from fog_learning.core.method import Method, PrimaryMetric, Role
from fog_learning.core.op import Op
from fog_learning.core.round_log import RoundLog
from fog_learning.job.sections import Evaluation, JobFile
from support.extension import install_method

PARTS: Final = 2


class Plan(Struct, frozen=True, forbid_unknown_fields=True):
    rounds: Annotated[int, Meta(ge=1)] = 10
    length: Annotated[int, Meta(ge=1)] = 100
    """Terms of each part in a round."""


class Ask(Struct, frozen=True, tag="Ask"):
    """Total -> parts: a round begins, or begins again."""

    round: int


class Terms(Struct, frozen=True, tag="Terms"):
    """Part -> total. Counts once per round and part."""

    round: int
    part: int
    value: Ref


class Part(Machine):
    part: int
    length: int

    def step(self, event: Event, now: float) -> list[Command]:
        match event:
            case Delivered(_, Ask(number)):
                return [
                    RunOp("terms", {}, ("terms", number), {"round": number, "part": self.part, "length": self.length})
                ]
            case OpCompleted(("terms", int(number)), refs):
                return [Send("total", Terms(number, self.part, refs["value"]), latest=True)]
        return []


class Total(Machine):
    round_log: RoundLog
    values: dict[int, Ref] = field(default_factory=dict)
    """By part, in the open round."""
    adding: bool = False
    sum: Ref | None = None
    """Of all closed rounds."""

    def step(self, event: Event, now: float) -> list[Command]:
        if self.round_log.over:
            return []
        match event:
            case Started():
                return self._open()
            case Restored() | Joined():
                return [Broadcast("part", Ask(self.round_log.round), latest=True)]
            case Delivered(_, Terms(number, part, value)) if (
                number == self.round_log.round and part not in self.values and not self.adding
            ):
                self.values[part] = value
                self.adding = len(self.values) == PARTS
                refs = {f"value{part}": self.values[part] for part in sorted(self.values)}
                return (
                    [RunOp("add", refs if self.sum is None else {**refs, "sum": self.sum}, ("added", number))]
                    if self.adding
                    else []
                )
            case OpCompleted(("added", int(number)), refs, numbers):
                self.sum = refs["sum"]
                closed = self.round_log.close(RoundRecord(number, now, PARTS, 0, {"gap": numbers["gap"]}))
                following = self.round_log.finish(self.sum) if self.round_log.is_last_round else self._open()
                return [ReportMetric("gap", numbers["gap"]), *closed, SaveCheckpoint(number), *following]
            case OpFailed((op, *_), reason):
                return self.round_log.fail(f"{op} failed: {reason}")
        return []

    def waiting(self, now: float) -> Waiting | None:
        return Waiting("terms", len(self.values), PARTS)

    def progress(self) -> int:
        return self.round_log.displayed_round

    def _open(self) -> list[Command]:
        self.values, self.adding = {}, False
        return [Broadcast("part", Ask(self.round_log.open()), latest=True)]


def build(job: JobFile, plan: Struct, peer: Peer) -> Machine:
    assert isinstance(plan, Plan)
    if peer.role == "total":
        return Total(round_log=RoundLog(plan.rounds, Evaluation(where="none")))
    return Part(part=int(peer.task.removeprefix("part-")), length=plan.length)


def rounds(job: JobFile, plan: Struct) -> int:
    assert isinstance(plan, Plan)
    return plan.rounds


def terms(backend: Any, task: str, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> OpResult:
    return {"value": _scalar(part_of(int(numbers["round"]), int(numbers["part"]), int(numbers["length"])))}, {}


def add(backend: Any, task: str, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> OpResult:
    total = math.fsum(float(value["x"]) for _, value in sorted(inputs.items()))
    return {"sum": _scalar(total)}, {"gap": math.pi**2 / 6 - total}


def part_of(number: int, part: int, length: int) -> float:
    """The sum of the terms that a part has in a round."""
    first = ((number - 1) * PARTS + part) * length + 1
    return math.fsum(1.0 / k**2 for k in range(first, first + length))


def _scalar(value: float) -> Any:
    import torch

    from fog_learning.core.torch_weights import Weights

    return Weights({"x": torch.as_tensor(value, dtype=torch.float64)})


SERIES: Final = Method(
    name="series",
    title="Terms of a series, without any data",
    source="Euler 1735",
    plan=Plan,
    roles=(
        Role("part", Part, bound="free", count=PARTS, talks_to=("total",)),
        Role("total", Total, bound="free", stateful=True, talks_to=("part",)),
    ),
    messages=(Ask, Terms),
    ops=(
        Op(name="terms", function=f"{__name__}:terms", family="series"),
        Op(name="add", function=f"{__name__}:add", family="series"),
    ),
    root="total",
    build=build,
    headline=(PrimaryMetric("gap", "distance from the limit", better="less"),),
    rounds=rounds,
    gives_model=False,
)

# -- the test ------------------------------------------------------------------------------

ROUNDS: Final = 30
LENGTH: Final = 50


def expected() -> float:
    """The gap of a run in which every part of every round counts once, added in the order of a run."""
    total = 0.0
    for number in range(1, ROUNDS + 1):
        total = math.fsum([total, *(part_of(number, part, LENGTH) for part in range(PARTS))])
    return math.pi**2 / 6 - total


@pytest.mark.slow
def test_a_job_without_data_tasks_is_placed_finishes_and_is_shown(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    from e2e.conftest import Fleet
    from foglearn.fleet.broker import find_mosquitto
    from foglearn.fleet.local_fleet import CLOUD_NODE
    from support.broker import require_program
    from support.cli import fogctl_output

    require_program("mosquitto", find_mosquitto())
    install_method(tmp_path / "site", monkeypatch, "series", Path(__file__), "SERIES")
    methods = {"methods": ["series"]}
    spec = {
        "name": "basel",
        "method": {"name": "series", "rounds": ROUNDS, "length": LENGTH},
        "model": {"name": "mlp", "hidden": [4], "input_shape": [1], "classes": 2},
        "placement": {"roles": {"part": {"names": ["agent-1", "agent-2"]}, "total": {"tier": ["cloud"]}}},
    }
    with (
        Fleet(tmp_path / "fleet", 2, broker="mosquitto", agent_options=methods, coordinator_options=methods) as fleet,
        fleet.client() as client,
    ):
        fleet.wait_for_nodes(client, 3)
        client.request("job.submit", spec=spec)
        status = fleet.finished(client, "basel")
        places = {task["task"]: task["node"] for task in status["tasks"]}
        assert places.keys() == {"total", "part-0", "part-1"} and places["total"] == CLOUD_NODE
        assert {places["part-0"], places["part-1"]} == {"agent-1", "agent-2"}, "side by side"
        assert (status["round"], status["rounds"], status["nodes"]) == (ROUNDS, ROUNDS, 0)
        assert [record["round"] for record in status["history"]] == list(range(1, ROUNDS + 1))
        assert status["metrics"]["gap"] == expected()
        screen = fogctl_output(fleet.broker_config.port, "job", "status", "basel")
        assert "distance from the limit" in screen and "finished" in screen
        assert all(task in screen for task in places)
        fogctl_output(fleet.broker_config.port, "job", "result", "basel", "--out", str(tmp_path))
    from safetensors.torch import load_file

    assert math.pi**2 / 6 - load_file(tmp_path / "basel.safetensors")["x"].item() == expected()
