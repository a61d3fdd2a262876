"""One eligibility: every place that picks a node agrees with `refusals`."""

from __future__ import annotations

import random
from dataclasses import dataclass, field
from typing import Any

import pytest
from msgspec.structs import replace

from fog_common.wire.api.states import OFFLINE, ONLINE, RUNNING, UNKNOWN
from fog_common.wire.control.messages import Announce, Profile, WorkerState
from fog_coordinator.placement.eligible import (
    TaskNeeds,
    absence_refusal,
    is_available,
    needs_of_task,
    occupied_nodes,
    refusals,
)
from fog_coordinator.state.jobs.assignments import Assignment
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.nodes.node import Node
from fog_learning.job.sections import PlacementSection
from support.few import tiered_cases
from support.stand_ins import CoordinatorWorld, FakeNode

JOB = Job("j", "j", "u", "", {}, "fedavg", "server", False, 1, 0.0, 0)
ANY = TaskNeeds("server", "free")


def node(name: str = "n", **profile: Any) -> Node:
    return Node(name, Profile(**{"tier": "fog", "site": "hall", **profile}), state=ONLINE, nonce="1")


def kinds(found: Node | None, task: TaskNeeds = ANY, job: Job = JOB, busy: dict[str, str] | None = None) -> list[str]:
    return [reason.kind for reason in refusals(found, task, job, busy or {})]


def test_a_node_without_a_refusal_may_take_the_task():
    assert kinds(node()) == []
    assert is_available(node())


@pytest.mark.parametrize(
    ("changed", "kind", "text"),
    [
        ({"state": OFFLINE, "reason": "its connection ended"}, "offline", "offline: its connection ended"),
        ({"state": UNKNOWN}, "unheard", "not seen yet"),
        ({"drain": True}, "leaving", "draining"),
        ({"said_goodbye": True}, "leaving", "draining"),
    ],
)
def test_an_absent_node_takes_nothing(changed: dict[str, Any], kind: str, text: str):
    found = replace(node(), **changed)
    reason = absence_refusal(found)
    assert reason is not None and (reason.kind, reason.text) == (kind, text)
    assert kinds(found) == [kind]


def test_every_refusal_is_listed_with_its_details():
    unknown = absence_refusal(None)
    assert unknown is not None and unknown.kind == "unseen"
    tight = node(memory_bytes=1 << 30, memory_free_bytes=300_000_000)
    found = refusals(
        tight, TaskNeeds("server", "free", 900_000_000, PlacementSection(tier=["cloud"])), JOB, {"n": "other"}
    )
    assert [reason.kind for reason in found] == ["busy", "constraint", "memory"]
    assert [reason.text for reason in found] == [
        "busy with other",
        "not of tier cloud (placement)",
        "900 MB needed, 300 MB free",
    ]


def test_a_refusing_workers_problem_becomes_the_refusal_text():
    found = node()
    found.workers = {"j": WorkerState("j", 1, "refused", problems=("torch is missing",))}
    assert [reason.text for reason in refusals(found, ANY, JOB, {})] == ["torch is missing"]


def test_a_node_needs_memory_for_a_task_and_for_those_still_moving_to_it():
    """A worker that runs has its interpreter (250 MB), and what its live tasks need, already."""
    live = Assignment("server", "server", -1, "n", "hall", "fog", incarnation=1)
    coming = Assignment("judge", "judge", -1, "n", "hall", "fog")
    job = replace(
        JOB, state=RUNNING, assignments=[live, coming], memory_needs={"server": 400_000_000, "judge": 300_000_000}
    )

    def short_of(free: int, task: TaskNeeds, runs: bool) -> int:
        found = node(memory_bytes=1 << 30, memory_free_bytes=free)
        found.workers = {"j": WorkerState("j", 1, "ready")} if runs else {}
        return sum(
            int(reason.text.partition(" MB needed")[0]) * 1_000_000
            for reason in refusals(found, task, job, {})
            if reason.kind == "memory"
        )

    third = TaskNeeds("third", "free", 350_000_000, task="third")
    assert (short_of(149_000_000, third, True), short_of(150_000_000, third, True)) == (150_000_000, 0)
    assert (short_of(399_000_000, third, False), short_of(400_000_000, third, False)) == (400_000_000, 0)
    judge = TaskNeeds("judge", "free", 300_000_000, task="judge")
    assert (short_of(49_000_000, judge, True), short_of(50_000_000, judge, True)) == (50_000_000, 0)


