"""Watches and verdicts from the request to the served model, with real recordings and refits in a simulated fleet."""

from __future__ import annotations

import random

import msgspec
import pytest
from msgspec.structs import replace

from fog_common.wire.api.requests import CloseAlarms, ListMachines, ReadRollout, RelearnMachine, ReopenAlarms, StopWatch
from fog_common.wire.serving.verdicts import GivenVerdict
from fog_sim.faults import Fault, Schedule
from support.few import tiered_cases
from support.learning_fleet import CLOG, FAST, SLOW, LearningWorld


@pytest.fixture
def world(monkeypatch, tmp_path):
    return LearningWorld(monkeypatch, tmp_path)


def newest(world, machine):
    return max(
        each.number for each in world.alarms() if each.machine.endswith(f"/{machine}") and each.kind == "anomaly"
    )


def versions(world):
    return [each.number for each in world.coordinator.core.models.versions("m")]


def test_a_watch_records_trains_serves_and_learns_by_itself(world):
    assert world.watch().state == "recording"
    assert world.run_until(lambda: world.watch_status.state == "learning") < 90
    status = world.watch_status
    assert status.line == "watches 3 machines; learning, minute 1 of 5" and not status.problems
    assert status.notes[0] == "It watches current, flow, pressure, valve." and "seq" in status.notes[1]
    assert world.states() == dict.fromkeys("abc", "learning")

    assert world.run_pumps(12, a=FAST) == {"a"}
    assert world.alarms("open")[0].provisional and "come back from it" in world.alarms()[0].effect_text
    world.run_pumps(60, a=FAST)
    world.run_pumps(1)
    world.add_node("node-3", "d")
    world.run_until(lambda: world.states().get("d") == "learning")
    world.run_until(lambda: world.watch_status.state == "watching")
    assert all(each.provisional for each in world.alarms()) and not world.told
    assert all("most unusual" in each.effect_text for each in world.alarms("open"))
    assert newest(world, "a") in [each.number for each in world.alarms("open")]
    assert not world.run_pumps(30, a=FAST)
    assert world.run_pumps(20, a=CLOG, b=FAST, d=CLOG) == {"a", "b", "d"} and len(world.told) == 3

    refit_count = len(world.refits)
    world.run_pumps(600)
    assert len(world.refits) == refit_count and len(versions(world)) <= 5
    assert not any(node.profile.recordings for node in world.nodes.values())
    assert len(world.coordinator.core.job_table) == 3  # the first training, the serving job and the last refit


def test_a_clog_in_the_learning_period_and_a_clogged_newcomer_each_send_one_message_at_its_end(world):
    world.watch(150.0)
    world.run_until(lambda: world.watch_status.state == "learning")
    world.run_pumps(20)
    world.add_node("node-3", "d")
    assert world.run_pumps(110, a=CLOG, d=CLOG) == {"a", "d"} and not world.told
    clog, newcomer = (world.alarm(newest(world, name)) for name in "ad")
    assert clog.open and clog.provisional and "it is not learned" in clog.effect_text
    world.run_until(lambda: world.watch_status.state == "watching")
    assert world.run_pumps(20, a=CLOG, d=CLOG) == {"a", "d"}
    for each in (clog, newcomer):
        assert [title for title in world.told if each.machine in title] == [f"Alarm {each.number}: {each.machine}"]
    assert world.alarm(clog.number).started_at == clog.started_at and not world.alarm(clog.number).provisional

    assert world.judge(newcomer.number, "normal").effect == "learned"
    assert world.judge(clog.number, "fault").effect == "test"
    world.coordinator.ask(RelearnMachine("a", 120.0))
    assert world.run_pumps(150, a=CLOG, d=CLOG) == {"a"}
    assert f"`fogctl alarms reopen {clog.number}`" in world.watch_status.problems[0]
    assert [
        "it is not learned" in each.effect_text for each in world.alarms("open") if each.machine == clog.machine
    ] == [True]
    world.coordinator.ask(ReopenAlarms((clog.number,)))
    assert not world.run_pumps(60, a=CLOG, d=CLOG) and not world.watch_status.problems
    assert not [each for each in world.alarms("open") if each.machine == clog.machine]


