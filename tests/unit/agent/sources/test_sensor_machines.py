"""One source keeps its machines apart, and a backlog from its live readings."""

import random

import pytest

from fog_agent.shared.source_config import SensorTopics, SourceConfig
from fog_agent.sources.sensor.state import SensorState
from fog_agent.worker.events.messages import Topics
from fog_agent.worker.events.status import LOST, status_payload
from fog_common.wire.data.windows import Windowing
from support.sensors import START, FakeSensor, signature_of

MODEL = signature_of("heat", windows=Windowing(3, 1, "time", "recording", period=1.0, resampled=True))


@pytest.mark.parametrize(
    ("topic", "message"),
    [
        ("hall/{machine}/data", lambda n: (f"hall/{n}/data", {"heat": n})),
        ("hall/{machine}/#", lambda n: (f"hall/{n}/heat", n)),
        ("p", lambda n: ("p", {"meta": {"assetId": str(n)}, "heat": n})),
        ("p", lambda n: ("p", {"id": n, "heat": n})),
        ("p", lambda n: ("p", {"device": str(n), "name": "heat", "value": n})),
    ],
)
def test_a_hundred_machines_have_their_own_windows_and_fall_silent_alone(topic, message):
    sensor = FakeSensor(MODEL, topic)
    for second in range(26):
        sensor.wait(1)
        for machine in range(100 if second < 8 else 99):
            sensor.send(*message(machine))
    names = [example.details["series"] for example in sensor.examples]
    assert sensor.inputs == [[[int(name)] * 3] for name in names]
    states = {name: health.state for name, health in sensor.state.machines(sensor.now).items()}
    assert states == {str(n): "live" if n < 99 else "silent" for n in range(100)}
    assert ("machine" in sensor.examples[0].details) == ("{machine}" in topic)


@pytest.mark.parametrize(
    "message",
    [
        lambda n: ("p", {"id": n % 256, "heat": 1}),
        lambda n: ("p", {"id": random.Random(n).randrange(10_000), "heat": 1}),
        lambda n: ("p", {"name": f"recipe {n // 50 % 2}", "heat": 1}),
        lambda n: ("p", {"pump": ["idle", "busy"][n % 2], "motor": n % 3, "heat": 1}),
        lambda n: ("p", {"device": f"d{n % 2}", "ab"[n % 2]: 1, "rssi": -60}),
        lambda n: (f"p/d{n % 2}", {"device": f"d{n % 2}", "heat": 1}),
        lambda n: ("p", {"gateway": {"id": f"g{n % 2}"}, "heat": 1}),
    ],
    ids=["counter", "random", "recipe", "state", "other quantities", "other topics", "gateway"],
)
def test_other_ids_are_no_machines(message):
    sensor = FakeSensor()
    for number in range(700):
        sensor.send(*message(number), after_s=0.1)
    assert {reading.machine for reading in sensor.readings} == {""}


def test_the_owner_can_name_the_id_or_say_that_there_is_one_machine():
    named, single = FakeSensor(names={"kennung": "machine"}), FakeSensor()
    single.state = SensorState(SensorTopics("plant", "p"), is_one_machine=True)
    for name in "abab":
        named.send("p", {"kennung": name, "heat": 1})
        single.send("p", {"device": name, "heat": 1})
    assert [reading.machine for reading in named.readings + single.readings] == [*"abab", *[""] * 4]


def test_a_model_that_has_learned_the_id_still_gets_one_series():
    sensor = FakeSensor(signature_of("id", windows=Windowing(3, 3)))
    for number in range(12):
        sensor.send("p", {"id": number % 3, "heat": 1}, after_s=1)
    assert sensor.inputs == [[[0, 1, 2]]] * 4


def test_retained_values_and_last_wills_belong_to_their_machine():
    sensor = FakeSensor(signature_of("heat", "valve"), "z/{machine}/#")
    sensor.state.roster.expected.update("ab")
    for name, valve in (("a", 0), ("b", 1)):
        sensor.send(f"z/{name}/valve", valve, retain=True)
    for name in "ab":
        sensor.send(f"z/{name}/heat", 5)
    sensor.wait(1)
    sensor.send("z/a/availability", "offline")
    own = Topics(publish_under="z/alarms", discovery_prefix="", fleet="f", node="n", model="m", source="s", series="7")
    sensor.send(own.status, status_payload(own, LOST, None), after_s=1)
    sensor.send(f"z/{'x' * 101}/heat", 5)
    assert sensor.inputs == [[5, 0], [5, 1]]
    assert {name: each.state for name, each in sensor.state.machines(sensor.now).items()} == {
        "a": "silent",
        "b": "live",
    }


@pytest.mark.parametrize("topic", ["a/p-{machine}", "{machine}/{machine}", ("a/{machine}", "b"), "$share/g/a"])
def test_a_misplaced_placeholder_and_a_shared_subscription_are_refused(topic):
    with pytest.raises(ValueError, match=r"^topic: .*(whole level|shared)"):
        SensorTopics("plant", topic)


def test_a_machine_is_named_in_only_one_way():
    with pytest.raises(ValueError, match="names the machines already"):
        SourceConfig(mqtt=SensorTopics("plant", "a/{machine}"), machine="pump-7")


@pytest.mark.parametrize("period_s", [1, 60])
@pytest.mark.parametrize("old_counts", [[1] * 30, [0] * 10 + [500] + [0] * 19], ids=["interleaved", "at once"])
def test_a_backlog_costs_the_live_readings_no_window(period_s, old_counts):
    sensor = FakeSensor(signature_of("a", windows=Windowing(3, 1, "time", period=period_s)), time="t")
    for number, count in enumerate([0, 0, 0, *old_counts, 0]):
        sensor.send("p", {"t": START + period_s * number, "a": number}, after_s=period_s)
        for old in range(count):
            sensor.send("p", {"t": START + period_s * (number + old - 1000), "a": -1})
    assert sensor.inputs == [[[n, n + 1, n + 2]] for n in range(32)]
    assert sensor.faults == {"late_reading": sum(old_counts)}


def test_ids_on_a_topic_that_the_model_does_not_take_leave_its_windows_alone():
    sensor = FakeSensor(signature_of("in.heat", "out.heat", windows=Windowing(3, 3)))
    for number in range(9):
        sensor.send("p/log", {"id": "ab"[number % 2], "level": 1}, after_s=1)
        for name in ("in", "out"):
            sensor.send(f"p/{name}", {"id": name, "heat": number})
    assert sensor.inputs == [[[n, n + 1, n + 2]] * 2 for n in (0, 3, 6)]


def test_a_model_that_found_its_machines_in_the_tags_of_a_log_finds_them_in_messages_too():
    sensor = FakeSensor(signature_of("heat", "flow", windows=Windowing(2, 2, machines_in_tags=True)))
    for number in range(8):
        sensor.send("p", {"pump-1": {"heat": number, "flow": 1}, "pump-2": {"heat": -number, "flow": 2}}, after_s=1)
    assert [example.details["series"] for example in sensor.examples[-2:]] == ["pump-1", "pump-2"]
    assert sensor.inputs[-2:] == [[[6, 7], [1, 1]], [[-6, -7], [2, 2]]]
