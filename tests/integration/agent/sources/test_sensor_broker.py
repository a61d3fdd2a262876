"""A sensor on a real mosquitto."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from unittest.mock import Mock

import pytest

from fog_agent.shared.source_config import SensorTopics, SiteBroker, SourceConfig
from fog_agent.sources.opening import open_source
from fog_agent.sources.sensor import inbox as sensor_inbox
from fog_agent.sources.sensor import source as sensor_module
from fog_agent.sources.sensor.messages import MESSAGE_OVERHEAD_BYTES
from fog_agent.sources.sensor.source import Sensor
from fog_common.bus.base import Connected, Disconnected, Received
from fog_common.wire.data.windows import Windowing
from fog_learning.serving.inference.arrays import tensor_array
from foglearn.fleet.broker import Broker
from support.sensors import publishing, signature_of


def wait_until(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline


@contextmanager
def listening(broker, topic="p/#"):
    """Start a sensor, and wait for its subscription, which a retained message proves."""
    with publishing(broker.port) as publisher:
        publisher.publish("p/valve", "ON", retain=True)
        with closing(Sensor("pump", SensorTopics("plant", topic), SiteBroker(broker.host, broker.port))) as sensor:
            sensor.start()
            wait_until(lambda: not sensor.read(0.02) and sensor.health().faults)
            yield sensor, publisher


def test_readings_flow_again_after_a_restart_of_the_broker(broker):
    with listening(broker) as (sensor, publisher):
        assert sensor.health().state == "connecting"
        publisher.publish("p/flow", "{")
        publisher.publish("p/flow", 2)
        assert [reading.values for reading in sensor.read(60)] == [{"valve": 1, "flow": 2}]
        health = sensor.health()
        assert (health.state, health.received, health.faults) == ("live", 3, {"stale_retained": 1, "broken_json": 1})
        broker.kill()
        wait_until(lambda: not sensor.read(0.02) and sensor.health().state == "failed")
        with Broker.start("mosquitto", broker.port), publishing(broker.port) as second_publisher:
            wait_until(lambda: not sensor.read(0.02) and "reconnected" in sensor.health().faults)
            second_publisher.publish("p/flow", 3)
            assert [reading.values for reading in sensor.read(60)] == [{"flow": 3}]
            assert sensor.health().state == "live"


@pytest.mark.parametrize("comes_first", [False, True])
def test_a_retained_value_counts_after_an_outage_also_if_it_comes_before_the_subscription_is_granted(
    monkeypatch, comes_first
):
    subscription, clock = Mock(), Mock(wraps=time)
    monkeypatch.setattr(sensor_module, "SiteSubscription", subscription)
    monkeypatch.setattr(sensor_module, "time", clock)
    sensor, model = Sensor("pump", SensorTopics("plant", "p/#"), SiteBroker("unused")), signature_of("flow", "valve")
    on_event = subscription.call_args.args[-1]

    def answers(now, *events):
        clock.monotonic.return_value = clock.time.return_value = now
        for event in (*events, Received("p/flow", str(now).encode())):
            on_event(event)
        return len(sensor.examples(model, 0, 99))

    answers(0, Connected(), Received("p/valve", b"1"))
    assert sum(map(answers, range(1, 30))) > 20
    on_event(Disconnected("lost"))
    valve = Received("p/valve", b"1", retain=True)
    answers(120, *((valve, Connected()) if comes_first else (Connected(), valve)))
    assert sum(map(answers, range(121, 150))) > 20


@pytest.mark.parametrize("names", [{}, {"other": "name"}])
def test_a_sensor_that_is_closed_and_opened_goes_on_unless_its_settings_have_changed(broker, tmp_path, names):
    model, file = signature_of("flow", windows=Windowing(3, 1, "time", period=600.0)), tmp_path / "job/sources/pump"
    brokers, windows = {"plant": SiteBroker(broker.host, broker.port)}, []
    with publishing(broker.port) as publisher:
        publisher.publish("p/valve", "ON", retain=True)
        for keys, values in (({}, (1, 5)), ({"names": names}, (2, 6, 3))):
            config = SourceConfig(mqtt=SensorTopics("plant", "p/#", **keys))
            with closing(open_source("pump", config, brokers, file=file)) as sensor:
                sensor.start()
                wait_until(lambda sensor=sensor: not sensor.examples(model, 0.02, 9) and sensor.health().faults)
                for value in values:
                    publisher.publish("p/flow", value)
                wait_until(lambda sensor=sensor, values=values: sensor.health().received > len(values))
                if keys:  # the first is closed with its messages unread
                    windows = [tensor_array(each.inputs[0]).ravel().tolist() for each in sensor.examples(model, 0, 9)]
    assert windows == ([[2, 6, 3]] if names else [[1, 5, 2], [5, 2, 6], [2, 6, 3]])
    assert (file.stat().st_mode & 0o777, file.parent.stat().st_mode & 0o777) == (0o600, 0o700)


def test_a_flood_drops_the_oldest_messages_and_no_window_spans_the_hole(broker, monkeypatch):
    monkeypatch.setattr(sensor_inbox, "MAX_INBOX_BYTES", 10 * (MESSAGE_OVERHEAD_BYTES + 10))
    model = signature_of("flow", windows=Windowing(4, 4))
    with listening(broker) as (sensor, publisher):
        publisher.publish("p/flow", 99)
        wait_until(lambda: sensor.health().received == 2)
        assert not sensor.examples(model, 0, 10)
        for number in range(25):
            publisher.publish("p/flow", number)
        wait_until(lambda: sensor.health().received == 27)
        (example,) = sensor.examples(model, 60, 10)
        assert tensor_array(example.inputs[0]).tolist() == [[[20, 21, 22, 23]]]
        assert (sensor.health().dropped, sensor.health().faults["flood"]) == (20, 1)


def test_a_topic_that_has_used_up_its_turn_is_shut_out_while_the_others_are_answered(broker, monkeypatch):
    model = signature_of("flow")
    with listening(broker, "{machine}/#") as (sensor, publisher):

        def answered(*machines):
            received = sensor.health().received
            for machine in machines:
                publisher.publish(f"{machine}/flow", 1)
            wait_until(lambda: sensor.health().received == received + len(machines))
            return [example.details["machine"] for example in sensor.examples(model, 0, 99)]

        monkeypatch.setattr(sensor_module, "MIN_STATUS_GAP_S", 0.0)
        monkeypatch.setattr(sensor_inbox, "SHUT_OUT_S", 600.0)
        answered(*["loud", "calm"] * 3)
        monkeypatch.setattr(sensor_module, "MAX_TURN_S", 0.0)
        assert answered("loud", "loud", "loud", "calm") == ["loud", "calm"]
        assert answered("loud", "calm") == ["calm"]
        health = sensor.health()
        assert (health.state, health.dropped) == ("live", 3) and "more comes on loud/flow" in health.problem
        assert (health.machines["loud"].state, health.machines["calm"].state) == ("silent", "live")


def test_the_messages_that_were_kept_for_a_takeover_are_no_flood(broker, monkeypatch):
    model = signature_of("flow")
    monkeypatch.setattr(sensor_module, "MAX_TURN_S", 0.0)
    with listening(broker, "{machine}/#") as (sensor, publisher):
        sensor.stand_by(["moved"])
        sensor.expect(["own"])
        for machine in ["moved"] * 5 + ["own"]:
            publisher.publish(f"{machine}/flow", 1)
        wait_until(lambda: sensor.health().received == 2)
        assert len(sensor.examples(model, 0, 99)) == 1
        sensor.stand_by([])
        assert (len(sensor.examples(model, 0, 99)), sensor.health().dropped) == (5, 0)


def test_a_forgotten_machine_leaves_nothing_behind_and_its_retained_reading_does_not_bring_it_back(broker, tmp_path):
    model, file = signature_of("flow", windows=Windowing(3, 1, "time", period=600.0)), tmp_path / "job/sources/pump"
    config = SourceConfig(mqtt=SensorTopics("plant", "p/{machine}"))
    brokers = {"plant": SiteBroker(broker.host, broker.port)}

    @contextmanager
    def opened():
        with closing(open_source("pump", config, brokers, file=file)) as sensor:
            sensor.start()
            wait_until(lambda: not sensor.examples(model, 0.02, 9) and sensor.health().faults)
            yield sensor

    def send(sensor, *machines):
        received = sensor.health().received
        for machine in machines:
            publisher.publish(f"p/{machine}", {"flow": 1})
        wait_until(lambda: sensor.health().received == received + len(machines))

    with publishing(broker.port) as publisher:
        publisher.publish("p/scrapped", {"flow": 1}, retain=True)
        with opened() as sensor:
            send(sensor, *["scrapped", "kept"] * 3)
        with opened() as sensor:
            assert b"scrapped" in file.read_bytes()
            send(sensor, "scrapped", "kept")
            sensor.forget(["scrapped"])
            assert b"scrapped" not in file.read_bytes() and b"kept" in file.read_bytes()
            assert [example.details["machine"] for example in sensor.examples(model, 0, 9)] == ["kept"]
            assert list(sensor.health().machines) == ["kept"]
        with opened() as sensor:
            send(sensor, "kept")
            sensor.examples(model, 0, 9)
            assert list(sensor.health().machines) == ["kept"]
            send(sensor, *["scrapped"] * 3)
            assert [example.details["machine"] for example in sensor.examples(model, 0, 9)] == ["scrapped"]


def test_close_wakes_a_waiting_thread(broker):
    with listening(broker) as (sensor, _), ThreadPoolExecutor() as pool:
        waiting = pool.submit(sensor.read, 120)
        sensor.close()
        assert waiting.result(60) == []


def test_a_machine_is_live_once_it_is_answered_and_overlapping_filters_give_its_reading_once(broker):
    with listening(broker, ("{machine}/#", "{machine}/flow")) as (sensor, publisher):
        model, examples = signature_of("flow"), []
        sensor.expect("ab")
        for machine in "ab":
            publisher.publish(f"{machine}/flow", 1)
            examples += sensor.examples(model, 60, 10)
            assert sensor.health().machines[machine].state == "live"
        assert [example.details["machine"] for example in examples] == ["a", "b"]