def test_verdicts_share_a_refit_change_only_their_machines_and_can_be_taken_back(world):
    world.learned()
    world.coordinator.core.set_metered(world.kernel.now, world.coordinator.core.node_table.get("node-2"), True)
    assert world.run_pumps(40, a=FAST, b=SLOW, c=CLOG) == {"a", "b", "c"}
    numbers, before = [newest(world, name) for name in "abc"], world.watch_status.version
    world.refits.clear()
    for number in numbers[:2]:
        assert world.coordinator.ask(CloseAlarms((number,), "normal")).alarms[0].effect == "pending"
        world.wait(1)
    assert world.run_pumps(40, a=FAST, b=SLOW, c=CLOG) == {"c"} and world.refits == [["node-1"]]
    assert f"m:{before + 1} has learned" in world.alarm(numbers[0]).effect_text
    clog = world.alarm(numbers[2])
    assert (clog.count, clog.ended_at, len(world.alarms())) == (1, None, max(numbers))
    assert world.coordinator.ask(ReadRollout()).answering == {before: 1, before + 1: 1}
    assert {item.kind for item in world.attention()} == {"alarm"}
    assert world.run_pumps(30, a=CLOG, b=FAST, c=FAST) == {"a", "b", "c"}

    assert world.judge(newest(world, "c"), "expected").effect == "none" and len(world.refits) == 1
    world.coordinator.ask(ReopenAlarms((numbers[0],)))
    assert world.run_pumps(60, a=FAST, b=SLOW) == {"a"} and "taken back" in world.alarm(numbers[0]).effect_text
    world.run_pumps(30, c=SLOW)
    assert world.judge(newest(world, "c"), "normal").effect == "learned" and not world.run_pumps(30, c=SLOW)


def test_verdicts_that_conflict_name_each_other_and_a_missing_test_waits_for_a_person(world):
    world.learned().run_pumps(30, a=CLOG)
    world.run_pumps(30)
    fault = newest(world, "a")
    assert world.judge(fault, "fault", fault="clog").effect == "test"
    world.run_pumps(30, a=CLOG, b=FAST)
    wrong, right = newest(world, "a"), newest(world, "b")
    world.coordinator.ask(CloseAlarms((wrong, right), "normal"))
    assert world.run_pumps(40, a=CLOG, b=FAST) == {"a"}
    assert (world.alarm(wrong).conflicts, world.alarm(fault).conflicts) == ((fault,), (wrong,))
    assert [(each.number, each.effect) for each in world.alarms("open")] == [(wrong, "conflict")]
    assert "fogctl alarms reopen" in world.attention()[0].next_step
    world.judge(wrong, "expected")
    assert not world.alarm(fault).conflicts

    world.run_pumps(30)
    world.watching["node-1"].service._keeper.erase(world.alarm(fault).episodes)
    world.run_pumps(30, a=FAST)
    fast = newest(world, "a")
    assert world.judge(fast, "normal").effect == "untested"
    assert world.judge(fast, "normal", force=True).effect == "learned"
    assert "no test any more" in world.alarm(fault).effect_text


def test_what_recurs_while_the_model_is_refitted_needs_no_second_verdict(world):
    world.learned().run_pumps(30, a=FAST)
    world.run_pumps(16)
    world.watching["node-1"].modes["a"] = FAST
    world.coordinator.ask(CloseAlarms((number := newest(world, "a"),), "normal"))
    assert not world.run_pumps(60, a=FAST)
    assert (newest(world, "a"), world.alarm(number).count) == (number, 2)
    assert world.run_pumps(20, a=CLOG) and newest(world, "a") > number


def test_another_fault_that_begins_during_the_refit_gets_an_alarm_of_its_own(world):
    world.learned().run_pumps(30, a=FAST)
    world.run_pumps(16)
    world.coordinator.ask(CloseAlarms((number := newest(world, "a"),), "normal"))
    assert world.run_pumps(60, a={"speed": 1.45}) == {"a"}
    assert world.alarm(number).effect == "learned"
    assert newest(world, "a") > number and world.alarm(newest(world, "a")).open


def test_a_verdict_waits_for_its_node_and_holds_up_no_other(world):
    world.learned().run_pumps(30, a=FAST, c=FAST)
    world.inject_fault("kill_agent", "node-2", 120.0)
    world.coordinator.ask(CloseAlarms((away := newest(world, "c"),), "normal"))
    assert world.judge(newest(world, "a"), "normal").effect == "learned"
    assert world.alarm(away).effect_text == "it takes effect when node-2 is back"
    world.run_until(lambda: world.alarm(away).effect == "learned")
    assert not world.run_pumps(30, a=FAST, c=FAST)


KILLS = (("kill_coordinator", ""), ("kill_agent", "node-1"), ("kill_worker", "node-1"), ("power_loss", "cloud-1"))


@pytest.mark.parametrize(("kind", "node"), tiered_cases(KILLS, 2, 2))
def test_a_kill_at_any_step_loses_no_verdict(world, kind, node):
    world.learned()
    for delay_s in range(0, 12, 3):
        state = {"speed": 1.3 + delay_s / 5}
        assert world.run_pumps(30, a=state) == {"a"}
        world.coordinator.ask(CloseAlarms((number := newest(world, "a"),), "normal"))
        world.inject(Schedule([Fault(delay_s + 0.1, kind, node, 3.0)]))
        world.kernel.run(world.kernel.now + delay_s + 1)
        world.run_until(lambda number=number: world.alarm(number).effect != "pending")
        assert world.alarm(number).effect == "learned" and not world.run_pumps(30, a=state)


