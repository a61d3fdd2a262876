"""From a model's answers on a node to the coordinator's records, machines and messages."""

from __future__ import annotations

import random
import shutil

import pytest
from msgspec.structs import replace

from fog_common.wire.api.requests import ReadAudit, ReadJob
from fog_common.wire.data.examples import OrderContent
from fog_common.wire.serving.alarms import AlarmReport, Episode, MachineId
from fog_coordinator.security.operators import Operators
from fog_sim.coordinator import USER
from fog_sim.faults import Fault, Schedule
from support.fed_fleet import equip
from support.watched_fleet import WatchedWorld

QUIET = 0.1
ALL_NORMAL = dict.fromkeys("abc", "normal")


@pytest.fixture
def world(monkeypatch, tmp_path):
    return WatchedWorld(monkeypatch, tmp_path)


def test_a_clog_with_stops_is_one_alarm_with_one_message_and_one_for_its_end(world):
    assert (world.states(), world.attention()) == (ALL_NORMAL, ())
    began_at = world.kernel.now
    world.run_pump("a", 1.5, 4)
    assert world.told == [f"Alarm 1: {world.site}/a"]
    for _ in range(10):
        world.run_pump("a", 13.0, 18)
        assert world.states()["a"] == "alarm"
        world.run_pump("a", QUIET, 6)
        assert world.states()["a"] == "unsettled"

    (alarm,) = world.alarms("open")
    assert alarm.text == "13 × the threshold, because of flow, 10 times"
    assert alarm.started_at == pytest.approx(began_at, abs=3)
    assert [(item.kind, item.nodes) for item in world.attention()] == [("alarm", ("node-1",))]
    assert len(world.told) == 1
    world.wait(310)
    assert world.told[1:] == [f"Alarm 1 has ended: {world.site}/a"]
    assert world.states() == ALL_NORMAL and world.attention()

    world.request("alarms.close", alarms=[1], verdict="fault", fault="clog", note="a rag\x1b[2J")
    world.inject_fault("kill_coordinator")
    world.wait(30)
    (alarm,) = world.alarms("past")
    assert (alarm.verdict, alarm.fault, alarm.note, alarm.closed_by) == ("fault", "clog", "a rag�[2J", USER)
    assert world.attention() == () and len(world.told) == 2
    assert world.coordinator.ask(ReadAudit()).entries[-1].what.startswith("1 verdict=fault fault=clog")


def test_another_cause_or_a_long_pause_is_another_alarm_and_a_much_higher_peak_is_told_again(world):
    for cause, pause_s in (("flow", 20), ("heat", 320), ("heat", 20)):
        world.node_of("a").pumps.cause = cause
        world.run_pump("a", 2.0, 80)
        world.run_pump("a", QUIET, pause_s)
    world.request("alarms.ack", alarms=[3])
    world.run_pump("a", 5.0, 10)
    assert world.told[-1].startswith("Alarm 3:") and world.alarms()[2].acknowledged_by
    world.run_pump("a", 7.0, 10)
    assert world.told[-1].startswith("Alarm 3 is worse") and not world.alarms()[2].acknowledged_by
    assert [(alarm.causes, alarm.count) for alarm in world.alarms()] == [(("flow",), 1), (("heat",), 1), (("heat",), 2)]


@pytest.mark.parametrize("is_cut_off", [False, True])
def test_a_recurrence_after_the_verdict_is_a_new_alarm(world, is_cut_off):
    world.run_pump("a", 2.0, 10)
    if is_cut_off:
        world.inject_fault("cut", "node-1", 22)
    world.request("alarms.close", alarms=[1], verdict="expected")
    assert world.states()["a"] != "normal" and world.attention()
    for _ in range(2):
        world.run_pump("a", QUIET, 10)
        world.run_pump("a", 2.0, 50)
    first, second = (alarm for alarm in world.alarms() if alarm.kind == "anomaly")
    assert (first.count, first.open, second.count, second.open) == (1, False, 2, True)
    assert first.ended_at <= second.started_at


