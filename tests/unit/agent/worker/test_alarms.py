"""What a node keeps of its alarms, and which settings it takes."""

from __future__ import annotations

import sqlite3
from contextlib import closing

import msgspec
import numpy as np
import pytest
from msgspec.structs import replace

from fog_agent.daemon.alarm_sender import AlarmSender
from fog_agent.daemon.node.alarm_files import AlarmFiles
from fog_agent.shared import alarm_store
from fog_agent.shared.alarm_clock import AlarmClock
from fog_agent.shared.alarm_policy import AlarmPolicy
from fog_agent.shared.alarm_store import AlarmStore
from fog_agent.shared.capture_config import CapturePolicy
from fog_agent.shared.lesson_store import LessonStore
from fog_agent.shared.pipe_frames import WorkerSetup
from fog_agent.shared.record_policy import RecordPolicy
from fog_agent.shared.source_config import SensorTopics, SourceConfig
from fog_agent.worker.alarms.observations import Observer
from fog_agent.worker.alarms.traces import Trace, curves
from fog_agent.worker.alarms.verdicts import store_verdict
from fog_agent.worker.events.changes import ChangeFilter
from fog_agent.worker.events.feeds import _source_file
from fog_agent.worker.events.messages import Answer
from fog_agent.worker.events.roles import SourceRoles
from fog_agent.worker.events.sensitivity import Sensitivity, SeriesSettings
from fog_common.bus.base import BrokerConfig
from fog_common.errors import Refused
from fog_common.identity.handovers import open_handover, seal_handover
from fog_common.identity.keyring import Keyring
from fog_common.wire.data.evidence import HISTORY_S, MAX_POINTS
from fog_common.wire.data.examples import OrderContent
from fog_common.wire.serving.alarms import (
    AlarmReceipt,
    Handover,
    MachineId,
    MachineSettings,
    SignedSettings,
    WatchSettings,
)
from fog_common.wire.serving.sources import alarm_mismatch
from fog_common.wire.serving.verdicts import GivenVerdict, LearningPeriod
from foglearn.fleet.identities import Identities
from support.boards import write_tree
from support.events import answer
from support.serving import SIGNATURE
from support.watched_fleet import PUMP_MODEL, Pumps, open_service

DAY_S = 86_400


class Node:
    def __init__(self, folder, now=1.0, **keys):
        self.pumps, self.updates, self.now = Pumps("a"), [], now
        self.service = open_service(folder, self.pumps, self.updates.append, now, **keys)

    def run(self, score, seconds, step_s=1):
        self.pumps.scores["a"] = score
        for _ in range(0, seconds, step_s):
            self.now += step_s
            self.pumps.answer(self.now)
            self.service.step(self.now)
        return self

    @property
    def keys(self):
        return tuple({episode.key: None for update in self.updates for episode in update.episodes})

    def show(self, action, keys=()):
        order = OrderContent(episodes=keys or self.keys, source="pump", machine="hall/a", span_s=HISTORY_S)
        return self.service.show(action, order, self.now)


def test_a_node_with_a_certificate_takes_only_fresh_settings_that_its_coordinator_has_signed_for_it(tmp_path):
    identities = Identities(tmp_path, "main")
    node = Node(tmp_path, identity=identities.issue("node-1", "node")).run(0.1, 1)

    def signed(threshold, signer=("coordinator", "coordinator"), addressee="node-1"):
        keys = Keyring.read(identities.issue(*signer))
        content = msgspec.msgpack.encode(WatchSettings((MachineSettings(MachineId("pump", "a"), threshold),)))
        settings = SignedSettings("s", node.updates[-1].worker.challenge, content, keys.certificate)
        return replace(settings, signature=keys.sign(settings.bytes_to_sign(addressee)))

    def threshold_after(settings):
        node.service.step(node.now, settings)
        return node.run(0.1, 6).pumps.events["a"]["threshold"]

    genuine = signed(9)
    unsigned, altered = replace(genuine, certificate=b"", signature=b""), replace(genuine, content=signed(8).content)
    for forged in (unsigned, altered, signed(9, ("node-2", "node")), signed(9, addressee="node-2")):
        assert threshold_after(forged) == 1 and "has not signed" in node.updates[-1].problem
    assert [threshold_after(genuine), threshold_after(signed(2)), threshold_after(genuine)] == [9, 2, 2]


