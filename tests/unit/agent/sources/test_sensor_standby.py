"""Which messages of a machine that another node watches are kept for a takeover."""

from __future__ import annotations

from itertools import groupby

import pytest

from fog_agent.shared.source_config import SensorTopics
from fog_agent.sources.sensor import standby as sensor_standby
from fog_agent.sources.sensor.messages import Message
from fog_agent.sources.sensor.standby import StandbyMessages
from fog_common.wire.data.baselines import Baselines
from fog_common.wire.data.windows import Windowing
from support.sensors import FakeSensor, signature_of

MODEL = signature_of("flow", "valve", windows=Windowing(10, 1, time="time", period=60.0, gap=3600.0, resampled=True))


def standing_by(*machines):
    standby = StandbyMessages(SensorTopics("plant", "hall/{machine}/#"))
    standby.machines = machines
    standby.set_model(MODEL)
    return standby


def test_a_slow_sensor_is_answered_at_once_with_a_value_that_was_sent_long_before():
    standby, sensor = standing_by("a"), FakeSensor(MODEL, "hall/{machine}/#")
    assert standby.keep(Message("hall/a/valve", b"1", False, 0.0, 0.0))
    assert not standby.keep(Message("hall/b/flow", b"1", False, 0.0, 0.0))
    for minute in range(100):
        standby.keep(Message("hall/a/flow", b"%d" % minute, False, 60.0 * minute, 0.0))
    sensor.now = 6000.0
    messages = standby.take("a", sensor.now, sensor.now + sensor.offset)
    for message in messages:
        sensor.state.receive(message)
    sensor.wait(0.1)
    assert len(messages) < 20 and 0 < len(sensor.examples) <= 5 and not standby.heard
    assert sensor.now + sensor.offset - sensor.examples[-1].time <= 60


def test_a_flood_stays_within_the_bound_and_keeps_the_newest(monkeypatch):
    monkeypatch.setattr(sensor_standby, "MAX_KEPT_BYTES", 10_000)
    standby = standing_by("a")
    for number in range(1000):
        standby.keep(Message("hall/a/flow", b"%d" % number, False, number / 1000, 0.0))
    messages = standby.take("a", 1.0, 1.0)
    assert sum(each.size for each in messages) <= 10_000 and messages[-1].payload == b"999"


@pytest.mark.parametrize(("long_rows", "stages"), [(0, [False]), (20, [True, False])])
def test_examples_are_partial_until_the_long_window_has_filled(long_rows, stages):
    sensor = FakeSensor(signature_of("flow", windows=Windowing(4, 2), baselines=Baselines(long_rows=long_rows)))
    for number in range(40):
        sensor.send("p/flow", number, after_s=1)
    assert [key for key, _ in groupby(each.is_partial for each in sensor.examples)] == stages
