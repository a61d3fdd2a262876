"""A method whose tasks advance together, and roll back together when the root says so (ADR 16), simulated.

| op   | runs on     | inputs | numbers in | outputs | numbers out |
|------|-------------|--------|------------|---------|-------------|
| turn | chief, link | value? | by         | value   | value       |

A step: chief -> links Ask(value of the chief); each link turns its value by it; link -> chief Done(its value); the
chief turns its own value by
theirs. Every value depends on all before it: one task that is a step behind or ahead of the others changes all that
follow. Each task saves each step.

To go back: chief -> links Where; link -> chief At(step). If steps differ, the chief goes back to the earliest, or sends
the links there by Back.
"""

from __future__ import annotations

import random
import time
import zlib
from collections.abc import Callable, Iterator, Mapping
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
    Peer,
    Ref,
    Restored,
    RollBack,
    RoundRecord,
    RunOp,
    SaveCheckpoint,
    Send,
    Started,
)
from fog_learning.core.backend import OpResult
from fog_learning.core.method import Method, PrimaryMetric, Role
from fog_learning.core.op import Op
from fog_learning.core.round_log import RoundLog
from fog_learning.job.sections import Evaluation, JobFile
from support.extension import install_method
from support.few import tiered_cases

LINKS: Final = 2


class Plan(Struct, frozen=True, forbid_unknown_fields=True):
    rounds: Annotated[int, Meta(ge=1)] = 10


class Ask(Struct, frozen=True, tag="Ask"):
    line: int
    step: int
    value: int


class Done(Struct, frozen=True, tag="Done"):
    line: int
    step: int
    value: int


class Where(Struct, frozen=True, tag="Where"):
    line: int


class At(Struct, frozen=True, tag="At"):
    """line: 0 from a link that was not asked."""

    line: int
    step: int


class Back(Struct, frozen=True, tag="Back"):
    line: int
    step: int


class Link(Machine):
    number: int
    step_: int = 0
    value: Ref | None = None
    line: int = 0
    back: int = 0
    """Line of the newest Back that it has obeyed; another one with it is a repetition."""

    def step(self, event: Event, now: float) -> list[Command]:
        match event:
            case Started():
                return [SaveCheckpoint(0), Send("chief", At(0, 0))]
            case Restored(_, _, reason):
                if reason:
                    self.line = self.back = int(reason)
                return [Send("chief", At(int(reason or 0), self.step_))]
            case Delivered(_, Where(line)) if line >= self.line:
                self.line = line
                return [Send("chief", At(line, self.step_))]
            case Delivered(_, Back(line, step)) if line >= self.line and line > self.back:
                self.line = self.back = line
                return [RollBack(step, str(line))] if step < self.step_ else [Send("chief", At(line, self.step_))]
            case Delivered(_, Ask(line, step, value)) if line >= self.line and step == self.step_ + 1:
                self.line = line
                refs = {} if self.value is None else {"value": self.value}
                return [RunOp("turn", refs, ("turned", line, step), {"by": value + self.number})]
            case OpCompleted(("turned", int(line), int(step)), refs, numbers) if (
                line == self.line and step == self.step_ + 1
            ):
                self.step_, self.value = step, refs["value"]
                return [SaveCheckpoint(step), Send("chief", Done(line, step, int(numbers["value"])))]
        return []