def test_the_history_outlasts_a_restart_with_its_spikes_and_gaps(tmp_path):
    node = Node(tmp_path).run(0.1, 18_000, 60).run(7.0, 1).run(0.1, 3600, 60)
    history = Node(tmp_path, node.now + 7200).run(0.1, 600, 60).show("history")
    assert len(history.times) <= MAX_POINTS and history.scores.count(None) == 1
    assert max(filter(None, history.scores)) == 7 and min(filter(None, history.quantities[1].low)) == 32


def test_an_old_answer_or_an_internal_error_is_not_normal(tmp_path, monkeypatch):
    node = Node(tmp_path).run(0.1, 1)
    node.service.step(4000)
    monkeypatch.setattr(Observer, "finding", None)
    node.run(0.1, 1)
    assert [update.worker.machines[0].state for update in node.updates] == ["normal", "watched", "unwatched"]


def test_the_peak_and_its_cause_may_lie_in_the_hold_time(tmp_path):
    node = Node(tmp_path).run(0.1, 1)
    content = msgspec.msgpack.encode(WatchSettings((MachineSettings(MachineId("pump", "a"), hold_s=5),)))
    node.service.step(node.now, SignedSettings("s", node.updates[-1].worker.challenge, content))
    node.run(0.1, 10).run(9.0, 1).run(0.1, 10).run(3.0, 2)
    node.pumps.cause = "noise"
    episode = [episode for update in node.run(1.1, 20).updates for episode in update.episodes][-1]
    assert (episode.peak, episode.causes) == (3.0, ("flow", "noise"))


def test_a_long_trace_is_thinned_and_joins_one_with_other_quantities():
    old, new = Trace(("x",)), Trace(("y", "x"))
    for at in range(5000):
        old.add(at, np.float32([0, 1, at == 777, 0]))
        old.thin()
    new.add(5030, np.float32([0, 1, 5, np.inf, -4, 0]))
    x, y = curves([old, new], ["x"], float).quantities
    assert len(old.times) <= MAX_POINTS and x.high.count(1) == 1 and x.high[-1] is None
    assert (y.low[0], y.low[-1], y.high[-1]) == (None, 4, 5)


def test_erased_evidence_is_gone_from_the_disk_although_its_alarm_goes_on(tmp_path):
    node = Node(tmp_path).run(3.0, 10)
    assert b"normally 54" in AlarmStore(tmp_path).file.read_bytes()
    node.show("erase")
    assert "erased" in node.run(9.0, 1000, 10).show("evidence").problem
    assert b"normally 54" not in AlarmStore(tmp_path).file.read_bytes()


@pytest.mark.parametrize("spans_restart", [False, True])
def test_a_window_that_bridges_a_restart_teaches_neither_a_period_nor_a_verdict(tmp_path, spans_restart):
    node = Node(tmp_path, record=RecordPolicy(("pump",)), capture=CapturePolicy(labellers=("anna",))).run(0.1, 1)
    settings = MachineSettings(MachineId("pump", "a"), learning=LearningPeriod("p", 0.0, 1000.0))
    content = msgspec.msgpack.encode(WatchSettings((settings,)))
    node.service.step(node.now, SignedSettings("s", node.updates[-1].worker.challenge, content))
    node.pumps.spans_restart = spans_restart
    (key,) = node.run(5.0, 20).keys
    store = LessonStore(tmp_path)
    assert bool(store.sample(key)) == any(each.count for each in store.periods()) == (not spans_restart)


@pytest.mark.parametrize(("since", "keeps_first_rise"), [(50.0, False), (0.0, True), (500.0, True)])
def test_a_verdict_covers_an_episode_from_its_alarms_start_unless_a_clock_was_set(tmp_path, since, keeps_first_rise):
    """The first rise may have been an alarm of its own, whose verdict went to another node."""
    (key,) = Node(tmp_path).run(9.0, 10).run(0.1, 50).run(3.0, 10).run(0.1, 10).keys
    store = LessonStore(tmp_path)
    given = GivenVerdict(alarm=2, model="m", episodes=(key,), verdict="normal", since=since, at=600.0, user="anna")
    store_verdict(store, given, lambda at: at)
    assert (min(kept.at for kept in store.sample(given.key).inputs) < 50) == keeps_first_rise


def test_the_first_anomaly_above_the_deadband_is_saved_at_once(tmp_path):
    node = Node(tmp_path).run(0.1, 1)
    content = msgspec.msgpack.encode(WatchSettings((MachineSettings(MachineId("pump", "a"), is_in_alarm=True),)))
    node.service.step(node.now, SignedSettings("s", node.updates[-1].worker.challenge, content))
    (key,) = node.run(0.8, 100).keys
    assert not LessonStore(tmp_path).sample(key).inputs
    node.run(5.0, 1)
    assert LessonStore(tmp_path).sample(key).inputs