def restart_without_clock(world):
    node = world.node_of("a")
    world.inject_fault("power_loss", "node-1", 1500)
    node.booted_at, node.wall_error_s = world.kernel.now + 1490, -1500


@pytest.mark.parametrize("interruption", ["sensor", "pause", "power", "none"])
def test_a_closed_alarm_that_was_never_seen_to_end_does_not_hide_the_next_fault(world, interruption):
    world.run_pump("a", 13.0, 20)
    world.request("alarms.close", alarms=[1], verdict="fault")
    if interruption == "pause":
        world.inject_fault("pause", seconds=400)
    elif interruption == "power":
        restart_without_clock(world)
    world.run_pump("a", None if interruption == "sensor" else 13.0, 1490 if interruption == "power" else 390)
    world.node_of("a").pumps.cause = "heat" if interruption == "none" else "flow"
    began_at = world.kernel.now
    world.run_pump("a", 9.0, 60)
    (alarm,) = world.alarms("open")
    assert alarm.started_at >= began_at and f"Alarm {alarm.number}: {alarm.machine}" in world.told


def test_a_fault_after_a_long_power_cut_is_another_alarm_although_the_clock_stood_still(world):
    world.run_pump("a", 2.0, 10)
    world.run_pump("a", QUIET, 10)
    restart_without_clock(world)
    world.run_pump("a", 2.0, 1560)
    first, second = world.alarms("open")
    assert second.started_at - first.ended_at > 1500


def test_a_verdict_does_not_cover_a_recurrence_that_was_not_reported_yet(world):
    world.run_pump("a", 2.0, 10)
    world.run_pump("a", QUIET, 10)
    world.inject_fault("cut", "node-1", 15)
    world.run_pump("a", 2.0, 6)
    world.request("alarms.close", alarms=[1], verdict="normal")
    world.wait(60)
    assert [(alarm.kind, alarm.ended_at) for alarm in world.alarms("open")] == [("anomaly", None)]


def test_a_named_machine_that_another_node_takes_over_is_listed_once(world):
    world.run_pump("c", 2.0, 10)
    world.inject_fault("power_loss", "node-2", 1000)
    world.node_of("a").pumps.scores["c"] = QUIET
    world.wait(90)
    assert [each["node"] for each in world.request("machines.list")["machines"]] == ["node-1"] * 3
    assert [(alarm.kind, alarm.machine) for alarm in world.alarms() if not alarm.ended_at] == [
        ("unreachable", "node-2")
    ]


def test_a_threshold_holds_from_the_first_answer_after_a_pause(world):
    world.request("machines.set", machine="b", threshold=4)
    world.wait(10)
    del world.node_of("a").pumps.scores["b"]
    world.inject_fault("pause", seconds=20)
    world.wait(60)
    world.node_of("a").pumps.scores["b"] = 1.5
    world.wait(10)
    assert world.states() == ALL_NORMAL and not world.alarms()


def test_an_alarm_its_evidence_and_the_settings_outlast_a_restart_without_the_coordinator(world):
    world.request("machines.set", machine="b", threshold=4, hold_s=20)
    world.wait(10)
    world.run_pump("b", 3.0, 0)
    world.run_pump("a", 3.0, 30)
    world.inject_fault("kill_coordinator", seconds=40)
    world.inject_fault("kill_agent", "node-1")
    world.wait(80)

    (alarm,) = world.alarms()
    assert (alarm.machine, alarm.count, alarm.ended_at, len(world.told)) == (f"{world.site}/a", 1, None, 1)
    node = world.node_of("a")
    evidence = node.service.show("evidence", OrderContent(episodes=alarm.episodes), node.now)
    assert evidence.causes == ("flow 32, normally 54",) and evidence.times[0] < alarm.started_at
    flow = evidence.quantities[0]
    assert (flow.name, flow.low[0], flow.high[-1], evidence.scores[-1]) == ("flow", 54, 32, 3)
    assert node.pumps.events["b"].items() >= {"anomaly": False, "threshold": 4, "ratio": 0.75}.items()
    world.run_pump("b", 5.0, 16)
    assert len(world.alarms()) == 1
    world.wait(12)
    assert world.alarms()[1].peak == 1.25