# -- in the coordinator ----------------------------------------------------------------------


@dataclass
class Small(FakeNode):
    free: int = 1 << 29
    labels: dict[str, str] = field(default_factory=dict)

    @property
    def profile(self) -> Profile:
        return replace(super().profile, memory_free_bytes=self.free, labels=self.labels)


def check_every_move(world: CoordinatorWorld, job: str, before: dict[str, str]) -> dict[str, str]:
    """Tasks that have moved since went to nodes without a refusal; what the node itself has changed since does not
    count.
    """
    assert world.core is not None
    core = world.core
    now = core.job_table[job].job
    busy = occupied_nodes(core.job_table.jobs, core.rules, exclude_job=job)
    after = {assignment.task: assignment.successor or assignment.node for assignment in now.assignments}
    for assignment in now.assignments:
        if assignment.movable and after[assignment.task] != before.get(assignment.task):
            found = [
                reason.kind
                for reason in refusals(
                    core.node_table.get(after[assignment.task]), needs_of_task(now, assignment), now, busy
                )
            ]
            assert not {"constraint", "memory", "busy", "refused"} & set(found), (
                assignment.task,
                after[assignment.task],
                found,
            )
    return after


@pytest.mark.parametrize("method", ["fedavg", "fog"], ids=["with prices", "without"])
def test_a_cloud_node_without_room_is_passed_over(method: str):
    things = [FakeNode(f"pi-{i}", "thing") for i in (1, 2)]
    world = CoordinatorWorld(
        Small("cloud-1", "cloud", "cloud", free=300_000_000), Small("fog-1", "fog", "hall", free=1 << 30), *things
    )
    world.run(1.0)
    world.submit(method={"name": method}, resources={"memory_mb": 400}, nodes={"select": {"tier": ["thing"]}})
    world.run(3.0)
    assert world.live_tasks()["server"] == "fog-1"


def test_the_plan_and_the_tree_of_a_job_file_show_the_same_nodes():
    """pi-1 comes first by its name and has too little memory."""
    world = CoordinatorWorld(
        Small("pi-1", "thing", free=100_000_000), FakeNode("pi-2", "thing"), FakeNode("cloud-1", "cloud", "cloud")
    )
    world.run(1.0)
    spec = {
        "name": "digits",
        "method": {"name": "fedavg"},
        "model": {"name": "mlp"},
        "nodes": {"count": 1, "select": {"tier": ["thing"]}},
    }
    planned = {task["task"]: task["node"] for task in world.reply_body("job.plan", spec=spec)["tasks"]}
    shown = {entry["id"]: entry["node"] for entry in world.reply_body("topology", spec=spec)["nodes"]}
    assert planned == shown == {"server": "cloud-1", "trainer-0": "pi-2"}


CENTRAL: Any = {
    "method": {"name": "centralized"},
    "model": {"name": "mlp"},
    "privacy": {"share_samples": True},
    "nodes": {"select": {"names": ["pi-1"]}},
}


@pytest.mark.parametrize("changed", [{}, {"placement": {}}])
@pytest.mark.parametrize("others", [[], ["fog-1"]], ids=["data alone", "fog, too"])
def test_a_data_node_needs_as_much_memory_for_a_free_task_as_any_other(others: list[str], changed: dict[str, Any]):
    """The method says nothing of its data role's memory: its worker counts as an interpreter, which the center shares."""
    world = CoordinatorWorld(
        Small("pi-1", "thing", free=30_000_000), *(Small(name, "fog", free=30_000_000) for name in others)
    )
    world.run(1.0)
    world.submit(**CENTRAL, **changed)
    world.run(3.0)
    assert world.status()["line"].startswith("queued: center needs 250 MB, largest free is 30 MB on ")


@pytest.mark.parametrize("free", [200_000_000, 90_000_000])
def test_memory_mb_applies_to_a_worker_whose_data_role_has_unknown_needs(free: int):
    world = CoordinatorWorld(Small("pi-1", "thing", free=free))
    world.run(1.0)
    world.submit(**CENTRAL, resources={"memory_mb": 100})
    world.run(3.0)
    assert (world.status()["state"] == "running") == (free >= 100_000_000), world.status()["line"]