@pytest.mark.parametrize(("alarms", "keeps"), [(None, True), (AlarmPolicy(), True), (AlarmPolicy(0), False)])
def test_a_node_that_keeps_no_evidence_keeps_no_windows(tmp_path, alarms, keeps):
    sources = {"pump": SourceConfig(mqtt=SensorTopics("plant", "p"))}
    setup = WorkerSetup(
        "pi", "hall", "edge", "main", BrokerConfig("127.0.0.1"), str(tmp_path), "s", 1, sources=sources, alarms=alarms
    )
    file = write_tree(tmp_path, jobs__s__sources__pump="") / "jobs/s/sources/pump"
    assert (_source_file(setup, "pump"), file.exists()) == (file if keeps else None, keeps)


def test_without_days_for_evidence_only_the_alarm_is_kept(tmp_path):
    node = Node(tmp_path, alarms=AlarmPolicy(0)).run(3.0, 1000, 10)
    with pytest.raises(Refused, match="evidence_days"):
        node.show("history")
    later = Node(tmp_path, node.now)
    assert len(node.keys) == 1 and later.show("evidence", node.keys).problem and not later.show("history").times


@pytest.mark.parametrize(
    ("days", "has_history", "has_evidence"), [(6, True, True), (8, False, True), (11, False, False)]
)
def test_what_is_stored_expires_and_is_not_sent_after_consent_is_withdrawn(tmp_path, days, has_history, has_evidence):
    AlarmFiles("node-1", tmp_path, AlarmPolicy(10), "boot", 1, 1)
    keys = Node(tmp_path).run(3.0, 10).run(0.1, 10).keys
    files = AlarmFiles("node-1", tmp_path, None, "boot", days * DAY_S, 0)
    files.save_if_due(days * DAY_S)
    files.wait(60)
    node = Node(tmp_path, 1000)
    assert (bool(node.show("history").times), bool(node.show("evidence", keys).times)) == (has_history, has_evidence)
    assert files.sender.take_report(days * DAY_S) is None


def test_the_oldest_evidence_goes_when_there_is_too_much(tmp_path, monkeypatch):
    store = AlarmStore(tmp_path)
    (episode,) = Node(tmp_path).run(3.0, 1).updates[0].episodes
    store.save("s", 5, [(replace(episode, key=key), msgspec.msgpack.encode(key * 1000)) for key in "xyz"], [])
    monkeypatch.setattr(alarm_store, "MAX_TABLE_BYTES", 2500)
    store.expire(6, 30)
    assert [bool(store.evidence(key, str)) for key in "xyz"] == [False, True, True]


@pytest.mark.parametrize("store", [AlarmStore, LessonStore])
def test_what_a_damaged_store_had_of_an_ongoing_alarm_is_saved_again(tmp_path, store):
    node = Node(tmp_path).run(3.0, 20)
    store(tmp_path).file.write_bytes(b"x" * 5000)
    (key,) = node.run(3.0, 30).keys
    assert [each.key for each in AlarmStore(tmp_path).unsent()] == [key] and LessonStore(tmp_path).sample(key).inputs
    assert not node.updates[-1].problem


def test_a_store_of_a_later_release_is_left_alone_and_stops_no_alarm(tmp_path):
    file, problem = AlarmStore(tmp_path).file, "format version 3"
    file.parent.mkdir()
    with closing(sqlite3.connect(file)) as database:
        database.execute("PRAGMA user_version = 3")
    before = file.read_bytes()
    node = Node(tmp_path).run(3.0, 20)
    assert len(node.keys) == 1 and problem in node.updates[-1].problem and node.show("evidence").times
    assert problem in AlarmFiles("node-1", tmp_path, AlarmPolicy(), "boot", 1, 1).problem
    assert file.read_bytes() == before
    file.unlink()
    assert not node.run(3.0, 20).updates[-1].problem and len(AlarmStore(tmp_path).unsent()) == 1


def test_a_metered_node_reports_scores_rarely_and_a_new_alarm_at_once(tmp_path):
    node, sender, sent = Node(tmp_path), AlarmSender("node-1", AlarmClock(), [], 0), []
    sender.is_metered = True
    for score in [0.1, 0.2] * 91 + [3.0]:
        update = node.run(score, 10, 10).updates[-1]
        sender.on_update(node.now, update.worker, update.episodes)
        if report := sender.take_report(node.now):
            sent.append((node.now, len(report.episodes)))
            sender.on_receipt(node.now, 0, AlarmReceipt(report.number, node.now))
    assert sent == [(11, 0), (911, 0), (1811, 0), (1831, 1)]


