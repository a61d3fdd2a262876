"""`fogctl alarms forget` reaches the nodes, and holds until the machine sends again."""

from __future__ import annotations

import pytest

from fog_common.wire.api.requests import ForgetMachine
from fog_common.wire.serving.alarms import MachineId
from fog_coordinator.alarms.machine_table import MachineTable, Watch
from fog_coordinator.state.effects import EffectQueue
from support.takeover_fleet import TakeoverWorld
from support.watched_fleet import WatchedWorld

QUIET = 0.1


@pytest.fixture
def world(monkeypatch, tmp_path):
    return WatchedWorld(monkeypatch, tmp_path)


def forget(world, name):
    return [each.removeprefix(f"{world.site}/") for each in world.coordinator.ask(ForgetMachine(name)).forgotten]


def test_a_pattern_forgets_the_missed_machines_that_fit_until_they_send_again(world):
    pumps = world.node_of("a").pumps
    pumps.scores |= {"stray-1": None, "stray-2": None, "stray-3": QUIET, "stray[1]": None, "b": None}
    world.wait(30)
    for pattern, error in {"*-3": "stray-3 is still watched", f"{world.site}*": "no machine fits"}.items():
        assert error in world.coordinator.reply(ForgetMachine.command, {"machine": pattern}).error
    assert forget(world, "stray[1]") == ["stray[1]"]
    assert forget(world, "stray-*") == ["stray-1", "stray-2"]
    world.inject_fault("kill_coordinator")
    world.wait(60)
    assert {*pumps.forgotten_at} == {"stray-1", "stray-2", "stray[1]"}
    assert world.states() == {"a": "normal", "b": "unwatched", "c": "normal", "stray-3": "normal"}
    assert [alarm.machine for alarm in world.alarms("open")] == [f"{world.site}/b"]

    world.run_pump("stray-1", QUIET, 20)
    assert world.states()["stray-1"] == "normal" and "stray-1" not in pumps.forgotten_at
    world.run_pump("stray-1", None, 30)
    assert f"{world.site}/stray-1" in [alarm.machine for alarm in world.alarms("open")]


def test_a_node_that_is_away_hears_it_later_and_the_next_job_keeps_it(world):
    pumps = world.node_of("c").pumps
    world.run_pump("c", None, 30)
    world.inject_fault("power_loss", "node-2", 100)
    world.wait(60)
    assert forget(world, "c") == ["c"]
    world.wait(120)
    assert {*pumps.forgotten_at} == {"c", ""}  # the source has no other machine
    assert {*world.states()} == {"a", "b"} and not world.attention()

    world.request("job.stop", job="s")
    world.wait(20)
    world.request("job.rm", job="s")
    world.serve("m", method={"name": "serve", "sources": ["pump"]}, nodes={"select": {}})
    world.wait(200)
    assert world.states() == {"a": "normal", "b": "normal"} and not world.attention()
    world.run_pump("c", QUIET, 30)
    assert world.states()["c"] == "normal" and not pumps.forgotten_at


def test_a_machine_that_came_and_went_while_its_node_was_cut_off_is_missed(world):
    pumps = world.node_of("b").pumps
    world.run_pump("b", None, 30)
    forget(world, "b")
    world.wait(40)
    pumps.set_forgotten = lambda forgotten_at: None
    pumps.forgotten_at = {}  # as a feed does that has had readings since the order
    world.wait(40)
    assert world.states()["b"] == "unwatched" and len(world.alarms("open")) == 1


def test_the_remedy_is_named_for_a_node_that_withholds_its_machines(monkeypatch, tmp_path):
    world = WatchedWorld(monkeypatch, tmp_path, withholding=True)
    assert "If it is on node-3, stop its job" in world.coordinator.reply(ForgetMachine.command, {"machine": "z"}).error


def test_the_nodes_that_stand_by_are_told_too(monkeypatch, tmp_path):
    world = TakeoverWorld(monkeypatch, tmp_path)
    world.plant["a"] = None
    world.wait(60)
    forget(world, "a")
    world.wait(30)
    assert [{*node.pumps.forgotten_at} for node in world.watching.values()] == [{"a"}] * 3
    world.inject_fault("power_loss", world.holders()["b"], 100)
    world.wait(300)
    assert {*world.states()} == {*"bcdef"} and not world.attention()
    world.plant["a"] = QUIET
    world.wait(60)
    assert world.states()["a"] == "normal" and not any(node.pumps.forgotten_at for node in world.watching.values())


@pytest.mark.parametrize("absence", ["none", "drain", "pause", "power_loss", "stop"])
def test_a_node_is_told_of_the_end_of_its_job_and_of_nothing_less(world, absence):
    if absence == "drain":
        world.request("node.drain", node="node-2")
    elif absence == "pause":
        world.request("job.pause", job="s")
    elif absence != "none":
        world.inject_fault(absence, "node-2", 100)
    world.wait(60)
    assert not world.nodes["node-2"].disk.job_ends
    world.request("job.stop", job="s")
    world.wait(100)
    assert [end.job for end in world.nodes["node-2"].disk.job_ends] == ["s"]


def test_a_machine_that_an_earlier_release_has_marked_stays_forgotten():
    marked = Watch("s", "m", "pi-1", "hall", MachineId("pump", "a"), "mqtt", is_forgotten=True)
    table = MachineTable([marked], EffectQueue())
    (watch,) = table.all_watches()
    assert table.is_forgotten(watch) and not watch.is_forgotten
