"""The names, values and times that the messages of a sensor give."""

from __future__ import annotations

import math
import random

import pytest

from fog_agent.shared.source_config import SensorTopics
from fog_agent.sources.sensor.messages import MAX_TOPICS
from fog_agent.worker.events.messages import Topics, event_payload
from fog_agent.worker.events.status import LOST, status_payload
from fog_learning.data.series.column_matching import ColumnMatcher
from support.events import answer
from support.sensors import START, FakeSensor

TASMOTA = {"Time": "2026-03-14T01:00:00", "ENERGY": {"Power": [12, 7], "Voltage": 231}, "TempUnit": "C"}


@pytest.mark.parametrize(
    ("filters", "topic", "payload", "expected"),
    [
        ("pump-1/#", "pump-1/sensor/flow/state", "3.25", {"sensor.flow": 3.25}),
        ("pump-2/#", "pump-2/sensor/flow/state", b"3.25\r\n\0", {"sensor.flow": 3.25}),
        ("pump-1/+/+/state", "pump-1/switch/valve/state", "ON", {"switch.valve": 1.0}),
        ("pump-1/sensor/+/state", "pump-1/sensor/mode/state", "eco", {"mode": "eco"}),
        ("pump-1/sensor/flow/state", "pump-1/sensor/flow/state", "-1e3", {"flow": -1000.0}),
        ("hall/+/flow", "hall/a/flow", "1", {"a.flow": 1.0}),
        ("p/#", "p/status", "running", {"status": "running"}),
        ("p/#", "p/sensor/command/state", "4", {"sensor.command": 4.0}),
        ("p/flow/set", "p/flow/set", "4", {"set": 4.0}),
        ("p/#", "p", {"time": 12.5, "ts": START}, {"time.value": 12.5}),
        ("zigbee2mqtt/pump", "zigbee2mqtt/pump", {"leak": False, "state": "ON"}, {"leak": 0.0, "state": 1.0}),
        ("zigbee2mqtt/pump/#", "zigbee2mqtt/pump", {"heat": "21.5", "last_seen": START * 1000}, {"heat": 21.5}),
        (("zigbee2mqtt/in", "zigbee2mqtt/out"), "zigbee2mqtt/out", {"heat": 3}, {"out.heat": 3.0}),
        (("tele/pump/SENSOR", "stat/pump/POWER"), "stat/pump/POWER", "OFF", {"stat.POWER": 0.0}),
        (
            "tele/pump/SENSOR",
            "tele/pump/SENSOR",
            TASMOTA,
            {"ENERGY.Power.0": 12.0, "ENERGY.Power.1": 7.0, "ENERGY.Voltage": 231.0, "TempUnit": "C"},
        ),
    ],
)
def test_a_message_gives_named_values(filters, topic, payload, expected):
    sensor = FakeSensor(topic=filters)
    sensor.send(topic, payload)
    assert sensor.timed_values == [(START, expected)]
    assert (sensor.faults, sensor.status) == ({}, "live")


@pytest.mark.parametrize("payload", ["nan", "unavailable", "None", "inf", '{"a": null}', '{"a": NaN}', '{"a": 1e999}'])
def test_a_missing_value_is_nan(payload):
    sensor = FakeSensor()
    sensor.send("p/a", payload)
    (value,) = sensor.values[0].values()
    assert math.isnan(value)


def test_the_problem_names_a_topic_that_was_ignored():
    sensor = FakeSensor()
    sensor.send("p/heat/set", 20)
    assert sensor.problem.endswith("p/heat/set is ignored unless `topic` spells it out")