def test_a_correction_of_the_clock_leaves_the_times_of_an_earlier_boot():
    first = AlarmClock().after_start("first", 10, 5000, 0).corrected(11, 11, 5001, 9001)
    second = first.after_start("second", 10, 0, first.steady(100)).corrected(500, 500, 490, 20_000)
    assert (second.fleet_time(first.steady(100)), second.fleet_time(second.steady(400))) == (9090, 19_900)


@pytest.mark.parametrize(
    ("fields", "is_bad"),
    [
        ({"class": "a"}, False),
        ({"class": "c"}, True),
        ({"class": "unknown"}, True),
        ({"class": None}, True),
        ({"counts": {"a": 2, "b": 0}}, False),
        ({"counts": {"b": 1}}, True),
    ],
)
def test_the_named_classes_and_unknown_are_not_good(fields, is_bad):
    assert Observer(SIGNATURE, ["b, c"]).finding(Answer("id", 0, 0, 1, fields)).is_bad == is_bad
    assert Observer(SIGNATURE, []).finding(Answer("id", 0, 0, 1, fields)) is None


def test_classes_that_the_model_lacks_are_refused():
    assert "has no class 'd'" in alarm_mismatch(SIGNATURE, ["a,d"], [])
    assert "has no named classes" in alarm_mismatch(PUMP_MODEL, ["a"], [])


def test_the_threshold_of_an_older_model_is_set_as_a_multiple_of_its_own():
    sensitivity, event = Sensitivity(), Answer("id", 0, 0, 1, {"score": 6.0, "anomaly": True})
    sensitivity.learned_thresholds, sensitivity.by_series = {1: 4.0}, {"": SeriesSettings(2.0)}
    sensitivity.apply(event, SIGNATURE)
    assert event.fields == {"score": 6.0, "anomaly": False, "ratio": 0.75, "threshold": 8.0}


@pytest.mark.parametrize(("hold_s", "expected"), [(1.0, [3]), (None, [0, 1, 2, 3, 4])])
def test_a_machines_hold_time_replaces_the_jobs_but_thins_no_stream_of_all_answers(hold_s, expected):
    changes = ChangeFilter(hold_s)
    assert [time for time in range(5) if changes.event(answer(time, True, time), 3.0)] == expected


@pytest.mark.parametrize("withhold", [(), ("own_model",)])
def test_a_handover_is_sealed_both_ways_and_leaves_only_if_a_baseline_may(tmp_path, withhold):
    identities, pump = Identities(tmp_path, "main"), MachineId("pump", "a")
    identity, keys = identities.issue("node-1", "node"), Keyring.read(identities.issue("coordinator", "coordinator"))
    node, holder = Node(tmp_path, identity=identity, withhold=withhold), Keyring.read(identity).local_holder
    node.pumps.answer(node.now)
    node.pumps.roles, node.pumps.sensitivity.memories.handovers = SourceRoles({"a": "watch"}), {"a": b"last week"}
    node.run(0.1, 1)

    def exchange(handover):
        settings = SignedSettings("s", node.updates[-1].worker.challenge, b"", keys.certificate, handovers=(handover,))
        node.service.step(node.now, replace(settings, signature=keys.sign(settings.bytes_to_sign("node-1"))))
        return node.updates[-1].worker

    report = exchange(Handover(pump, b""))
    assert [open_handover(keys, holder, "s", each) for each in report.handovers] == [b"last week"] * (not withhold)
    assert b"last week" not in msgspec.msgpack.encode(report)
    sealed = seal_handover(keys, holder, "s", pump, b"newer")
    for handover in (sealed, Handover(pump, b"forged"), replace(sealed, machine=MachineId("pump", "b"))):
        exchange(handover)
        assert {name: each.handover for name, each in node.pumps.sensitivity.by_series.items()} == {"a": b"newer"}


def test_a_store_of_format_1_keeps_what_it_has_and_gets_format_2(tmp_path):
    (store := AlarmStore(tmp_path)).set_facts({"a": 1})
    with closing(sqlite3.connect(store.file)) as database:
        database.executescript("DROP TABLE handovers; PRAGMA user_version = 1")
        assert (store.fact("a", int), store.handovers("m")) == (1, {})
        assert database.execute("PRAGMA user_version").fetchone() == (2,)
