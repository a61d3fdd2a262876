"""Which names are machines, what the status says of those that are left out, and who pays for a flood."""

from __future__ import annotations

from collections import Counter

import pytest

from fog_agent.sources.sensor import inbox as sensor_inbox
from fog_agent.sources.sensor.examples import MAX_SERIES
from fog_agent.sources.sensor.inbox import SHUT_OUT_S, Inbox, Outage
from fog_agent.sources.sensor.messages import Message
from fog_agent.sources.sensor.roster import MAX_NEWCOMERS, MIN_LEFT_OUT_S
from fog_agent.sources.sensor.state import FLOOD_SHOWN_S, MAX_WAIT_S
from fog_common.wire.data.windows import Windowing
from support.sensors import START, FakeSensor, signature_of

MODEL = signature_of("heat", windows=Windowing(3, 1, "time", period=1.0, resampled=True))


def run(sensor, seconds, machines, **others):
    for _ in range(seconds):
        sensor.wait(1)
        for name, payload in ({name: {"heat": 1} for name in machines} | others).items():
            sensor.send(f"p/{name}", payload)


def states(sensor):
    return {name: each.state for name, each in sensor.state.machines(sensor.now).items()}


@pytest.mark.parametrize("model", [MODEL, signature_of("heat")])
@pytest.mark.parametrize(
    "messages",
    [
        [("", {"heat": 1})],
        [("", [{"heat": 1}] * 9)],
        [("", {"heat": 1}), ("/rssi", -60), ("/battery", 9)],
        [("", {"heat": 1}, 0, True)] * 3,
    ],
    ids=["one", "batch", "three topics", "retained"],
)
def test_a_stray_makes_no_machine_not_even_after_a_restart(model, messages):
    sensor = FakeSensor(model, "p/{machine}/#")
    for _ in range(2 if model.windows else 1):
        for ending, *message in messages:
            sensor.send(f"p/stray{ending}", *message)
        run(sensor, 6, ["real"])
        assert (states(sensor), sensor.problem) == ({"real": "live"}, "")
        if model.windows:
            assert {each.details["machine"] for each in sensor.examples} == {"real"}
            sensor.restart(model)


def test_a_single_reading_is_answered_before_its_machine_counts():
    sensor = FakeSensor(signature_of("heat"), "p/{machine}")
    run(sensor, 1, ["tester"])
    assert (sensor.inputs, states(sensor)) == ([[1]], {})


def test_a_machine_after_many_strays_is_watched_at_once_and_missed_when_it_falls_silent():
    sensor = FakeSensor(MODEL, "p/{machine}")
    run(sensor, 1, range(MAX_NEWCOMERS + 50))
    run(sensor, 4, ["real"])
    assert states(sensor) == {"real": "live"}
    run(sensor, 1, range(2000, 2050 + MAX_NEWCOMERS))
    sensor.wait(20)
    assert states(sensor) == {"real": "silent"}


def test_an_expected_machine_counts_from_its_first_new_reading_until_it_is_forgotten():
    sensor = FakeSensor(MODEL, "p/{machine}")
    sensor.state.roster.expected.add("slow")
    sensor.send("p/slow", {"heat": 1}, retain=True)
    assert not states(sensor) and "retained ones may be old" in sensor.problem
    run(sensor, 1, ["slow"])
    assert list(states(sensor)) == ["slow"]
    sensor.state.forget(["slow"])
    run(sensor, 1, ["slow"])
    assert not states(sensor)


def test_a_machine_that_is_turned_away_is_named_until_there_is_room():
    sensor = FakeSensor(MODEL, "p/{machine}")
    run(sensor, 5, [*range(MAX_SERIES), "late"])
    assert sensor.problem.startswith("1 machine (late) is not watched, because a source has at most 256; forget")
    sensor.state.forget(["0"])
    run(sensor, 2, [*range(1, MAX_SERIES), "late"])
    assert (states(sensor)["late"], sensor.problem) == ("live", "")


