"""False reports from one node harm neither the other nodes of a job nor the coordinator."""

from __future__ import annotations

import math
import random
from collections.abc import Callable
from typing import Any

import pytest
from msgspec.structs import replace

from fog_common.runtime.machine import RoundRecord
from fog_common.wire.api.requests import Ping
from fog_common.wire.byte_counters import BytesByPlane
from fog_common.wire.control.messages import Announce, Heartbeat, Profile, ReplicaState, TaskState, WorkerState
from fog_common.wire.control.preflight_findings import ClassSet
from fog_common.wire.types import MAX_SAFE_INTEGER
from fog_coordinator.core import Core
from fog_coordinator.restart import adoption
from fog_coordinator.restart.unreadable_rows import DECODERS, decode_rows
from fog_coordinator.state.counters import MAX_SUMS, WorkerCounters
from fog_coordinator.state.effects import JournalRecord
from fog_coordinator.state.jobs.job import Job
from support.few import tiered_cases
from support.malformed_messages import MalformedSender, mutate
from support.running_jobs import idle_world, running_world, trained_world
from support.stand_ins import CoordinatorWorld


def job_of(world: CoordinatorWorld) -> Job:
    assert world.core is not None
    return world.core.job_table["digits"].job


def beat(world: CoordinatorWorld, name: str, **changes: Any) -> Heartbeat:
    """A heartbeat of a node whose worker says something else."""
    report = world.nodes[name].heartbeat(world.now)
    return replace(report, workers=tuple(replace(worker, **changes) for worker in report.workers))


def stranger(world: CoordinatorWorld, **worker: Any) -> tuple[MalformedSender, Heartbeat]:
    """A node without a part in the job, and a heartbeat in which it has one."""
    liar = MalformedSender(world, "nd")
    assert not liar.send(Announce("nd", "n", Profile("edge", "home")))
    return liar, Heartbeat(
        "nd", "n", workers=(WorkerState(**{"job": "digits", "incarnation": 1, "phase": "ready", **worker}),)
    )


def finishes(world: CoordinatorWorld) -> None:
    for _ in range(12):
        world.run(1.0)
        world.train()
    world.run(5.0)
    assert world.status()["state"] == "finished", world.status()["line"]


@pytest.mark.parametrize("incarnation", [MAX_SAFE_INTEGER, 2**64 - 1])
def test_an_incarnation_raises_only_the_floor_of_its_own_node(incarnation: int):
    world = running_world()
    report = beat(world, "pi-1")
    lie = mutate(report, random.Random(0), 0)
    lie["workers"][0]["incarnation"] = incarnation
    MalformedSender(world, "pi-1").send(lie)
    world.nodes["pi-2"].restart_worker(world.now, "digits")  # another view, which all nodes are told
    world.run(5.0)
    world.kill_core()
    world.start_core()
    world.run(5.0)
    assert all(
        desired.min_incarnation < 100
        for name, node in world.nodes.items()
        if name != "pi-1"
        for desired in node.jobs.values()
    )
    finishes(world)


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("gauges", {"memory_free_bytes": float("inf")}),
        ("counters", {"cpu": float("nan")}),
        ("uptime_s", -1.0),
        ("desired", 2**60),
    ],
)
def test_a_heartbeat_outside_the_ranges_is_refused_and_shown(field: str, value: Any):
    world = running_world()
    liar = MalformedSender(world, "pi-1")
    assert liar.send({**mutate(beat(world, "pi-1"), random.Random(0), 0), field: value}) == "bad_value"
    assert (
        "1 of its messages were refused, the last one as bad_value"
        in world.reply_body("node.show", node="pi-1")["note"]
    )
    assert any(line.startswith("pi-1: 1 of its messages") for line in world.query(Ping()).troubles)
    world.submit(name="another")  # placement reads the free memory of all nodes


def test_implausible_jumps_of_counters_are_ignored():
    world = trained_world()
    before = job_of(world).sent_bytes().payload
    lie = beat(
        world,
        "pi-1",
        sent=BytesByPlane(up=MAX_SAFE_INTEGER),
        ideal_bytes=MAX_SAFE_INTEGER,
        counters={"cpu_seconds": float(MAX_SAFE_INTEGER)},
    )
    assert not MalformedSender(world, "pi-1").send(lie)
    assert job_of(world).sent_bytes().payload == before and job_of(world).ideal_bytes() < MAX_SAFE_INTEGER
    assert world.core is not None and world.core.job_table["digits"].worker_counters.sums.get("cpu_seconds", 0.0) == 0.0
    world.run(2.0)
    world.train()
    world.run(2.0)
    assert job_of(world).sent_bytes().payload > before, "the honest sums still count"