@pytest.mark.parametrize("subject", ["machine", "site"])
def test_a_silence_marks_events_holds_back_messages_stays_visible_and_ends_by_itself(world, subject):
    world.request("alarms.silence", duration_s=100, **{subject: "a" if subject == "machine" else world.site})
    assert [item.kind for item in world.attention()] == ["silence"]
    world.run_pump("a", 2.0, 60)
    events = world.node_of("a").pumps.events
    assert events["a"]["silenced"] and events["a"]["anomaly"] and ("silenced" in events["b"]) == (subject == "site")
    assert world.alarms()[0].silenced and not world.told
    world.wait(50)
    assert len(world.told) == 1 and "silenced" not in events["a"]
    assert [item.kind for item in world.attention()] == ["alarm"]


@pytest.mark.parametrize(
    ("reason", "harm", "mend"),
    [
        ("no reading", lambda w: w.run_pump("c", None, 0), lambda w: w.run_pump("c", QUIET, 0)),
        (
            "node-2 is drained",
            lambda w: w.request("node.drain", node="node-2"),
            lambda w: w.request("node.drain", node="node-2", undo=True),
        ),
        ("node-2 has no source pump", lambda w: equip(w, "node-2"), lambda w: equip(w, "node-2", pump="mqtt")),
        (
            "node-2 has no source pump",
            lambda w: equip(w, "node-2"),
            lambda w: w.request("machines.forget", machine="c"),
        ),
    ],
)
def test_a_machine_that_is_no_longer_watched_is_an_alarm_until_that_is_mended(world, reason, harm, mend):
    harm(world)
    world.wait(20)
    world.inject_fault("kill_coordinator")
    world.wait(30)
    (alarm,) = world.alarms("open")
    assert (alarm.kind, world.states()["c"], len(world.told)) == ("unwatched", "unwatched", 1)
    assert f"not watched; {reason}" in world.attention()[0].text
    mend(world)
    world.wait(30)
    assert not world.attention() and len(world.alarms("past")) == 1


@pytest.mark.parametrize("command", ["job.stop", "job.pause"])
def test_a_model_that_somebody_has_stopped_raises_no_alarm_and_ends_those_that_it_had(world, command):
    world.run_pump("a", 2.0, 10)
    world.request(command, job="s")
    world.wait(120)
    (alarm,) = world.alarms()
    assert alarm.ended_at and "still going on" in alarm.text and world.states() == {}


def test_an_unreachable_node_is_one_alarm_and_the_alarm_of_a_lost_disk_ends(world):
    world.run_pump("a", 2.0, 10)
    world.inject_fault("power_loss", "node-1", 100)
    shutil.rmtree(world.node_of("a").folder / "alarms")
    world.run_pump("a", QUIET, 90)
    assert world.states() == {"a": "unknown", "b": "unknown", "c": "normal"}
    assert [(alarm.kind, alarm.ended_at) for alarm in world.alarms()] == [("anomaly", None), ("unreachable", None)]
    world.wait(80)
    assert [bool(alarm.ended_at) for alarm in world.alarms()] == [True, True]


def test_a_dead_broker_is_one_alarm(world):
    world.inject_fault("restart_broker", seconds=90)
    world.wait(200)
    assert world.told == ["Alarm 1: the fleet's broker"] and world.states() == ALL_NORMAL


