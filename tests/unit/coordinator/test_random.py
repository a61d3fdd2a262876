"""Invariants of the coordinator's tables under random events in any order."""

from __future__ import annotations

import random

import pytest

from fog_common.wire.api.states import ENDED_STATES
from fog_common.wire.control.messages import Presence
from fog_coordinator.core import Core
from fog_coordinator.state.timeouts import Rules
from support.few import tiered_cases
from support.stand_ins import CoordinatorWorld, FakeNode

pytestmark = pytest.mark.thorough

RULES = Rules(heartbeat_s=1.0, grace_s=2.0, move_after_s=2.0, orphan_after_s=6.0, witnesses=1)
SEEDS = range(60)


def act(world: CoordinatorWorld, rng: random.Random) -> None:
    """Something that happens in a fleet."""
    names = sorted(world.nodes)
    node = world.nodes[rng.choice(names)]
    match rng.randrange(12):
        case 0 | 1 if node.up:
            world.kill(node.name, rng.choice([0.0, 0.1, 3.0]))
        case 2 | 3 if not node.up:
            world.boot(node.name)
        case 4 if node.up and node.started:
            job = rng.choice(sorted(node.started))
            node.restart_worker(world.now, job)
            world.send("", node.heartbeat(world.now))
        case 5 if node.up:
            world.send("", Presence(node.name, rng.choice([node.nonce, "old"]), False))  # a will, rightly or wrongly
        case 6 if world.core is not None:
            world.crash_after = rng.randrange(4)  # dies somewhere among its next effects
        case 7 if world.core is None:
            world.start_core()
        case 8 if node.up:
            world.send("", node.goodbye())
        case 9 if world.core is not None:
            world.ask("node.drain", node=node.name, undo=rng.random() < 0.6)
        case 10 if world.in_flight:
            world.in_flight.append((world.now + rng.uniform(0, 3), *rng.choice(world.in_flight)[1:]))  # twice, and late
        case 11 if world.in_flight:
            world.in_flight.remove(rng.choice(world.in_flight))
        case _:
            world.train()


def check_state(world: CoordinatorWorld) -> None:
    if world.core is not None and (broken := world.core.validate_state()):
        raise AssertionError("\n".join([*broken, *(line.text for line in world.core.job_table["digits"].log.lines)]))


def check_tables(world: CoordinatorWorld) -> None:
    rows: dict[tuple[str, int, str], object] = {}
    instances: dict[tuple[str, str, int], tuple[str, int]] = {}
    newest: dict[str, int] = {}
    last_view_sent: dict[tuple[str, str], int] = {}
    for node, placement in world.sent_placements:
        tasks = [peer.task for peer in placement.tasks]
        assert len(tasks) == len(set(tasks))
        assert sum(peer.task == placement.root for peer in placement.tasks) == 1
        for peer in placement.tasks:
            key = (placement.job, placement.view, peer.task)
            assert rows.setdefault(key, peer) == peer, f"two rows of {key}"
            assert peer.since <= placement.view
            if peer.live:
                where = (peer.node, peer.incarnation)
                assert instances.setdefault((placement.job, peer.task, peer.since), where) == where, (
                    "one instance, two places"
                )
        if not placement.partial:
            assert placement.view >= newest.get(placement.job, 0), "a view went back"
        newest[placement.job] = max(placement.view, newest.get(placement.job, 0))
        assert placement.view >= last_view_sent.get((node, placement.job), 0)
        last_view_sent[node, placement.job] = placement.view


@pytest.mark.parametrize("seed", tiered_cases(SEEDS, 0, 20))
def test_invariants_hold_and_the_job_finishes_after_any_order_of_events(seed: int):
    rng = random.Random(seed)
    nodes = [
        FakeNode("cloud-1", "cloud", "cloud"),
        FakeNode("cloud-2", "cloud", "cloud"),
        *(FakeNode(f"pi-{n}") for n in (1, 2, 3)),
    ]
    world = CoordinatorWorld(*nodes[rng.randrange(2) :], rules=RULES, seed=seed)
    world.run(1.0)
    world.submit()
    for _ in range(60):
        if rng.random() < 0.6:
            act(world, rng)
        world.run(rng.choice([0.05, 0.2, 1.0, 4.0]))
        check_state(world)
        if world.core is not None and rng.random() < 0.3:
            status = world.status()
            ended = status["state"] in ENDED_STATES
            assert ended or status["waits"] or status["state"] == "running", status
            if not ended and set(world.live_tasks()) != {task["task"] for task in status["tasks"]}:
                assert status["waits"], "tasks do not run, and nobody says why"
    check_tables(world)
    # all is well again: the job ends
    world.crash_after = None
    if world.core is None:
        world.start_core()
    for name in sorted(world.nodes):
        world.ask("node.drain", node=name, undo=True)
        world.nodes[name].draining = False
        if not world.nodes[name].up:
            world.boot(name)
    for _ in range(60):
        world.run(1.0)
        world.train()
    check_tables(world)
    assert world.status()["state"] == "finished", world.status()["line"]


@pytest.mark.parametrize("seed", range(20))
def test_a_core_from_the_journal_behaves_like_the_original(seed: int):
    rng = random.Random(seed)
    world = CoordinatorWorld(
        FakeNode("cloud-1", "cloud", "cloud"), *(FakeNode(f"pi-{n}") for n in (1, 2, 3)), rules=RULES, seed=seed
    )
    world.run(1.0)
    world.submit()
    for _ in range(15):
        while rng.random() < 0.5:
            act(world, rng)
        world.crash_after = None
        if world.core is None:
            world.start_core()
        world.run(rng.choice([0.2, 1.0, 4.0]))
    assert world.core is not None
    copy = Core("copy", world.tables, RULES)
    copy.on_connected(world.now)
    assert copy.validate_state() == []
    assert copy.job_table.names == world.core.job_table.names
    for entry in world.core.job_table:
        job, known = entry.job, copy.job_table[entry.job.id]
        other = known.job
        assert copy.fleet_state.desired_state.placement(other) == world.core.fleet_state.desired_state.placement(job)
        for key in ("state", "roster", "view", "spec", "token", "started_at", "ended_at", "digest"):
            assert getattr(other, key) == getattr(job, key), key
        assert known.history.rounds == entry.history.rounds
        assert list(known.log.lines) == list(entry.log.lines)


def test_two_runs_with_one_seed_are_the_same():
    def run() -> list[object]:
        rng = random.Random(5)
        world = CoordinatorWorld(
            FakeNode("cloud-1", "cloud", "cloud"), *(FakeNode(f"pi-{n}") for n in range(4)), rules=RULES, seed=5
        )
        world.run(1.0)
        world.submit()
        for _ in range(40):
            act(world, rng)
            world.run(0.5)
        return list(world.effects)

    assert run() == run()