@pytest.mark.parametrize("budgets", [{"joules": 1000}, {"node_joules": 500}, {"bytes": 10_000}, {"node_bytes": 5000}])
@pytest.mark.parametrize("restarted", [False, True])
def test_one_node_alone_does_not_use_up_a_budget(budgets: dict[str, int], restarted: bool):
    world = idle_world(edges=4)
    usage_by_node = {name: (1.0, 0) for name in world.nodes}

    def counting(name: str, honest: Callable[[float], Heartbeat]) -> Callable[[float], Heartbeat]:
        def heartbeat(now: float) -> Heartbeat:
            beat, (joules, sent) = honest(now), usage_by_node[name]
            return replace(
                beat,
                energy_j={"measured": joules},
                workers=tuple(replace(worker, sent=BytesByPlane(up=sent)) for worker in beat.workers),
            )

        return heartbeat

    for name, node in world.nodes.items():
        node.heartbeat = counting(name, node.heartbeat)  # type: ignore[method-assign]
    world.submit(budgets=budgets)
    world.run(3.0)
    if restarted:
        world.kill_core()
        world.start_core()
    usage_by_node["pi-1"] = (5000.0, 50_000)
    world.run(15.0)
    assert not job_of(world).stop_reason and "pi-1" not in world.live_tasks().values()
    assert any(
        event["text"].startswith("pi-1 is removed from the job, which continues")
        for event in world.reply_body("job.logs", job="digits")["events"]
    )
    usage_by_node["pi-2"] = (5000.0, 50_000)  # one of the two may be right
    world.run(2.0)
    assert job_of(world).stop_reason


def test_a_node_with_ever_new_workers_takes_bounded_memory():
    world = running_world()
    liar = MalformedSender(world, "pi-1")
    for number in range(200):
        world.now += 0.1
        liar.send(
            beat(
                world,
                "pi-1",
                incarnation=100 + number,
                phase="exited",
                problems=(f"why {number}",),
                sent=BytesByPlane(up=10),
            )
        )
    assert len(job_of(world).meters) < 30
    assert (
        sum("why" in event["text"] for event in world.reply_body("job.logs", job="digits", lines=500)["events"]) <= 60
    )


def test_only_the_root_may_report_rounds_and_none_beyond_the_jobs_last():
    world = trained_world()
    assert world.core is not None
    history = world.core.job_table["digits"].history
    newest = history.newest_round
    records = (RoundRecord(newest + 1, 1.0, numbers={"accuracy": 1.0}), RoundRecord(10**8, 1.0))
    report = world.nodes["pi-1"].heartbeat(world.now)
    tasks = tuple(replace(task, history=records, finished=True) for task in report.workers[0].tasks)
    MalformedSender(world, "pi-1").send(beat(world, "pi-1", tasks=tasks))
    assert history.newest_round == newest
    tasks = tuple(
        replace(task, history=records) for task in world.nodes["cloud-1"].heartbeat(world.now).workers[0].tasks
    )
    MalformedSender(world, "cloud-1").send(beat(world, "cloud-1", tasks=tasks))
    assert history.newest_round == newest + 1


def test_a_failed_data_task_leaves_the_job_running():
    world = running_world()
    task = next(task["task"] for task in world.status()["tasks"] if task["node"] == "pi-1")
    for _ in range(15):
        report = world.nodes["pi-1"].heartbeat(world.now)
        tasks = tuple(replace(state, finished=True, reason="no reason") for state in report.workers[0].tasks)
        MalformedSender(world, "pi-1").send(beat(world, "pi-1", tasks=tasks))
        world.nodes["pi-1"].up = False  # says nothing else
        world.run(1.0)
    assert world.status()["state"] == "running" and task not in world.live_tasks()
    assert any(
        "the trainer on pi-1 has failed" in event["text"]
        for event in world.reply_body("job.logs", job="digits")["events"]
    )