@pytest.mark.parametrize("seed", tiered_cases(range(20), 1, 3))
@pytest.mark.parametrize("method", ["fedavg", "fog"])
def test_admission_drain_and_recovery_never_pick_a_node_with_a_refusal(seed: int, method: str):
    rng = random.Random(seed)
    nodes: list[FakeNode] = [FakeNode("cloud-1", "cloud", "cloud")]
    for number in range(8):
        tier = rng.choice(["edge", "fog", "cloud"])
        problems = {"digits": ("torch is missing",)} if rng.random() < 0.2 else {}
        labels = {"gpu": "yes"} if rng.random() < 0.5 else {}
        nodes.append(
            Small(
                f"{tier}-{number}x",
                tier,
                rng.choice(["hall-1", "hall-2"]),
                problems,
                free=rng.choice([1 << 28, 1 << 30]),
                labels=labels,
            )
        )
    things = [FakeNode(f"pi-{i}", "thing", f"hall-{i % 2 + 1}") for i in range(4)]
    world = CoordinatorWorld(*nodes, *things)
    world.run(1.0)
    where = rng.choice([{}, {"placement": {"labels": {"gpu": "yes"}}}, {"placement": {"tier": ["fog", "cloud"]}}])
    world.submit(method={"name": method}, nodes={"select": {"tier": ["thing"]}}, resources={"memory_mb": 400}, **where)
    before = check_every_move(world, "digits", {})
    for _ in range(25):
        name = rng.choice(nodes).name
        match rng.randrange(4):
            case 0:
                world.reply_body("node.drain", node=name, undo=rng.random() < 0.5)
            case 1 if world.nodes[name].up:
                world.kill(name)
            case 2 if not world.nodes[name].up:
                world.boot(name)
            case _:
                world.train(until=100)
        for _ in range(rng.randrange(1, 60)):
            world.step(0.25)
            before = check_every_move(world, "digits", before)


def refused() -> CoordinatorWorld:
    """cloud-2 has refused to take the server over; one of two others has it now."""
    problems = {"digits": ("data set digits not found",)}
    clouds = [FakeNode("cloud-1", "cloud", "home"), FakeNode("cloud-2", "cloud", "home", problems=problems)]
    world = CoordinatorWorld(*clouds, *(FakeNode(f"pi-{i}") for i in (1, 2)))
    world.run(1.0)
    world.submit()
    world.run(3.0)
    world.train()
    world.kill("cloud-1")
    world.run(30.0)
    assert world.live_tasks()["server"] in ("pi-1", "pi-2")
    assert world.core is not None
    assert world.core.job_table["digits"].job.worker_refusals["cloud-2"].text == "data set digits not found"
    return world


def drain(world: CoordinatorWorld) -> None:
    """The server's node drains, the other one does not any more."""
    here = world.live_tasks()["server"]
    for name in ("pi-1", "pi-2"):
        world.reply_body("node.drain", node=name, undo=name != here)
    world.run(40.0)


def announce(world: CoordinatorWorld) -> None:
    world.kill("cloud-2", 0.0)
    world.run(1.0)
    world.boot("cloud-2")
    world.run(1.0)


@pytest.mark.parametrize("how", ["announced", "profile"])
def test_a_node_that_was_mended_is_asked_again(how: str):
    world = refused()
    node = world.nodes["cloud-2"]
    node.problems = {}
    if how == "announced":
        announce(world)
    else:
        world.deliver("", Announce("cloud-2", node.nonce, replace(node.profile, datasets=("digits",))))
    drain(world)
    assert world.live_tasks()["server"] == "cloud-2"
    assert world.core is not None
    assert world.core.job_table["digits"].job.worker_refusals == {}


def test_a_node_that_still_refuses_is_asked_once_per_connection():
    world = refused()
    node = world.nodes["cloud-2"]
    for _ in range(2):
        before = node.incarnations["digits"]
        drain(world)
        assert world.live_tasks()["server"].startswith("pi-")
        assert node.incarnations["digits"] == before, "it is not asked for nothing"
        announce(world)
        drain(world)
        assert world.live_tasks()["server"].startswith("pi-")
        assert node.incarnations["digits"] > before, "it is asked once"


def test_the_same_problem_of_many_nodes_is_reported_once():
    names = [f"pi-{i:02}" for i in range(1, 13)]
    world = CoordinatorWorld(
        FakeNode("cloud-1", "cloud", "cloud"),
        *(FakeNode(name, problems={"digits": ("torch is missing",)}) for name in names),
    )
    world.run(1.0)
    world.submit()
    world.run(3.0)
    assert world.status()["problems"] == ["pi-01, pi-02 and 10 more: torch is missing"]
