"""The records of slow changes and of sudden ones that stand, from episodes that the tests make up."""

from __future__ import annotations

from itertools import count

import pytest

from fog_common.wire.serving.alarms import AlarmReport, Episode, MachineId
from fog_coordinator.alarms.records import JOINABLE_RECORDS, MAX_PARTS, AlarmRecords, Witness
from fog_coordinator.api.prometheus import add_alarm_samples
from fog_coordinator.security.operators import Operators
from fog_coordinator.state.effects import EffectQueue
from fog_sim.coordinator import USER
from support.watched_fleet import WatchedWorld

TREND = "flow has fallen, and the distance has doubled in 6 days"
REVISIONS = count(1)


def episode(key, change=0, kind="anomaly", at=0.0, **fields):
    fields = {"peak": 2.0, "peak_at": at, "causes": ("flow",), "reason": TREND * (kind == "slow"), **fields}
    fields |= {"model": "m", "version": 1, "machine": MachineId("pump", "a"), "started_at": at, "recurred_at": at}
    return Episode(key=key, revision=next(REVISIONS), kind=kind, change=change, **fields)


@pytest.fixture
def records():
    return AlarmRecords([], EffectQueue())


def add(records, time, reported, node="pi-1", has_machine=True):
    records.add_episode(node, "hall", reported, time, witness=Witness(has_machine, time))
    return [(record.number, record.count) for record in records.ongoing()]


@pytest.mark.parametrize("kind", ["anomaly", "slow"])
def test_only_the_same_change_joins_what_stands_whatever_its_node_and_time(records, kind):
    add(records, 1, episode("k", 7 * (kind == "slow"), kind))
    add(records, 2, episode("k", 7, kind))
    record = records.by_number[1]
    record.due_message, record.verdict, record.closed_at = "", "fault", 3
    assert add(records, 9, episode("next", at=9), "pi-2") == [(1, 1), (2, 1)]
    for time in range(10_000, 10_000 * (MAX_PARTS + 2), 10_000):
        records.end(record, time - 5000)
        assert (1, 1) in add(records, time, episode(f"k{time}", 7, kind, time, peak=time), f"pi-{time % 3}")
        assert record.due_message != "alarm" and record.node == f"pi-{time % 3}"
    assert len(records.by_number) == 2 and len(record.parts) == MAX_PARTS


def test_only_the_node_that_has_the_machine_ends_a_change_under_its_latest_key(records):
    add(records, 1, episode("old", 7))
    add(records, 2, episode("lost", 7), "pi-2")
    add(records, 3, episode("new", 7), "pi-2")
    assert add(records, 4, episode("old", 7, ended_at=4), has_machine=False) == [(1, 1)]
    assert add(records, 5, episode("new", 7, ended_at=5), "pi-2") == []
    assert add(records, 6, episode("late", 7), "pi-3", has_machine=False) == []


def test_a_node_that_resumes_an_episode_which_has_come_to_stand_elsewhere_reports_a_new_fault(records):
    add(records, 1, episode("k"))
    add(records, 2, episode("l", at=2), "pi-2")
    assert add(records, 3, episode("l", 7, at=2), "pi-2") == [(1, 1)]
    assert add(records, 9, episode("k")) == [(1, 1), (2, 1)]


def test_what_stands_is_among_the_latest_however_many_alarms_follow(records):
    add(records, 1, episode("k", 7))
    for time in range(1000, 1000 * (JOINABLE_RECORDS + 2), 1000):
        add(records, time, episode(f"k{time}", at=time, ended_at=time))
    assert [*records.latest("hall/a", "m")][-1].number == 1


@pytest.fixture
def world(monkeypatch, tmp_path):
    world = WatchedWorld(monkeypatch, tmp_path)
    monkeypatch.setattr("fog_coordinator.alarms.controller.ORPHAN_GRACE_S", 1e6)  # the node knows nothing of them
    return world


def report(world, *episodes):
    world.node_of("a").send(AlarmReport("node-1", 1, episodes=episodes))
    world.wait(3)


def alerts(world):
    add_alarm_samples(samples := {}, world.coordinator.core, world.kernel.now)
    return [sum(dict(samples[f"fog_machine_{name}"]).values()) for name in ("in_alarm", "slow_change")]


def test_a_slow_change_is_open_while_it_lasts_with_one_message_and_hides_no_fault(world):
    report(world, episode("k", 7, "slow"))
    report(world, episode("k", 7, "slow", peak=9.0, peak_at=1000))
    (alarm,) = world.alarms("open")
    assert (alarm.text, alarm.trend) == (f"a slow change to 9.0 × the threshold; {TREND}", TREND)
    assert (world.states()["a"], world.attention()[0].severity, alerts(world)) == ("alarm", "warning", [0, 1])
    report(world, episode("k", 7, "slow", ended_at=world.kernel.now), episode("l", 8, "slow", world.kernel.now))
    world.wait(310)
    assert [alarm.number for alarm in world.alarms("open")] == [2]
    world.run_pump("a", 5.0, 6)
    assert world.told == [f"Alarm {name}: {world.site}/a" for name in ("1 (slow)", "2 (slow)", "3")]
    assert alerts(world) == [1, 1]
    assert world.request("alarms.close", alarms=[2], verdict="normal")["alarms"][0]["effect"] == "pending"


def test_a_release_reaches_the_node_until_the_episode_has_ended(world):
    report(world, episode("k"))
    assert "would come back at once" in world.expect_refusal("alarms.release", alarms=[1])
    report(world, episode("k", 7))
    core = world.coordinator.core
    core.operators, core.job_table["s"].job.user = Operators({USER: "submit"}, {}), "bob"
    assert "belongs to bob" in world.expect_refusal("alarms.release", alarms=[1])
    core.job_table["s"].job.user = USER
    world.request("alarms.release", alarms=[1], note="new seal")
    world.inject_fault("kill_coordinator")
    world.wait(30)
    (alarm,), sensitivity = world.alarms("past"), world.node_of("a").pumps.sensitivity
    assert (alarm.released_by, alarm.note, sensitivity.by_series["a"].released) == (USER, "new seal", (7,))
    report(world, episode("k", 7, ended_at=world.kernel.now))
    world.wait(20)
    assert not sensitivity.by_series and not world.attention()
    assert world.request("alarms.close", alarms=[1], verdict="fault")["alarms"][0]["verdict"] == "fault"