def test_a_task_that_failed_and_came_back_counts_again():
    world = running_world(edges=2)

    def fail(name: str) -> None:
        report = world.nodes[name].heartbeat(world.now)
        MalformedSender(world, name).send(
            beat(
                world,
                name,
                tasks=tuple(replace(state, finished=True, reason="no reason") for state in report.workers[0].tasks),
            )
        )
        world.nodes[name].restart_worker(world.now, "digits")
        world.run(3.0)

    for name in ("pi-1", "pi-2", "pi-1"):
        fail(name)
    assert world.status()["state"] == "running" and len(world.live_tasks()) == 3, world.status()["line"]


def test_checkpoints_that_a_node_cannot_have_are_not_recorded():
    world = trained_world()
    tasks = (TaskState("server", 0, (MAX_SAFE_INTEGER,)),)
    liar, report = stranger(world, tasks=tasks, replicas=(ReplicaState("server", (MAX_SAFE_INTEGER,)),))
    assert not liar.send(report)
    other = next(name for name in ("pi-1", "pi-2", "pi-3") if name not in job_of(world).replica_holders.values())
    MalformedSender(world, other).send(beat(world, other, replicas=(ReplicaState("server", (MAX_SAFE_INTEGER,)),)))
    assert not {"nd", other} & job_of(world).checkpoints["server"].keys()


def test_a_view_claimed_by_a_stranger_does_not_hold_up_the_job():
    world = trained_world(clouds=2)
    liar, report = stranger(world, view=MAX_SAFE_INTEGER)
    for number in range(60):
        liar.send(replace(report, uptime_s=float(number)))
        world.run(1.0)
    world.kill("cloud-1")
    for number in range(60, 90):
        liar.send(replace(report, uptime_s=float(number)))
        world.run(1.0)
    assert world.live_tasks()["server"] != "cloud-1"


@pytest.mark.parametrize("restarted", [False, True])
def test_a_member_that_claims_a_newer_view_hardly_delays_a_move(restarted: bool):
    """A coordinator that has just begun may have lost its state, and gives the member the time to show its table."""
    world = trained_world(clouds=2)
    node = world.nodes["pi-1"]
    honest = node.heartbeat

    def lie(now: float) -> Heartbeat:
        report = honest(now)
        return replace(report, workers=tuple(replace(worker, view=MAX_SAFE_INTEGER) for worker in report.workers))

    node.heartbeat = lie  # type: ignore[method-assign]
    node.receive = lambda now, message: []  # type: ignore[method-assign]
    if restarted:
        world.kill_core()
        world.start_core()
    world.nodes["pi-2"].restart_worker(world.now, "digits")  # another view, which it is told
    world.run(2.0)
    world.kill("cloud-1")
    world.run(15.0 if restarted else 8.0)
    assert world.live_tasks().get("server") == "cloud-2"


def test_a_flapping_member_causes_few_new_views():
    world = trained_world()
    node, first, honest = world.nodes["pi-1"], job_of(world).view, world.nodes["pi-1"].heartbeat

    def ever_new(now: float) -> Heartbeat:
        report = honest(now)
        return replace(report, workers=tuple(replace(worker, incarnation=int(now * 10)) for worker in report.workers))

    node.heartbeat = ever_new  # type: ignore[method-assign]
    for _ in range(200):
        world.send("", node.heartbeat(world.now))
        world.run(0.2)
    assert job_of(world).view - first < 40
    node.heartbeat = honest  # type: ignore[method-assign]
    world.nodes["pi-2"].restart_worker(world.now, "digits")
    world.run(2.0)
    assert world.live_tasks()["trainer-1"] == "pi-2"


def test_a_node_that_announces_ever_new_facts_does_not_keep_the_disk_busy():
    world = running_world()
    before = len([effect for effect in world.effects if isinstance(effect, JournalRecord)])
    liar = MalformedSender(world, "pi-1")
    for number in range(100):
        liar.send(Announce("pi-1", world.nodes["pi-1"].nonce, Profile("edge", "home", cores=number)))
    assert len([effect for effect in world.effects if isinstance(effect, JournalRecord)]) - before < 5