@pytest.mark.parametrize(
    ("topic", "payload"),
    [
        ("p/status", "online"),
        ("p/LWT", "Online"),
        ("p/availability", {"state": "online"}),
        ("p/debug", "\x1b[0;36m[D][sensor:094]: 'Flow': Sending state 3.25"),
        ("p/set", {"state": "OFF"}),
        ("p/set/state_l1", "OFF"),
        ("p/set/state", "OFF"),
        ("p/switch/valve/command", "ON"),
        ("cmnd/p/POWER", "ON"),
        ("zigbee2mqtt/bridge/devices", [{"a": 1}]),
        ("homeassistant/sensor/p/config", {"name": "p"}),
        ("p/flow", ""),
    ],
)
def test_chatter_is_no_reading_and_no_fault(topic, payload):
    sensor = FakeSensor(topic="#")
    sensor.send(topic, payload)
    assert (sensor.readings, sensor.faults, sensor.status) == ([], {}, "connecting")


@pytest.mark.parametrize(
    ("payload", "fault"),
    [
        ('{"secret": 4711', "broken_json"),
        ("[" * 100_000, "broken_json"),
        (b"\xff\xd8\xff4711", "unreadable"),
        ("4711 " * 50, "unreadable"),
        (b"4711" * 100_000, "too_large"),
        ({"log": ["line 4711"] * 100}, "too_large"),
        ({"a.b": 4711, "a": {"b": 2.5}}, "name_collision"),
    ],
    ids=range(7),
)
def test_a_bad_message_is_counted_and_named_without_its_values(payload, fault):
    sensor = FakeSensor()
    sensor.send("p/bad", payload)
    sensor.send("p/flow", 1)
    assert (sensor.values, sensor.faults) == ([{"flow": 1.0}], {fault: 1})
    assert "p/bad" in sensor.state.faults.last
    assert "4711" not in sensor.state.faults.last


def test_the_events_of_any_node_are_readings_only_if_the_filter_names_them():
    topics = Topics(publish_under="hall/other", discovery_prefix="", fleet="f", node="pi-2", model="m", source="s")
    for topic_filter, readings in (("#", 0), ("hall/#", 0), ("hall/+/+/+/+/+", 0), ("hall/other/+/+/+/events", 1)):
        sensor = FakeSensor(topic=topic_filter)
        sensor.send(topics.events, event_payload(topics, answer(1)))
        sensor.send(topics.status, status_payload(topics, LOST, None))
        assert (len(sensor.readings), sensor.faults) == (readings, {})
    sensor = FakeSensor()
    sensor.send("p/line/cell/motor/status", {"rpm": 5})
    assert sensor.values == [{"line.cell.motor.status.rpm": 5}]


def test_a_topic_that_is_too_long_is_counted():
    sensor = FakeSensor()
    sensor.send("p/" + "x" * 3000, 1)
    assert (sensor.readings, sensor.faults) == ([], {"too_many_names": 1})


def test_damaged_messages_raise_nothing():
    rng = random.Random(0)
    sensor = FakeSensor(time="t")
    for _ in range(3000):
        payload = bytearray(b'[{"t":"2026-03-14T00:00:00Z","a":{"b":[1,2e3,null,true,"\\ud800"]},"c":99999999999}]')
        for _ in range(rng.randrange(3)):
            payload[rng.randrange(len(payload))] = rng.choice(b'{}[]",:09e-\xff')
        sensor.send("p/x", bytes(payload))
    assert sensor.readings and sensor.faults["broken_json"]


def test_two_topics_with_one_name_are_not_mixed():
    sensor = FakeSensor()
    sensor.send("p/motor/heat", 1)
    sensor.send("p/motor", {"heat": 2, "speed": 3})
    assert sensor.values == [{"motor.heat": 1.0}, {"motor.speed": 3.0}]
    assert "p/motor/heat and p/motor both give motor.heat" in sensor.state.faults.last


def test_topics_with_serial_numbers_do_not_lock_a_sensor_out():
    sensor = FakeSensor()
    for number in range(3 * MAX_TOPICS):
        sensor.send(f"p/job/{number}", 1)
    assert len(sensor.readings) <= 2 * MAX_TOPICS and sensor.faults["too_many_names"]
    sensor.send("p/flow", 2, after_s=2)
    assert sensor.values[-1] == {"flow": 2.0}


