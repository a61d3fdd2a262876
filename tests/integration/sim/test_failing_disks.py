"""A node with a read-only disk or a damaged store in a simulated fleet."""

from __future__ import annotations

import pytest

from fog_agent.shared.lesson_store import LessonStore
from fog_common.wire.api.requests import CloseAlarms
from support.learning_fleet import CLOG, FAST, LearningWorld
from support.rollouts import RolloutWorld, on_all_nodes


def test_a_read_only_node_keeps_its_version_across_a_crash_holds_no_rollout_up_and_catches_up_later():
    world = RolloutWorld("node-1")
    agent = world.nodes["node-3"].core
    agent.on_read_only_disk("it is read-only", world.kernel.now)
    world.wait(10.0)
    assert world.roll_out().wait_until_settled().phase == "done"
    world.inject_fault("kill_worker", "node-3", 0.0)
    world.wait(900.0)
    assert world.answering_versions() == {**on_all_nodes(2), "node-3": 1}
    agent.on_read_only_disk(None, world.kernel.now)
    world.wait_until(lambda: world.answering_versions() == on_all_nodes(2))


@pytest.fixture
def world(monkeypatch, tmp_path):
    return LearningWorld(monkeypatch, tmp_path)


def newest(world, machine):
    return max(each.number for each in world.alarms() if each.machine.endswith(machine) and each.kind == "anomaly")


def give_verdict_and_wait_until_stored(world, number):
    world.coordinator.ask(CloseAlarms((number,), "normal"))
    while "has it, and" not in world.alarm(number).effect_text:
        assert world.alarm(number).effect == "pending"
        world.wait(0.1)


def damage_lessons(world):
    file = LessonStore(world.watching["node-1"].folder).file
    file.write_bytes(file.read_bytes()[:4096].ljust(file.stat().st_size, b"\0"))


def test_a_read_only_node_holds_up_no_refit_of_another(world):
    world.learned().run_pumps(30, a=FAST, c=FAST)
    give_verdict_and_wait_until_stored(world, waiting := newest(world, "/c"))
    world.nodes["node-2"].core.on_read_only_disk("it is read-only", world.kernel.now)
    assert world.judge(newest(world, "/a"), "normal").effect == "learned"
    assert world.alarm(waiting).effect == "pending" and world.run_pumps(30, a=FAST, c=CLOG) == {"c"}
    world.nodes["node-2"].core.on_read_only_disk(None, world.kernel.now)
    world.run_until(lambda: world.alarm(waiting).effect == "learned")


def test_a_verdict_that_meets_a_damaged_store_is_learned_from_what_is_in_memory(world):
    world.learned().run_pumps(30, a=FAST)
    damage_lessons(world)
    assert world.judge(newest(world, "/a"), "normal").effect == "learned" and not world.run_pumps(30, a=FAST)


def test_a_verdict_that_its_refit_finds_lost_says_so_and_the_next_one_is_learned(world):
    world.learned().run_pumps(30, a=FAST)
    give_verdict_and_wait_until_stored(world, number := newest(world, "/a"))
    damage_lessons(world)
    world.run_until(lambda: world.alarm(number).effect != "pending")
    assert world.alarm(number).effect == "none" and "no evidence" in world.alarm(number).effect_text
    assert world.run_pumps(30, a=FAST) == {"a"} and world.judge(newest(world, "/a"), "normal").effect == "learned"