@pytest.mark.parametrize("seed", range(1))
def test_a_watch_reaches_its_end_through_kills(world, seed):
    rng = random.Random(seed)
    world.watch(200.0)
    world.inject(Schedule([Fault(at + rng.uniform(0, 8), *rng.choice(KILLS), 3.0) for at in range(0, 300, 14)]))
    world.kernel.run(world.kernel.now + 330)
    world.run_until(lambda: world.watch_status.state == "watching")
    assert not world.run_pumps(30) and world.run_pumps(20, c=CLOG) == {"c"} and not world.watch_status.problems


def test_a_rollback_stays_and_a_version_that_was_trained_anew_is_taught_again(world):
    world.learned().run_pumps(30, a=FAST)
    world.judge(number := newest(world, "a"), "normal")
    world.request("rollout.steer", job="s", action="rollback")
    assert world.run_pumps(90, a=FAST) == {"a"} and "rolled back" in world.alarm(number).effect_text
    assert world.judge(number, "normal").effect == "learned"
    models = world.coordinator.core.models
    fresh = models.add(replace(models.get("m", versions(world)[-3]), parent=msgspec.UNSET, set_aside=msgspec.UNSET))
    world.request("rollout.start", job="s", model=fresh.ref, policy={"canary": 0})
    assert not world.run_pumps(90, a=FAST) and world.watch_status.version == fresh.number + 1


def test_a_machine_learns_for_a_week_by_default(world):
    world.watch(None)
    world.run_until(lambda: world.watch_status.state == "learning")
    assert world.watch_status.line.endswith("learning, day 1 of 7")


def test_a_watch_stops_goes_on_and_learns_a_machine_anew(world):
    world.watch(method={"hold_s": 4.0}, notify_provisional=True)
    world.run_until(lambda: world.watch_status.state == "learning")
    world.run_pumps(16, a=FAST)
    assert world.told[0].startswith("Provisional alarm 1")
    assert world.coordinator.ask(StopWatch("pump")).state == "stopped"
    world.run_pumps(600)
    assert not world.states()
    world.watch(None)
    world.run_until(lambda: world.watch_status.state == "learning")
    assert {each.hold_s for each in world.coordinator.ask(ListMachines()).machines} == {4.0}
    assert world.run_until(lambda: world.watch_status.state == "watching") > 200

    assert world.run_pumps(20, b=SLOW) == {"b"}
    (machine,) = world.coordinator.ask(RelearnMachine("b", 120.0)).machines
    assert machine.learning == "learning, minute 1 of 2"
    world.run_until(lambda: world.watch_status.state == "watching")
    assert not world.run_pumps(30, b=SLOW) and world.run_pumps(20) == {"b"}

    world.request("job.stop", job=world.coordinator.ask(ReadRollout()).job)
    world.run_until(lambda: world.watch_status.state == "stopped")
    assert not world.watch_status.problems


def test_what_keeps_a_watch_from_its_first_model_is_named_and_can_be_mended(world):
    for node in world.watching.values():
        node.allow_recording()
    world.watch(data={"features": ["flwo"]})
    world.run_until(lambda: world.watch_status.problems)
    assert "node-1, node-2" in world.watch_status.problems[0] and "record" in world.attention()[0].text
    world.watching["node-1"].allow_recording("pump")
    world.run_until(lambda: "has sent no flwo, only" in world.watch_status.problems[0])
    world.watch(data={"features": ["flow"], "conditions": ["valve"]})
    world.run_until(lambda: world.watch_status.state == "learning")
    assert world.watch_status.notes == ("It watches flow, and allows for valve.",)
    world.run_until(lambda: world.watch_status.problems)
    assert world.watch_status.problems[0].startswith("node-2: it goes on learning nothing")
    assert not world.nodes["node-1"].profile.recordings[1:]


def test_a_verdict_that_cannot_count_says_why(world):
    world.learned().run_pumps(30, a=FAST, c=FAST)
    erased = newest(world, "a")
    world.watching["node-1"].service._keeper.erase(world.alarm(erased).episodes)
    assert "it has no evidence of this alarm" in world.judge(erased, "normal").effect_text
    alarm = world.alarm(newest(world, "c"))
    keys = {"alarm": alarm.number, "model": "m", "episodes": alarm.episodes, "since": 0.0, "at": alarm.started_at}
    other = GivenVerdict(**keys, verdict="fault", user="mallory")
    reply = world.coordinator.reply(
        "alarms.close", {"alarms": [alarm.number], "verdict": "normal", "signed": [msgspec.to_builtins(other)]}
    )
    assert reply.exit_code and world.alarm(alarm.number).open