def test_a_machine_without_the_models_quantities_is_named_while_it_sends():
    sensor = FakeSensor(MODEL, "p/{machine}")
    run(sensor, 5, ["real"], other={"warmth": 1})
    assert sensor.status == "live" and sensor.problem.startswith("1 machine (other) is not watched, because none of")
    run(sensor, int(MIN_LEFT_OUT_S) + 1, ["real"])
    assert (states(sensor), sensor.problem) == ({"real": "live"}, "")


def test_an_id_from_the_messages_stays_out_of_the_problem():
    sensor = FakeSensor(MODEL, "p", names={"tag": "machine"})
    for _ in range(5):
        sensor.send("p", {"tag": "real", "heat": 1}, after_s=1)
        sensor.send("p", {"tag": "secret", "warmth": 1})
    assert sensor.problem.startswith("1 machine is not watched")


def test_only_the_machine_that_has_lost_messages_begins_anew_and_the_status_names_its_topic():
    sensor = FakeSensor(MODEL, "p/{machine}")
    run(sensor, 5, ["calm", "loud"])
    sensor.state.on_messages_lost(Counter({"p/loud": 70}), sensor.now)
    sensor.examples.clear()
    run(sensor, 5, ["calm"])
    assert [each.details["machine"] for each in sensor.examples] == ["calm"] * 5
    assert (states(sensor), sensor.state.dropped) == ({"calm": "live", "loud": "silent"}, 70)
    assert "p/loud" in sensor.problem and sensor.state.machines(sensor.now)["loud"].problem == sensor.problem
    run(sensor, int(FLOOD_SHOWN_S), ["calm", "loud"])
    assert (states(sensor)["loud"], sensor.problem) == ("live", "")


def test_only_the_flooder_loses_the_inputs_that_a_slow_model_leaves_behind():
    sensor = FakeSensor(signature_of("heat"), "p/{machine}")
    answered = Counter()
    for second in range(4 * int(MAX_WAIT_S)):
        for name in ["calm", *["loud"] * 50]:
            sensor.state.receive(Message(f"p/{name}", b'{"heat": 1}', False, second, START + second))
        answered.update(each.details["machine"] for each in sensor.state.take_examples(second, limit=10))
    assert "p/loud" in sensor.state.status(second)[1]
    answered.update(each.details["machine"] for each in sensor.state.take_examples(second, limit=10_000))
    assert answered["calm"] == second + 1 and answered["loud"] + sensor.state.dropped == 50 * (second + 1)


@pytest.mark.parametrize("flooded_topic", ["p/loud", "p/junk", "p/{}"])
def test_a_full_inbox_drops_only_the_flood(monkeypatch, flooded_topic):
    monkeypatch.setattr(sensor_inbox, "MAX_INBOX_BYTES", 30_000)
    inbox = Inbox()
    inbox.watched_topics = {"p/calm", "p/loud"}
    inbox.items.append(Outage(0, 1))
    for number in range(1000):
        inbox.add(Message(flooded_topic.format(number) if number % 100 else "p/calm", b"1", False, 1, 1))
    (outage, *messages), lost = inbox.take()
    assert outage == Outage(0, 1) and sum(each.size for each in messages) <= 30_000
    assert sum(each.topic == "p/calm" for each in messages) == 10 and lost.total() == 1000 - len(messages)


def test_a_topic_is_shut_out_for_a_while():
    inbox = Inbox()
    inbox.add(Message("p/loud", b"1", False, 0, 0))
    inbox.shut_out("p/loud", 0)
    messages = [Message(topic, b"1", False, at, at) for at in (1, SHUT_OUT_S) for topic in ("p/calm", "p/loud")]
    assert [inbox.add(each) for each in messages] == [True, False, True, True]
    assert inbox.take() == ([messages[0], *messages[2:]], {"p/loud": 2})