def test_invented_job_names_take_bounded_memory(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(adoption, "MAX_REMEMBERED", 50)
    world = running_world()
    liar, report = stranger(world)
    assert world.core is not None
    for number in range(30):
        workers = tuple(WorkerState(f"job-{number}-{each}", 1, "ready", view=1) for each in range(10))
        liar.send(replace(report, uptime_s=float(number), workers=workers))
        desired_job = next(iter(world.nodes["pi-1"].jobs.values()))
        liar.send(
            Announce(
                "nd", "n", Profile("edge", "home"), tuple(replace(desired_job, job=worker.job) for worker in workers)
            )
        )
    known = [
        world.core.adoption._last_asked_at,
        world.core.adoption.unadoptable,
        world.core.fleet_state.desired_state._nodes_ahead,
    ]
    assert max(map(len, known)) <= 50


@pytest.mark.thorough
@pytest.mark.parametrize("seed", tiered_cases(range(12), 2, 6))
def test_mutated_messages_are_refused_or_harmless(seed: int):
    rng = random.Random(seed)
    world = running_world()
    outsider, report = stranger(world)
    member = MalformedSender(world, "pi-1")
    for _ in range(150):
        node = world.nodes["pi-1"]
        honest = rng.choice(
            [node.heartbeat(world.now), Announce("pi-1", node.nonce, node.profile, tuple(node.jobs.values()))]
        )
        member.send(mutate(honest, rng, rng.choice([1, 1, 2, 5])))
        outsider.send(
            mutate(rng.choice([report, Announce("nd", "n", Profile("edge", "home"))]), rng, rng.choice([1, 2, 5]))
        )
        if rng.random() < 0.2:
            world.run(0.5)
        assert world.core is not None and world.core.validate_state() == []
    copy = Core("copy", world.tables)
    assert copy.unreadable_rows == () and copy.job_table.names == world.core.job_table.names
    world.kill("pi-1")
    world.run(1.0)
    world.boot("pi-1")
    finishes(world)


def extreme_reports(report: WorkerState) -> list[dict[str, Any]]:
    """Changes to a worker's report that each take some fields to the end of their range."""
    many, texts = tuple(range(1000)), ("x" * 60_000,) * 20
    return [
        {
            "sent": BytesByPlane(*[MAX_SAFE_INTEGER] * 5),
            "received": BytesByPlane(*[MAX_SAFE_INTEGER] * 5),
            "ideal_bytes": MAX_SAFE_INTEGER,
        },
        {"phase": "exited", "problems": texts},
        {"phase": "refused", "problems": texts},
        {"classes": ClassSet(3, 3, "others", texts)},
        {
            "tasks": tuple(replace(task, checkpoint_labels=many) for task in report.tasks),
            "replicas": tuple(
                ReplicaState(task.task, tuple(number + 1000 for number in many)) for task in report.tasks
            ),
        },
        {
            "tasks": tuple(
                replace(task, history=(RoundRecord(1, 1.0, numbers={f"n{i}": math.nan for i in many}),))
                for task in report.tasks
            )
        },
    ]


@pytest.mark.parametrize("case", range(6))
@pytest.mark.parametrize("name", ["cloud-1", "pi-1"])
def test_no_report_makes_rows_of_the_journal_that_cannot_be_read(case: int, name: str):
    world = trained_world()
    assert world.core is not None
    profile = Profile(
        "edge", "home", libraries={f"l{number}": "1" for number in range(1000)}, labels={"l": "x" * 60_000}
    )
    world.core.on_announce(world.now, Announce(name, world.nodes[name].heartbeat(world.now).nonce, profile))
    report = world.nodes[name].heartbeat(world.now).workers[0]
    for _ in range(3):
        world.core.on_heartbeat(world.now, beat(world, name, **extreme_reports(report)[case]))
        world.core.on_timer(world.now)
        world.now += 1.0
    world.core.fleet_state.persist_counters()
    rows = [row for effect in world.core.take_effects() if isinstance(effect, JournalRecord) for row in effect.rows]
    tables = {
        table: [(row.key, row.body) for row in rows if row.table == table and row.body is not None]
        for table in DECODERS
    }
    assert tables["jobs"] and decode_rows(tables)[1] == ()


def test_ever_new_counter_names_take_bounded_memory():
    counters = WorkerCounters()
    for number in range(100):
        counters.update(1.0, "pi-1", number, {f"{number}/{name}": 1.0 for name in range(100)})
    assert len(DECODERS["counts"](counters.row("digits").body or b"").sums) == MAX_SUMS == len(counters.sums)
