"""A complete plug-in method in one file, to copy as a pattern: nodes throw darts at a square to estimate pi.

Each thrower has a slot, its fixed number in the job, and stays on its node. The tally and the judge are free roles,
which the coordinator may place on any node and move. A round has four messages:

1. The tally broadcasts `Throw`.
2. Each thrower sends its `Hits` to the tally.
3. The tally sends the new `Estimate` to the judge.
4. The judge answers with a `Verdict`, the estimate's error. That is the job's primary metric.

The state machines compute nothing themselves. They request named computations (ops), and get references to the results:

| op       | runs on | inputs                | params             | outputs      | metrics |
|----------|---------|-----------------------|--------------------|--------------|---------|
| throw    | thrower |                       | round, slot, darts | hits         | thrown  |
| estimate | tally   | total?, hits{slot} …  |                    | total, value |         |
| judge    | judge   | value                 |                    |              | error   |

foglearn finds the method by its entry point. The tests at the end run it in the simulator and on a live fleet, drain
and kill its nodes, and check what fogctl and Prometheus show.
"""

from __future__ import annotations

import math
import time
import urllib.request
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Annotated, Any, Final

import pytest
from msgspec import Meta, Struct, field

from foglearn.methods import (
    Broadcast,
    Command,
    Delivered,
    Evaluation,
    Event,
    JobFile,
    Joined,
    Left,
    Machine,
    Method,
    Metrics,
    ModelSpec,
    Op,
    OpCompleted,
    OpFailed,
    OpResult,
    Peer,
    Phase,
    PrimaryMetric,
    Ref,
    ReportMetric,
    Requirements,
    Restored,
    Role,
    RoundLog,
    RoundRecord,
    RunOp,
    SaveCheckpoint,
    Send,
    Started,
    Waiting,
    Workload,
)
from support.extension import allow_method, install_method
from support.few import tiered_cases

# -- the method ----------------------------------------------------------------------------


class Plan(Struct, frozen=True, forbid_unknown_fields=True):
    """The `method` section of a job file."""

    rounds: Annotated[int, Meta(ge=1)] = 10
    darts: Annotated[int, Meta(ge=1)] = 1000
    """How many darts each thrower throws in a round."""


class Throw(Struct, frozen=True, tag="Throw"):
    """Tally -> throwers: a round begins, or begins again."""

    round: int


class Hits(Struct, frozen=True, tag="Hits"):
    """Thrower -> tally. The tally counts it once per round and slot."""

    round: int
    slot: int
    hits: Ref
    thrown: int


class Estimate(Struct, frozen=True, tag="Estimate"):
    """Tally -> judge."""

    round: int
    value: Ref


class Verdict(Struct, frozen=True, tag="Verdict"):
    """Judge -> tally."""

    round: int
    error: float


class Thrower(Machine):
    """Throws darts whenever it is asked to. The throws are seeded, so it needs no checkpoint."""

    slot: int
    darts: int
    tally: str = ""

    def step(self, event: Event, now: float) -> list[Command]:
        match event:
            case Delivered(sender, Throw(round_number)):
                self.tally = sender
                params = {"round": round_number, "slot": self.slot, "darts": self.darts}
                return [RunOp("throw", {}, ("thrown", round_number), params)]
            case OpCompleted(("thrown", int(round_number)), outputs, metrics):
                hits = Hits(round_number, self.slot, outputs["hits"], int(metrics["thrown"]))
                return [Send(self.tally, hits, keep=round_number)]
        return []