class Chief(Machine):
    round_log: RoundLog
    step_: int = 0
    value: Ref | None = None
    number: int = 0
    line: int = 0
    at: dict[str, int] = field(default_factory=dict)
    """Link -> its step, while the chief asks for them."""
    looking: bool = False
    done: dict[str, int] = field(default_factory=dict)

    def step(self, event: Event, now: float) -> list[Command]:
        if self.round_log.over:
            return []
        match event:
            case Started(roster):
                return [SaveCheckpoint(0), *self._look(roster)]
            case Restored(_, roster, reason):
                self.line = max(self.line, int(reason or 0))
                return self._look(roster)
            case Joined(_, view):
                self.line = max(self.line, view * 1000)
                return self._look()
            case Delivered(_, At(0)):
                return self._look()
            case Delivered(sender, At(line, step)) if line == self.line and self.looking:
                self.at[sender] = step
                return self._agree() if len(self.at) == LINKS else []
            case Delivered(sender, Done(line, step, value)) if (
                line == self.line and step == self.step_ + 1 and sender not in self.done
            ):
                self.done[sender] = value
                if len(self.done) == LINKS:
                    refs = {} if self.value is None else {"value": self.value}
                    return [RunOp("turn", refs, ("turned", line, step), {"by": sum(self.done.values())})]
            case OpCompleted(("turned", int(line), int(step)), refs, numbers) if (
                line == self.line and step == self.step_ + 1
            ):
                self.step_, self.value, self.number = self.step_ + 1, refs["value"], int(numbers["value"])
                self.round_log.round = self.step_
                closed = self.round_log.close(RoundRecord(self.step_, now, LINKS, 0, {"turned": numbers["value"]}))
                following = self.round_log.finish(self.value) if self.round_log.is_last_round else self._ask()
                return [*closed, SaveCheckpoint(self.step_), *following]
        return []

    def progress(self) -> int:
        return self.step_

    def _look(self, roster: tuple[Peer, ...] = ()) -> list[Command]:
        """Ask all links where they stand. A new instance of the chief has a later view, so that its lines are higher
        than those before.
        """
        self.line = max(self.line, *(peer.since * 1000 for peer in roster if peer.role == "chief"), 0) + 1
        self.at, self.looking = {}, True
        return [Broadcast("link", Where(self.line))]

    def _agree(self) -> list[Command]:
        first = min(self.at.values())
        if first < self.step_:
            return [RollBack(first, str(self.line))]
        if set(self.at.values()) != {self.step_}:
            self.at, self.line = {}, self.line + 1
            return [Broadcast("link", Back(self.line, self.step_))]
        return self._ask()

    def _ask(self) -> list[Command]:
        self.done, self.looking = {}, False
        return [Broadcast("link", Ask(self.line, self.step_ + 1, self.number))]


def build(job: JobFile, plan: Struct, peer: Peer) -> Machine:
    assert isinstance(plan, Plan)
    if peer.role == "chief":
        return Chief(round_log=RoundLog(plan.rounds, Evaluation(where="none")))
    return Link(number=int(peer.task.removeprefix("link-")))


def rounds(job: JobFile, plan: Struct) -> int:
    assert isinstance(plan, Plan)
    return plan.rounds


