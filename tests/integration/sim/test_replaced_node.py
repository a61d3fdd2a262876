"""A new board takes the place of a dead one, under its name or another. Only what lay on the old disk is gone."""

from __future__ import annotations

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from fog_agent.shared.disk_id import ensure_disk_id
from fog_common.wire.api.requests import (
    CloseAlarms,
    ListMachines,
    RemoveNode,
    ReopenAlarms,
    RevokeNode,
    SilenceAlarms,
    TuneMachine,
)
from fog_coordinator.alarms.lost_disks import SHOWN_S
from fog_coordinator.attention.fleet import read_attention
from fog_sim.disk import SimDisk
from support.few import tiered_cases
from support.learning_fleet import CLOG, FAST, SLOW, LearningWorld

WAYS = ["same name", "removed", "revoked"]


@pytest.fixture
def world(monkeypatch, tmp_path):
    world = LearningWorld(monkeypatch, tmp_path)
    restart(world, disk_id=ensure_disk_id(tmp_path / "node-1"))
    return world


def restart(world, **profile):
    node = world.nodes["node-1"]
    node.power_loss(silent=False)
    node.profile = replace(node.profile, **profile)
    node.boot()
    world.wait(10)


def die(world):
    world.nodes["node-1"].power_loss(silent=False)
    world.wait(5)


def new_board(world, way):
    """Give node-1's machines to a board with an empty disk. Return its name, and what the operator's command says."""
    name, said = "node-1" if way == "same name" else "node-3", None
    if way != "same name":
        said = world.coordinator.ask((RemoveNode if way == "removed" else RevokeNode)("node-1")).on_disk
    world.watching.pop("node-1").tick = lambda: None
    world.folder /= "new"
    world.folder.mkdir()
    node = world.nodes[name]
    node.power_loss(silent=False)
    node.disk = SimDisk()
    world.add_node(name, "ab")
    node.profile = replace(node.profile, disk_id=ensure_disk_id(world.folder / name), recordings=UNSET, datasets=())
    node.restart()
    world.run_until(lambda: {each.node for each in machines(world).values()} == {name, "node-2"})
    world.wait(30)
    return name, said


def machines(world):
    return {each.machine.rpartition("/")[2]: each for each in world.coordinator.ask(ListMachines()).machines}


def alarm_of(world, machine, mode):
    assert world.run_pumps(30, **{machine: mode}) == {machine}
    world.run_pumps(30)
    return max(
        each.number for each in world.alarms() if each.machine.endswith(f"/{machine}") and each.kind == "anomaly"
    )


def losses(world, later_s=0.0):
    items = read_attention(world.coordinator.core, world.kernel.now + later_s).items
    return [each.text for each in items if each.kind == "disk"]


@pytest.mark.parametrize("way", WAYS)
def test_a_new_board_goes_on_with_all_that_was_learned_and_what_is_gone_is_named(world, way):
    ask = world.learned().coordinator.ask
    restart(world, recordings=("summer",))
    fault = alarm_of(world, "a", CLOG)
    assert world.judge(fault, "fault", fault="clog").effect == "test"
    taught = alarm_of(world, "b", FAST)
    assert world.judge(taught, "normal").effect == "learned"
    waiting = alarm_of(world, "b", SLOW)
    ask(TuneMachine("b", 2.0))
    ask(SilenceAlarms(7200.0, "a"))
    die(world)
    assert ask(CloseAlarms((waiting,), "normal")).alarms[0].effect == "pending"

    name, said = new_board(world, way)
    world.coordinator.kill()
    world.coordinator.boot()
    world.wait(30)

    (text,) = losses(world)
    gone = f"fault {fault} (clog on {world.site}/a)", "the recording summer", f"evidence of alarms {waiting}, {taught}"
    assert all(each in text and (said is None or each in "".join(said)) for each in gone)
    assert all("old disk of node-1" in world.alarm(each).evidence_problem for each in (fault, taught, waiting))
    assert [world.alarm(each).effect for each in (fault, taught, waiting)] == ["none", "learned", "none"]
    a, b = (machines(world)[each] for each in "ab")
    assert (a.node, a.state, b.threshold, b.settings_pending) == (name, "normal", 2.0, False) and a.silenced_until
    assert world.run_pumps(30, a=CLOG, b=FAST) == {"a"}
    world.run_pumps(30)
    world.judge(world.alarms()[-1].number, "expected")  # or the pump's next alarm would join this one

    slow = alarm_of(world, "b", SLOW)
    assert world.judge(slow, "normal").effect == "learned"
    assert not world.alarm(slow).evidence_problem
    fast = alarm_of(world, "a", FAST)
    assert world.judge(fast, "normal").effect == "untested"
    assert world.judge(fast, "normal", force=True).effect == "learned"
    assert not world.run_pumps(30, a=FAST, b=FAST)
    assert world.run_pumps(30, a=CLOG, b=SLOW) == {"a"}
    assert "has taught stays" in ask(ReopenAlarms((taught,))).alarms[0].effect_text

    world.nodes[name].power_loss(silent=False)
    world.wait(10)
    assert not [each for each in world.alarms("open") if each.kind == "unwatched"], "the old node is missed again"
    assert not losses(world, SHOWN_S)


@pytest.mark.parametrize(
    ("way", "dies_at_s"),
    tiered_cases([("same name", 1100), ("removed", 400), ("same name", 400), ("removed", 1100)], 2, 2),
)
def test_a_learning_period_goes_on_and_keeps_the_states_that_only_the_old_board_has_seen(world, way, dies_at_s):
    world.watch(1500.0)
    world.run_until(lambda: world.watch_status.state == "learning")
    periods = world.coordinator.core.alarms.watches.periods["m"]
    period = periods[f"{world.site}/a"].period
    for _ in range(4):
        world.run_pumps(50, a=FAST)
        world.run_pumps(50)
    world.run_pumps(dies_at_s - 400)
    assert not world.run_pumps(30, a=FAST)
    die(world)

    new_board(world, way)
    for _ in range(2):
        world.run_pumps(50, a=SLOW)
        world.run_pumps(50)
    world.run_until(lambda: world.watch_status.state == "watching", 1500.0)

    assert periods[f"{world.site}/a"].period == period and not world.watch_status.problems
    assert not world.run_pumps(300, a=FAST)
    world.run_pumps(300)
    assert not world.run_pumps(30, a=SLOW)
    assert world.run_pumps(30, a=CLOG) == {"a"}


def test_an_alarm_that_goes_on_has_evidence_on_the_new_disk(world):
    world.learned().run_pumps(30, a=FAST)
    number = world.alarms()[-1].number
    die(world)
    new_board(world, "same name")
    assert world.alarm(number).evidence_problem

    assert world.run_pumps(30, a=FAST) == {"a"}

    assert not world.alarm(number).evidence_problem
    assert world.judge(number, "normal").effect == "learned"


def test_nothing_is_lost_by_an_upgrade_a_restart_or_a_removed_node_that_returns(world):
    disk_id = world.nodes["node-1"].profile.disk_id
    restart(world, disk_id=UNSET)
    number = alarm_of(world.learned(), "a", FAST)
    for _ in range(2):
        restart(world, disk_id=disk_id)
        assert not losses(world)

    die(world)
    world.coordinator.ask(RemoveNode("node-1"))
    assert world.judge(number, "normal").effect == "none" and losses(world)
    restart(world)

    world.run_until(lambda: world.alarm(number).effect == "learned")
    assert not losses(world) and not world.alarm(number).evidence_problem