def test_a_machine_is_never_normal_for_want_of_a_report(monkeypatch, tmp_path):
    world = WatchedWorld(monkeypatch, tmp_path, withholding=True)
    assert world.states()["node-3/pump"] == "withheld"
    (warning,) = world.coordinator.ask(ReadJob("s")).warnings
    assert warning.startswith("node-3: ") and "`alarms: {evidence_days: 30}`" in warning
    assert "withholds" in world.expect_refusal("machines.set", machine="node-3", threshold=2)

    world.reports["node-3"] = (replace(world.reports["node-3"][0], state="silent"),)
    world.node_of("c").send = lambda report: None
    world.wait(160)
    assert world.states() == ALL_NORMAL | {"c": "unknown", "node-3/pump": "unwatched"}
    assert [(alarm.node, alarm.kind) for alarm in world.alarms()] == [("node-3", "unwatched"), ("node-2", "unwatched")]


def test_the_machine_of_a_node_that_cannot_join_is_not_watched(world):
    world.nodes["node-3"].profile = replace(world.nodes["node-3"].profile, onnx=False)
    equip(world, "node-3", pump="mqtt")
    assert world.states()["node-3/pump"] == "unwatched" and "does not run on node-3" in world.attention()[0].text


def test_what_a_node_reports_is_checked(world):
    episode = Episode(
        key="k",
        revision=1,
        model="m",
        version=1,
        machine=MachineId("pump", "x\n"),
        kind="class",
        causes=("\x1b",),
        started_at=9e10,
        recurred_at=0,
    )
    foreign = replace(episode, key="l", machine=MachineId("oven"))
    world.node_of("c").send(AlarmReport("node-1", 1, episodes=(replace(episode, causes=("forged",)),)))
    world.node_of("c").send(AlarmReport("node-2", 1, episodes=(episode, episode, foreign)))
    world.wait(3)
    (alarm,) = world.alarms()
    assert (alarm.node, alarm.count) == ("node-2", 1)
    assert (alarm.machine + alarm.text).isprintable() and alarm.started_at <= world.kernel.now


def test_changes_need_a_role_and_settings_the_job(world):
    world.run_pump("a", 2.0, 10)
    core = world.coordinator.core
    core.operators = Operators({USER: "read"}, {})
    for command in ("alarms.ack", "alarms.close", "alarms.silence", "alarms.test", "machines.set", "machines.forget"):
        assert "needs the role submit" in world.expect_refusal(command)
    core.operators = Operators({USER: "submit"}, {})
    core.job_table["s"].job.user = "bob"
    assert "belongs to bob" in world.expect_refusal("machines.set", machine="a", threshold=2)
    assert world.request("alarms.ack", alarms=[1])["alarms"][0]["acknowledged_by"] == USER


@pytest.mark.parametrize("seed", range(2))
def test_every_alarm_is_listed_once_with_its_own_time_through_kills_wrong_clocks_and_an_hour_offline(world, seed):
    rng = random.Random(seed)
    world.inject_fault("cut", "node-1", 3600)
    # The node that is cut off starts with a clock that is years wrong, and it is set several times.
    offline = world.node_of("a")
    world.inject_fault("power_loss", "node-1", 30)
    offline.booted_at, offline.wall_error_s = world.kernel.now, (-1.7e9, 3e8)[seed % 2]
    world.wait(60)
    expected = []
    for machine in "abc" * 10:
        expected.append((machine, pytest.approx(world.kernel.now + 1, abs=2)))
        world.run_pump(machine, 5.0, 2)
        rng.choice([*world.watching.values()]).wall_error_s = rng.uniform(-1e8, 1e8)
        kinds = ("kill_agent", "kill_worker", "kill_coordinator", "restart_broker")
        node = world.node_of(machine).node.name
        world.inject(
            Schedule([Fault(rng.uniform(0, 30), kind, node, rng.uniform(1, 30)) for kind in rng.sample(kinds, 2)])
        )
        world.run_pump(machine, 5.0, 20)
        world.run_pump(machine, QUIET, 140)
    world.wait(400)

    alarms = [alarm for alarm in world.alarms() if alarm.kind == "anomaly"]
    assert [(alarm.machine[-1], alarm.started_at) for alarm in alarms] == expected
    assert all(alarm.ended_at and world.told.count(f"Alarm {alarm.number}: {alarm.machine}") == 1 for alarm in alarms)
    assert world.states() == ALL_NORMAL