def turn(backend: Any, task: str, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> OpResult:
    import torch

    from fog_learning.core.torch_weights import Weights

    value = turned(int(inputs["value"]["x"]) if "value" in inputs else 0, int(numbers["by"]))
    return {"value": Weights({"x": torch.as_tensor(value, dtype=torch.float64)})}, {"value": float(value)}


def turned(value: int, by: int) -> int:
    return zlib.crc32(f"{value} {by}".encode())


def expected(steps: int) -> list[int]:
    """The chief's value after each step."""
    chief, links, values = 0, [0] * LINKS, []
    for _ in range(steps):
        links = [turned(value, chief + number) for number, value in enumerate(links)]
        chief = turned(chief, sum(links))
        values.append(chief)
    return values


TURNS: Final = Method(
    name="turns",
    title="Values that depend on all before them",
    source="a test",
    plan=Plan,
    roles=(
        Role("link", Link, bound="free", count=LINKS, stateful=True, talks_to=("chief",)),
        Role("chief", Chief, bound="free", stateful=True, talks_to=("link",)),
    ),
    messages=(Ask, Done, Where, At, Back),
    ops=(Op(name="turn", function=f"{__name__}:turn", family="turns"),),
    root="chief",
    build=build,
    headline=(PrimaryMetric("turned", "the chief's value"),),
    rounds=rounds,
    gives_model=False,
    lockstep=True,
)

# -- the test ------------------------------------------------------------------------------

ROUNDS: Final = 200
LIVE_ROUNDS: Final = 200
"""Enough to be still running when a node is killed after the tenth."""
TIMEOUT_S: Final = 120.0
POLL_S: Final = 0.05
"""Pause between two status requests."""


@pytest.fixture
def allowed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    from fog_learning.core.registry import METHODS

    install_method(tmp_path / "site", monkeypatch, "turns", Path(__file__), "TURNS")
    with METHODS.allow_temporarily(["turns"]):
        yield


@pytest.mark.usefixtures("allowed")
@pytest.mark.parametrize("seed", tiered_cases(range(12), 1, 1))
def test_simulated_tasks_roll_back_together_and_match_an_undisturbed_run(seed: int):
    from fog_common.runtime.checkpoints.record import CheckpointRecord
    from fog_sim.costs import torch_backend
    from fog_sim.faults import Fault, Schedule
    from fog_sim.links import PRESETS
    from fog_sim.world import Simulation

    rng = random.Random(seed)
    world = Simulation(4, PRESETS["lan"], torch_backend, seed=seed)
    newest: dict[tuple[str, str], int] = {}
    back: list[str] = []

    def saved(node: str, record: CheckpointRecord, replica: bool) -> None:
        if not replica and record.label < newest.get((node, record.task), -1):
            back.append(f"{record.task} {newest[node, record.task]} -> {record.label}")
        newest[node, record.task] = record.label

    world.on_checkpoint = saved
    nodes = [f"node-{number}" for number in range(1, 5)]
    places = {role: {"names": nodes} for role in ("link", "chief")}
    spec = {
        "name": "turns",
        "method": {"name": "turns", "rounds": ROUNDS},
        "model": {"name": "mlp", "hidden": [4], "input_shape": [1], "classes": 2},
        "placement": {"roles": places},
    }
    world.submit(spec)
    faults = [
        Fault(at + rng.random(), rng.choice(["kill_worker", "power_loss"]), node, 8.0)  # type: ignore[arg-type]
        for at in (2.0, 10.0)
        for node in rng.sample(nodes, 2)
    ]
    world.inject(Schedule(faults))
    status = world.run("turns", 900.0)
    assert status["state"] == "finished", status["line"]
    assert [int(record["turned"]) for record in status["history"]] == expected(ROUNDS)
    assert back, "the faults took nobody back: this run shows nothing"


@pytest.mark.usefixtures("allowed")
@pytest.mark.parametrize("seed", tiered_cases(range(200), 10, 40))
def test_in_any_order_of_events_and_crashes_the_values_are_those_of_an_undisturbed_run(seed: int):
    from fog_learning.validation.job_reader import job_from
    from support.schedules import FaultRates, RandomSchedule

    def turn(task: str, inputs: dict[str, Any], numbers: dict[str, Any]) -> tuple[dict[str, Any], dict[str, float]]:
        value = turned(inputs.get("value", 0), int(numbers["by"]))
        return {"value": value}, {"value": float(value)}

    job = job_from(
        {
            "name": "turns",
            "method": {"name": "turns", "rounds": 30},
            "model": {"name": "mlp", "hidden": [4], "input_shape": [1], "classes": 2},
        },
        "job",
    )
    peers = tuple(
        Peer(task, task.split("-")[0], -1, f"node-{task}", "s", "edge") for task in ("chief", "link-0", "link-1")
    )
    run = RandomSchedule(job, 0, {"turn": turn}, seed, FaultRates(crashes=4), peers=peers)
    finish = run.run()
    assert [int(record.numbers["turned"]) for record in run.hosts["chief"].history] == expected(30), finish


@pytest.mark.slow  # `fpl` does the same live in test_joint.py
def test_a_link_whose_node_is_killed_resumes_elsewhere_in_step_with_the_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    from foglearn.fleet.broker import find_mosquitto
    from foglearn.fleet.local_fleet import LocalFleet
    from support.broker import require_program

    require_program("mosquitto", find_mosquitto())
    install_method(tmp_path / "site", monkeypatch, "turns", Path(__file__), "TURNS")
    methods = {"methods": ["turns"]}
    with (
        LocalFleet(
            tmp_path / "fleet", 3, broker="mosquitto", agent_options=methods, coordinator_options=methods
        ) as fleet,
        fleet.client() as client,
    ):
        fleet.wait_for_nodes(client, 4)
        places = {"link": {"names": fleet.agents}, "chief": {"tier": ["cloud"]}}
        job = {
            "name": "turns",
            "method": {"name": "turns", "rounds": LIVE_ROUNDS},
            "model": {"name": "mlp", "hidden": [4], "input_shape": [1], "classes": 2},
        }
        client.request("job.submit", spec={**job, "placement": {"roles": places}})

        def until(condition: Callable[[dict[str, Any]], bool]) -> dict[str, Any]:
            end = time.monotonic() + TIMEOUT_S
            while not condition(status := dict(client.request("job.status", job="turns"))):
                assert status["state"] not in {"failed", "cancelled", "finished"} and time.monotonic() < end, (
                    status["line"],
                    status["waits"],
                )
                time.sleep(POLL_S)
            return status

        running = until(lambda status: status["round"] >= 10)
        home = {task["task"]: task["node"] for task in running["tasks"]}
        fleet.kill(home["link-0"])
        final = until(lambda status: status["state"] == "finished")
        assert {task["task"]: task["node"] for task in final["tasks"]}["link-0"] != home["link-0"]
        assert [int(record["turned"]) for record in final["history"]] == expected(LIVE_ROUNDS)
