"""A watch goes on after the restore of a backup that lacks the served version."""

from __future__ import annotations

from copy import deepcopy

import pytest

from fog_common.wire.api.requests import CloseAlarms, ListMachines, ReopenAlarms
from support.few import tiered_cases
from support.learning_fleet import CLOG, FAST, SLOW, LearningWorld
from support.takeover_fleet import SharedLearningWorld


@pytest.fixture
def world(monkeypatch, tmp_path):
    return LearningWorld(monkeypatch, tmp_path)


def back_up(world):
    return deepcopy(world.coordinator.rows), dict(world.coordinator.files.contents)


def restore(world, backup):
    coordinator = world.coordinator
    coordinator.kill()
    coordinator.rows = backup[0]
    coordinator.files.contents.clear()
    coordinator.files.contents.update(backup[1])
    coordinator.boot()
    world.told.clear()


def newest(world, machine):
    return max(each.number for each in world.alarms() if each.machine.endswith(f"/{machine}"))


def told_of(world):
    return {title.rpartition("/")[2] for title in world.told}


def teach(world, machine, mode, verdict="normal"):
    assert world.run_pumps(30, **{machine: mode}) == {machine}
    effect = world.judge(newest(world, machine), verdict).effect
    world.run_pumps(20)
    return effect


def has_caught_up(world):
    status = world.watch_status
    return status.state == "watching" and world.coordinator.core.models.get("m", status.version)


@pytest.mark.parametrize("backup_at", tiered_cases(["watching", "recording", "learning", "no watch"], 2, 2))
def test_what_was_learned_and_answered_stays_and_verdicts_go_on_teaching(world, backup_at):
    world.wait(10)
    backup = back_up(world)
    world.watch(120.0)
    for state in ("recording", "learning", "watching"):
        world.run_until(lambda state=state: world.watch_status.state == state)
        backup = back_up(world) if state == backup_at else backup
    assert [teach(world, "a", FAST), teach(world, "c", CLOG, "fault")] == ["learned", "test"]
    lost = world.watch_status.version
    restore(world, backup)

    assert world.run_pumps(40, a=FAST, b=CLOG) == {"b"} and told_of(world) == {"b"}
    if backup_at == "no watch":
        assert any("`fogctl watch pump --name m`" in item.text for item in world.attention())
        world.watch(120.0)
    assert world.run_until(lambda: has_caught_up(world)) < 100
    assert world.watch_status.version > lost and not world.watch_status.problems
    assert world.run_pumps(40, a=FAST, b=CLOG) == {"b"} and told_of(world) == {"b"}
    assert not world.run_pumps(20)
    assert [teach(world, "b", SLOW), teach(world, "c", CLOG)] == ["learned", "conflict"]
    refit_count = len(world.refits)
    assert not world.run_pumps(60, a=FAST, b=SLOW) and len(world.refits) == refit_count


def test_a_period_that_began_after_the_backup_keeps_its_rows_and_its_verdicts(world):
    world.watch(300.0)
    backup = back_up(world)
    world.run_until(lambda: world.watch_status.state == "learning")
    world.run_pumps(100)
    assert teach(world, "a", FAST) == "learned"
    restore(world, backup)
    world.run_until(lambda: world.watch_status.state == "learning")
    world.run_until(lambda: has_caught_up(world))
    machines = world.coordinator.core.job_table["s"].job.serving.active.export.signature.baselines.machines
    assert all(200 < each.learned_count < 350 for each in machines) and machines[0].taught_at
    assert world.run_pumps(30, a=FAST, c=CLOG) == {"c"}


def test_a_fault_that_has_lasted_since_the_period_is_not_learned_after_a_restore(world):
    world.watch(200.0)
    backup = back_up(world)
    world.run_until(lambda: world.watch_status.state == "learning")
    world.run_pumps(80)
    assert world.run_pumps(180, b=CLOG) == {"b"} and world.watch_status.state == "watching"
    restore(world, backup)
    world.run_until(lambda: has_caught_up(world))
    assert world.run_pumps(30, b=CLOG) == {"b"} and told_of(world) == {"b"}
    assert not world.run_pumps(30)


def test_a_node_that_is_away_during_the_restore_brings_its_verdicts_later(world):
    backup = back_up(world.learned())
    assert [teach(world, "a", FAST), teach(world, "c", SLOW)] == ["learned"] * 2
    world.inject_fault("cut", "node-2", 150)
    restore(world, backup)
    world.wait(100)
    assert has_caught_up(world)
    world.inject_fault("kill_coordinator", seconds=3)
    assert not world.run_pumps(200, a=FAST, c=SLOW) and not world.watch_status.problems


def test_the_verdicts_of_both_nodes_that_have_had_a_machine_stay(monkeypatch, tmp_path):
    world = SharedLearningWorld(monkeypatch, tmp_path).learned()
    backup = back_up(world)
    assert teach(world, "a", FAST) == "learned"
    world.inject_fault("drain", world.coordinator.ask(ListMachines("a")).machines[0].node, 30)
    world.run_pumps(60)
    assert teach(world, "a", SLOW) == "learned"
    restore(world, backup)
    world.run_pumps(90)
    assert has_caught_up(world)
    assert [world.run_pumps(30, a=mode) for mode in (FAST, SLOW, CLOG)] == [set(), set(), {"a"}]


def test_a_version_number_that_was_given_twice_is_not_taken_for_the_served_one(world):
    backup = back_up(world.learned())
    assert teach(world, "a", FAST) == "learned"
    restore(world, backup)
    models = world.coordinator.core.models
    twin = models.add(models.versions("m")[-1])
    assert twin.number == world.watching["node-1"].pumps.version
    assert not world.run_pumps(60, a=FAST) and world.watch_status.version > twin.number
    assert teach(world, "c", SLOW) == "learned" and not world.run_pumps(30, a=FAST, c=SLOW)


def test_an_alarm_in_the_backup_gets_back_the_verdict_that_it_got_later(world):
    assert world.learned().run_pumps(30, a=FAST, c=CLOG) == {"a", "c"}
    world.run_pumps(20)
    backup, numbers = back_up(world), [newest(world, name) for name in "ac"]
    for number, verdict in zip(numbers, ("normal", "fault"), strict=True):
        world.judge(number, verdict)
    restore(world, backup)
    world.run_pumps(40)
    alarms = [(each.verdict, each.effect, each.open) for each in map(world.alarm, numbers)]
    assert alarms == [("normal", "learned", False), ("fault", "test", False)]
    world.coordinator.ask(ReopenAlarms((numbers[0],)))
    assert world.run_pumps(60, a=FAST) == {"a"}


def test_an_alarm_that_stands_during_the_restore_can_be_answered(world):
    backup = back_up(world.learned())
    assert teach(world, "a", FAST) == "learned" and world.run_pumps(300, c=SLOW) == {"c"}
    restore(world, backup)
    world.run_until(lambda: world.alarms("open"), 30)
    world.coordinator.ask(CloseAlarms((newest(world, "c"),), "normal"))
    assert not world.run_pumps(60, a=FAST, c=SLOW)