class Tally(Machine):
    """Opens each round, sums the hits of all live throwers, and closes the round with the judge's verdict."""

    round_log: RoundLog
    throwers: dict[str, int] = field(default_factory=dict)
    """The slot of each live thrower, by its task's name."""
    judge: str = ""
    """The live judge's task name, or '' if there is none."""
    received: dict[int, Hits] = field(default_factory=dict)
    """The hits of the open round, by slot."""
    total: Ref | None = None
    """The hits and darts of all rounds that have been summed."""
    estimate: Ref | None = None
    collected: bool = False
    """Whether the open round accepts no more hits."""
    opened_at: float = 0.0

    def step(self, event: Event, now: float) -> list[Command]:
        if self.round_log.over:
            return []
        match event:
            case Started(roster):
                self._set_peers(roster)
                return self._open_round(now)
            case Restored(_, roster):  # the commands after the checkpoint, such as the broadcast, run again
                self._set_peers(roster)
            case Joined(peer) if peer.role == "judge":
                self.judge = peer.task
                return self._request_verdict()
            case Joined(peer) if peer.role == "thrower":
                self.throwers[peer.task] = peer.slot
                if peer.slot not in self.received:
                    return [Send(peer.task, Throw(self.round_log.round), latest=True)]
            case Left(peer, False) if peer.role == "thrower":
                self.throwers.pop(peer.task, None)
                return self._sum_if_complete()
            case Delivered(sender, Hits() as hits) if self._accepts(sender, hits):
                self.received[hits.slot] = hits
                return self._sum_if_complete()
            case OpCompleted(("estimated", round_number), outputs) if round_number == self.round_log.round:
                self.total = outputs["total"]
                self.estimate = outputs["value"]
                return self._request_verdict()
            case Delivered(_, Verdict(round_number, error)) if round_number == self.round_log.round and self.collected:
                return self._close_round(error, now)
            case OpFailed((step, *_), reason):
                return self.round_log.fail(f"{step} failed in round {self.round_log.round}: {reason}")
        return []

    def waiting(self, now: float) -> Waiting | None:
        if self.collected:
            return Waiting("the judge's verdict", who=(self.judge,) if self.judge else (), since=self.opened_at)
        missing = self._missing_throwers()
        return Waiting("throws", len(self.received), len(self.received) + len(missing), missing, self.opened_at)

    def progress(self) -> int:
        return self.round_log.displayed_round

    def latest_metrics(self) -> Metrics:
        return self.round_log.latest_metrics

    def _set_peers(self, roster: tuple[Peer, ...]) -> None:
        self.throwers = {peer.task: peer.slot for peer in roster if peer.role == "thrower"}
        self.judge = next((peer.task for peer in roster if peer.role == "judge"), "")

    def _open_round(self, now: float) -> list[Command]:
        self.received = {}
        self.collected = False
        self.opened_at = now
        return [Broadcast("thrower", Throw(self.round_log.open()), latest=True)]

    def _accepts(self, sender: str, hits: Hits) -> bool:
        """Messages can arrive late or twice, and a sender may speak only for its own slot."""
        is_in_time = hits.round == self.round_log.round and not self.collected
        return is_in_time and hits.slot not in self.received and self.throwers.get(sender) == hits.slot

    def _missing_throwers(self) -> tuple[str, ...]:
        return tuple(task for task, slot in self.throwers.items() if slot not in self.received)

    def _sum_if_complete(self) -> list[Command]:
        if self.collected or not self.received or self._missing_throwers():
            return []
        self.collected = True
        inputs = {f"hits{slot}": self.received[slot].hits for slot in sorted(self.received)}
        if self.total is not None:
            inputs["total"] = self.total
        return [RunOp("estimate", inputs, ("estimated", self.round_log.round))]

    def _request_verdict(self) -> list[Command]:
        if not self.collected or not self.judge or self.estimate is None:
            return []
        return [Send(self.judge, Estimate(self.round_log.round, self.estimate), latest=True)]

    def _close_round(self, error: float, now: float) -> list[Command]:
        assert self.estimate is not None
        round_number = self.round_log.round
        thrown = sum(hits.thrown for hits in self.received.values())
        slot_mask = sum(1 << slot for slot in self.received)  # lets the tests see whose darts were counted
        metrics = {"pi_error": error, "slot_mask": float(slot_mask)}
        closing = self.round_log.close(RoundRecord(round_number, now, len(self.received), thrown, metrics))
        following = self.round_log.finish(self.estimate) if self.round_log.is_last_round else self._open_round(now)
        return [ReportMetric("pi_error", error), *closing, SaveCheckpoint(round_number), *following]


class Judge(Machine):
    """Compares each estimate with pi."""

    tally: str = ""
    last_round: int = 0

    def step(self, event: Event, now: float) -> list[Command]:
        match event:
            case Delivered(sender, Estimate(round_number, value)):
                self.tally = sender
                return [RunOp("judge", {"value": value}, ("judged", round_number))]
            case OpCompleted(("judged", int(round_number)), _, metrics):
                verdict = Send(self.tally, Verdict(round_number, metrics["error"]), latest=True)
                if round_number <= self.last_round:
                    return [verdict]
                self.last_round = round_number
                return [SaveCheckpoint(round_number), verdict]
        return []

    def progress(self) -> int:
        return self.last_round


def build(job: JobFile, plan: Struct, peer: Peer) -> Machine:
    assert isinstance(plan, Plan)
    match peer.role:
        case "tally":
            return Tally(round_log=RoundLog(plan.rounds, Evaluation(where="none")))
        case "judge":
            return Judge()
    return Thrower(slot=peer.slot, darts=plan.darts)