def test_a_retained_value_waits_for_a_new_reading():
    sensor = FakeSensor()
    sensor.send("p/valve", "ON", retain=True)
    sensor.send("p/flow", 1, retain=True)
    assert (sensor.readings, sensor.status, sensor.faults) == ([], "connecting", {"stale_retained": 2})
    assert "only retained values" in sensor.problem
    sensor.send("p/flow", 2, after_s=5)
    assert sensor.timed_values == [(START + 5, {"valve": 1.0, "flow": 2.0})]


@pytest.mark.parametrize(
    "stamp",
    [
        START + 0.5,
        (START + 0.5) * 1e3,
        str(int(START * 1e3 + 500)),
        int(START * 1e9 + 5e8),
        "2026-03-14T02:00:00.5+02:00",
    ],
)
def test_a_timestamp_is_the_time_of_its_reading(stamp):
    sensor = FakeSensor(time="meta.at")
    sensor.send("p", {"meta": {"at": stamp}, "flow": 1}, after_s=100)
    assert sensor.timed_values == [(pytest.approx(START + 0.5, abs=1e-5), {"flow": 1.0})]


def test_a_batch_keeps_its_times_and_loses_only_its_bad_readings():
    sensor = FakeSensor(time="t")
    sensor.send("p", [{"t": START + 60, "a": 2}, {"a": 5}, {"t": "noon", "a": 6}, {"t": START, "a": 1}])
    assert sensor.timed_values == [(START, {"a": 1.0}), (START + 60, {"a": 2.0})]
    assert sensor.faults == {"missing_field": 1, "bad_time": 1}


def test_readings_follow_a_node_clock_that_is_set():
    sensor = FakeSensor()
    sensor.send("p/a", 1)
    sensor.offset += 86_400
    sensor.send("p/a", 1, after_s=1)
    assert [reading.time for reading in sensor.readings] == [START, START + 86_401]
    assert sensor.faults == {"clock_jump": 1}


def test_silence_is_measured_by_the_usual_pause():
    sensor = FakeSensor()
    for _ in range(4):
        sensor.send("p/a", 1, after_s=300)
    sensor.wait(800)
    assert sensor.status == "live"
    sensor.wait(200)
    assert (sensor.status, sensor.problem) == ("silent", "no more readings are coming; check the sensor")


@pytest.mark.parametrize(
    ("columns", "names", "expected"),
    [
        (["Flow Rate (l/min)"], ["flow_rate"], {"flow_rate": "Flow Rate (l/min)"}),
        (["flow"], ["flow.value", "flow.unit"], {"flow.value": "flow"}),
        (["power"], ["SENSOR.ENERGY.Power", "SENSOR.ENERGY.ApparentPower"], {"SENSOR.ENERGY.Power": "power"}),
        (["sensor.pump_1_oil_heat"], ["sensor.oil_heat"], {"sensor.oil_heat": "sensor.pump_1_oil_heat"}),
        (["heat"], ["in.heat", "out.heat"], {}),
        (["in.heat", "out.heat"], ["heat"], {}),
        (["inlet_heat"], ["heat"], {}),
        (["heat", "flow"], ["flow", "cpu.heat"], {"flow": "flow"}),
        (["heat"], ["cpu.heat", "heat"], {"heat": "heat"}),
    ],
)
def test_a_column_is_matched_only_if_that_is_unambiguous(columns, names, expected):
    matcher = ColumnMatcher(columns)
    for name in names:
        matcher.learn([name])
    assert matcher.columns_by_name == expected


@pytest.mark.parametrize(
    "keys", [{"topic": "a/#/b"}, {"topic": "a/pump-+"}, {"topic": ""}, {"names": {"a": "c", "b": "c"}}]
)
def test_bad_settings_are_refused(keys):
    with pytest.raises(ValueError, match=f"^{next(iter(keys))}: "):
        SensorTopics(**{"broker": "plant", "topic": "a", **keys})
