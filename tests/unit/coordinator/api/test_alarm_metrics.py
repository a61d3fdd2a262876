"""Machines have series within a bound, and the totals hide none."""

from types import SimpleNamespace

import pytest

from fog_common.telemetry.exposition import render
from fog_common.telemetry.metrics import MAX_EXPORTED_MACHINES
from fog_common.wire.api.alarms import Silence
from fog_common.wire.serving.alarms import MachineId
from fog_coordinator.alarms.machine_states import Condition
from fog_coordinator.alarms.machine_table import Watch
from fog_coordinator.alarms.records import AlarmRecord
from fog_coordinator.api.prometheus import add_alarm_samples
from fog_coordinator.core import Core
from fog_coordinator.state.effects import Notice

PUMP = ("watch", "pi-1", "hall", "hall/pump")


@pytest.fixture
def core():
    core = Core("c", {})
    core.alarms.states.job = lambda name: SimpleNamespace(spec={"method": {}}, serving=None)
    return core


def put(core, name, state, score=None, site="hall"):
    watch = Watch("watch", "pumps", "pi-1", site, MachineId("plant", name), "mqtt")
    core.alarms.conditions[watch] = Condition(state, score=score)


def scrape(core, now=100.0):
    core.take_effects()
    add_alarm_samples(samples := {}, core, now)
    assert render(samples) and not core.take_effects()
    return {name: dict(series) for name, series in samples.items()}


@pytest.mark.parametrize(
    ("reported", "now", "state", "in_alarm"),
    [
        ("alarm", 100, "alarm", 1),
        ("normal", 100, "unsettled", 1),
        ("starting", 100, "starting", 1),
        ("normal", 1000, "normal", 0),
        ("unsettled", 1000, "unsettled", 0),
    ],
)
def test_a_machine_stays_in_alarm_while_that_may_recur(core, reported, now, state, in_alarm):
    record = AlarmRecord(kind="anomaly", machine="hall/pump", node="pi-1", site="hall", model="pumps", started_at=0)
    core.alarms.records.begin(record, 0)
    core.alarms.records.end(record, 90)
    put(core, "pump", reported, 0.5)
    shown = scrape(core, now)
    assert shown["fog_machine_state"] == {(*PUMP, state): 1}
    assert [shown[f"fog_machine_{name}"][PUMP] for name in ("in_alarm", "score", "open_alarms")] == [in_alarm, 0.5, 1]
    assert shown["fog_open_alarms"]["anomaly",] == 1


def test_the_bound_keeps_what_would_alert(core):
    core.alarms.table.put_silence(Silence(site="attic", since=0, until=200, user="ada"))
    for number in range(MAX_EXPORTED_MACHINES):
        put(core, f'"fan"-{number}', "alarm", site="attic")
    put(core, "belt", "normal")
    put(core, "pump", "unwatched")
    shown = scrape(core)
    silenced = shown["fog_machine_silenced"]
    assert silenced.pop(PUMP) == 0 and list(silenced.values()) == [1] * (MAX_EXPORTED_MACHINES - 1)
    assert sum(shown["fog_machines"].values()) == MAX_EXPORTED_MACHINES + 2
    assert "fog_machine_score" not in shown


def test_waiting_and_failing_messages(core):
    notifier = core.alarms.notifier
    notifier.addresses = {"a": "1 (ntfy)", "b": "2 (email)"}
    notifier.add(Notice("alarm", "title", "text", 0))
    notifier.send_due(0)
    for message, problem in zip(core.take_effects()[-2:], ("connection refused", ""), strict=True):
        notifier.on_outcome(0, message, problem)
    expected = {("1 (ntfy)",): 1, ("2 (email)",): 0}
    assert scrape(core) == {"fog_notifications_waiting": expected, "fog_notifications_failing": expected}