def rounds(job: JobFile, plan: Struct) -> int:
    assert isinstance(plan, Plan)
    return plan.rounds


def requirements(
    job: JobFile, plan: Struct, spec: ModelSpec, slots: int, test_examples: int
) -> tuple[Requirements, ...]:
    """Return the flops, bytes and memory of one round, by which the coordinator places the free roles."""
    assert isinstance(plan, Plan)
    phases = (
        Phase("thrower", 10.0 * plan.darts, to="tally", bytes=8),
        Phase("tally", 10.0 * slots, to="judge", bytes=16),
        Phase("judge", 10.0, to="tally", bytes=8),
        Phase("tally", 0.0, to="thrower", bytes=8, cast=True),
    )
    memory = dict.fromkeys(("thrower", "tally", "judge"), 300_000_000)
    return (Requirements(title="darts", cycle=phases, memory=memory),)


def throw(backend: Any, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> OpResult:
    counts = throw_darts(int(params["round"]), int(params["slot"]), int(params["darts"]))
    return {"hits": _tensors(hits=counts)}, {"thrown": float(params["darts"])}


def estimate(backend: Any, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> OpResult:
    counts = sum(inputs[name]["hits"] for name in sorted(inputs))
    hits, darts = counts.tolist()
    return {"total": _tensors(hits=counts), "value": _tensors(pi=4.0 * hits / darts)}, {}


def judge(backend: Any, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> OpResult:
    return {}, {"error": abs(float(inputs["value"]["pi"]) - math.pi)}


def throw_darts(round_number: int, slot: int, darts: int) -> tuple[int, int]:
    """Return how many of a slot's darts land in the quarter circle, and how many it throws."""
    from foglearn.methods import stream

    points = stream("darts", slot, round_number).rand(darts, 2)
    is_inside = (points**2).sum(axis=1) <= 1.0
    return int(is_inside.sum()), darts


def _tensors(**values: Any) -> Any:
    import torch

    from foglearn.methods import Weights

    return Weights({name: torch.as_tensor(value, dtype=torch.float64) for name, value in values.items()})


def _throw_flops(workload: Workload, params: Mapping[str, float | int | str]) -> float:
    return 10.0 * float(params["darts"])


DARTS = Method(
    name="darts",
    title="Pi by darts: throwers, a tally, a judge",
    source="Laplace 1812",
    plan=Plan,
    roles=(
        Role("thrower", Thrower, bound="slot", talks_to=("tally",)),
        Role("tally", Tally, bound="free", stateful=True, talks_to=("thrower", "judge")),
        Role("judge", Judge, bound="free", stateful=True, talks_to=("tally",)),
    ),
    messages=(Throw, Hits, Estimate, Verdict),
    ops=(
        Op(name="throw", function=f"{__name__}:throw", family="darts", flops=_throw_flops),
        Op(name="estimate", function=f"{__name__}:estimate", family="darts"),
        Op(name="judge", function=f"{__name__}:judge", family="darts"),
    ),
    root="tally",
    build=build,
    headline=(PrimaryMetric("pi_error", "distance from pi", better="less"),),
    demands=requirements,
    rounds=rounds,
    gives_model=False,
)

# -- the tests -----------------------------------------------------------------------------

ROUNDS: Final = 150
DARTS_EACH: Final = 20_000
TIMEOUT_S: Final = 120.0
POLL_S: Final = 0.05
"""Pause between two status requests."""


def job_spec(rounds: int, darts: int, nodes: list[str]) -> dict[str, Any]:
    return {
        "name": "pi",
        "method": {"name": "darts", "rounds": rounds, "darts": darts},
        "model": {"name": "mlp", "hidden": [4], "input_shape": [1], "classes": 2},
        "nodes": {"select": {"tier": [], "names": nodes}},
    }


def expected_estimate(history: list[dict[str, Any]], darts: int) -> float:
    """Return the estimate if each slot that a round names is counted exactly once. A busy node may miss a round."""
    throws = [
        throw_darts(record["round"], slot, darts)
        for record in history
        for slot in range(3)
        if int(record["slot_mask"]) >> slot & 1
    ]
    return 4.0 * sum(hits for hits, _ in throws) / sum(thrown for _, thrown in throws)


@pytest.fixture
def installed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A package that offers the method: this file and an entry point."""
    install_method(tmp_path / "site", monkeypatch, "darts", Path(__file__), "DARTS")


@pytest.fixture
def allowed(installed: None) -> Iterator[None]:
    with allow_method("darts"):
        yield


def free_task_nodes(status: dict[str, Any]) -> dict[str, str]:
    return {task["task"]: task["node"] for task in status["tasks"] if task["slot"] < 0}


@pytest.mark.usefixtures("allowed")
@pytest.mark.parametrize("kind", tiered_cases(["none", "power_loss", "kill_worker", "drain"], 2, 2))
def test_the_simulated_estimate_is_unchanged_by_faults_of_the_free_tasks(kind: str):
    from fog_sim.costs import torch_backend
    from fog_sim.faults import Fault, Schedule
    from fog_sim.links import PRESETS
    from fog_sim.world import Simulation

    world = Simulation(5, PRESETS["lan"], torch_backend, seed=5)
    nodes = ["node-1", "node-2", "node-3"]
    world.submit(job_spec(60, 200, nodes))
    faults = [] if kind == "none" else [Fault(0.3, kind, "cloud-1", 60.0), Fault(9.0, kind, "cloud-1", 60.0)]  # type: ignore[arg-type]
    world.inject(Schedule(faults))
    status = world.run("pi", 600.0)
    assert status["state"] == "finished", status["line"]
    assert status["round"] == status["rounds"] == 60
    assert [record["round"] for record in status["history"]] == list(range(1, 61))
    assert all(record["slot_mask"] == 0b111 for record in status["history"])  # no thrower was disturbed
    assert status["metrics"]["pi_error"] == abs(expected_estimate(status["history"], 200) - math.pi)
    assert {metric["name"] for metric in status["headline"]} == {"pi_error"}
    assert set(free_task_nodes(status)) == {"tally", "judge"}
    if kind in ("power_loss", "drain"):
        assert "cloud-1" not in free_task_nodes(status).values()


@pytest.mark.slow
@pytest.mark.usefixtures("installed")
def test_a_plug_in_method_survives_a_drain_and_a_kill_and_shows_its_primary_metric(tmp_path: Path):
    from foglearn.fleet.broker import find_mosquitto
    from foglearn.fleet.local_fleet import CLOUD_NODE, LocalFleet
    from support.broker import require_program
    from support.cli import fogctl_output

    require_program("mosquitto", find_mosquitto())
    methods = {"methods": ["darts"]}
    with (
        LocalFleet(
            tmp_path / "fleet", 3, broker="mosquitto", agent_options=methods, coordinator_options=methods
        ) as fleet,
        fleet.client() as client,
    ):
        fleet.start_agent("spare-1")
        fleet.start_agent("spare-2")
        fleet.wait_for_nodes(client, 6)
        client.request("job.submit", spec=job_spec(ROUNDS, DARTS_EACH, fleet.agents))

        def until(what: str, condition: Any) -> dict[str, Any]:
            end = time.monotonic() + TIMEOUT_S
            while not condition(status := client.request("job.status", job="pi")):
                assert status["state"] not in {"failed", "cancelled", "finished"}, (
                    what,
                    status["line"],
                    status["problems"],
                )
                assert time.monotonic() < end, (what, status["line"], status["waits"])
                time.sleep(POLL_S)
            return dict(status)

        placed = until("a first round", lambda status: status["round"] >= 3)
        assert set(free_task_nodes(placed).values()) == {CLOUD_NODE}
        client.request("node.drain", node=CLOUD_NODE)
        drained = until("both off the drained node", lambda status: CLOUD_NODE not in free_task_nodes(status).values())
        tally_node = free_task_nodes(drained)["tally"]
        round_after_drain = drained["round"]
        until("a round at the new place", lambda status: status["round"] > round_after_drain + 3)
        fleet.kill(tally_node)
        until("the root at another node", lambda status: free_task_nodes(status)["tally"] != tally_node)
        screen = fogctl_output(fleet.broker_config.port, "top", "--once")
        assert "pi_error" in screen or "distance from pi" in screen
        final = until("the end", lambda status: status["state"] == "finished")
        assert final["state"] == "finished", final["why"]
        assert [record["round"] for record in final["history"]] == list(range(1, ROUNDS + 1))
        assert final["metrics"]["pi_error"] == abs(expected_estimate(final["history"], DARTS_EACH) - math.pi)
        assert "distance from pi" in fogctl_output(fleet.broker_config.port, "job", "status", "pi")
        fogctl_output(fleet.broker_config.port, "job", "plot", "pi", "--out", str(tmp_path / "pi.svg"))
        assert "distance from pi" in (tmp_path / "pi.svg").read_text()
        with urllib.request.urlopen(fleet.metrics_url) as page:
            samples = page.read().decode()
        assert any(line.startswith("fog_job_headline{") and 'name="pi_error"' in line for line in samples.splitlines())
