"""Which changes of a detector's counts are events, and how events, status and Home Assistant show them."""

from __future__ import annotations

import json
import random
from collections import Counter
from collections.abc import Iterable
from types import SimpleNamespace

import pytest
from jinja2 import StrictUndefined
from jinja2.sandbox import ImmutableSandboxedEnvironment

from fog_agent.worker.events.changes import ChangeFilter
from fog_agent.worker.events.discovery import discovery_messages
from fog_agent.worker.events.messages import MAX_LISTED_CLASSES, MAX_MESSAGE_BYTES, Answer, Topics, event_payload
from fog_agent.worker.events.publisher import MAX_UNACKNOWLEDGED_BYTES
from fog_agent.worker.events.status import Condition, status_payload
from fog_common.bus.base import Connected
from support.counting import counted, counter_signature
from support.events import EVENTS, open_publisher

TOPICS = Topics(publish_under="hall", discovery_prefix="ha", fleet="works", node="pi-1", model="pets", source="door")


def events_of(change_filter: ChangeFilter, frames: Iterable[dict[str, int]], rate: float = 1) -> dict[int, dict]:
    """Return the counts of each event, by the number of its frame."""
    events = {}
    for index, counts in enumerate(frames):
        if event := change_filter.event(Answer(str(index), index / rate, index / rate, 1, counted(counts))):
            assert Counter(box["class"] for box in event.fields["boxes"]) == +Counter(event.fields["counts"])
            assert event.fields["count"] == len(event.fields["boxes"])
            events[int(event.id)] = event.fields["counts"]
    return events


def cat_events(hold_s: float | None, cats: Iterable[int], rate: float = 1) -> dict[int, int]:
    events = events_of(ChangeFilter(hold_s), ({"cat": int(count)} for count in cats), rate)
    return {index: counts["cat"] for index, counts in events.items()}


@pytest.mark.parametrize(
    ("hold_s", "cats", "expected"),
    [
        (None, "001", {0: 0, 1: 0, 2: 1}),
        (0, "00110", {0: 0, 2: 1, 4: 0}),
        (2, "0000111100000", {2: 0, 6: 1, 10: 0}),
        (2, "0000110000100", {2: 0}),
        (2, "1111001111011", {2: 1}),
        (2, "000123456789", {2: 0, 5: 3, 8: 6, 11: 9}),
        (2, "999876543210", {2: 9, 5: 6, 8: 3, 11: 0}),
        (3, "0000111511111", {3: 0, 7: 1}),
        (3, "0000111220000", {3: 0, 7: 1, 12: 0}),
        (3, "5555444044444", {3: 5, 7: 4}),
        (3, "0000110111111", {3: 0, 9: 1}),
    ],
)
def test_a_count_is_an_event_once_it_has_been_higher_or_lower_for_the_hold_time(hold_s, cats, expected):
    assert cat_events(hold_s, cats) == expected


def test_a_count_that_wanders_is_reported_on_time_and_then_rests():
    events = cat_events(2, [0] * 20 + [11, 12] * 500, rate=5)
    assert list(events) == [10, 30]
    assert events[30] in (11, 12)


@pytest.mark.parametrize(("seen_share", "expected"), [(0.1, [0]), (0.5, [0, 1]), (0.6, [0, 1]), (0.9, [0, 1])])
def test_an_object_whose_score_flickers_for_ten_minutes_is_reported_at_most_once(seen_share, expected):
    rng = random.Random(0)
    cats = [0] * 50 + [rng.random() < seen_share for _ in range(3000)]
    assert list(cat_events(5, cats, rate=5).values()) == expected


def test_a_class_that_flickers_neither_delays_another_nor_gets_into_its_event():
    frames = [{"cat": int(index >= 10), "dog": int(index % 4 == 1)} for index in range(40)]
    assert events_of(ChangeFilter(3), frames) == {3: {"cat": 0, "dog": 0}, 13: {"cat": 1, "dog": 0}}


def test_an_object_that_one_frame_misses_stays_in_the_event_of_another_class():
    frames = [{"cat": int(index >= 10), "dog": int(index != 13)} for index in range(20)]
    assert events_of(ChangeFilter(3), frames)[13] == {"cat": 1, "dog": 1}


def test_the_first_lasting_counts_are_an_event_after_an_outage_and_with_other_classes():
    change_filter = ChangeFilter(2)
    assert events_of(change_filter, [{"cat": 1}] * 5) == {2: {"cat": 1}}
    change_filter.forget()
    assert events_of(change_filter, [{"cat": 1}] * 5 + [{"cow": 1}] * 2) == {2: {"cat": 1}}
    assert change_filter.current() == {}
    change_filter.forget()
    assert events_of(change_filter, [{"cat": 1}] * 5 + [{"cow": 1}] * 5) == {2: {"cat": 1}, 7: {"cow": 1}}


def test_counts_that_keep_contradicting_the_last_event_are_unsettled():
    change_filter = ChangeFilter(2)
    events_of(change_filter, [{"cat": 0}] * 5)
    assert not change_filter.is_unsettled(5)
    assert not events_of(change_filter, [{"cat": index % 2} for index in range(31)])
    assert change_filter.is_unsettled(31)


def published(counts: dict[str, int]) -> dict:
    payload = event_payload(TOPICS, Answer("a", 0.0, 0.0, 1, counted(counts)))
    assert len(payload) <= MAX_MESSAGE_BYTES
    return json.loads(payload)


def test_an_event_with_too_many_boxes_keeps_the_best_and_all_counts():
    event = published({"cat": 200, "dog": 100})
    assert (event["count"], event["counts"]) == (300, {"cat": 200, "dog": 100})
    assert len(event["boxes"]) == 300 - event["boxes_omitted"] > 100
    assert event["boxes"] == counted(event["counts"])["boxes"][: len(event["boxes"])]


def test_few_large_events_are_under_way_at_a_time_and_all_arrive(tmp_path, monkeypatch):
    under_way, listeners = [], []

    def publish_confirmed(topic, payload, on_puback, retain):
        if topic == EVENTS:
            under_way.append((len(payload), on_puback))

    def make_bus(config, name, on_event, will, **options):
        listeners.append(on_event)
        return SimpleNamespace(publish_confirmed=publish_confirmed, close=lambda will: None)

    monkeypatch.setattr("fog_agent.worker.events.publisher.MqttBus", make_bus)
    publisher = open_publisher(1, tmp_path)
    publisher.add([Answer(str(index), 0.0, 0.0, 1, counted({"cat": 300})) for index in range(20)])
    listeners[0](Connected())
    while under_way:
        assert sum(size for size, _ in under_way) <= MAX_UNACKNOWLEDGED_BYTES
        _, acknowledge = under_way.pop(0)
        acknowledge(None)
    publisher.close()
    assert (publisher.delivery().sent, publisher.delivery().queued) == (20, 0)


def test_a_very_long_list_of_classes_loses_only_zeros():
    event = published({f"class {number}": int(number == 1100) for number in range(1200)})
    assert (len(event["counts"]), event["counts"]["class 1100"]) == (MAX_LISTED_CLASSES + 1, 1)
    assert len(event["boxes"]) == 1


def home_assistant(classes: list[str], counts: dict[str, int] | None, chosen: tuple[str, ...] = ()) -> dict[str, str]:
    """Return the state of each sensor by its name."""
    change_filter = ChangeFilter(None)
    if counts is not None:
        change_filter.event(Answer("a", 0.0, 0.0, 1, counted(counts)))
    status = json.loads(status_payload(TOPICS, Condition("live", "", 1), 0.0, change_filter.current()))
    assert "boxes" not in status
    environment = ImmutableSandboxedEnvironment(undefined=StrictUndefined)
    configs = map(json.loads, discovery_messages(TOPICS, counter_signature(classes), {}, chosen).values())
    return {
        config["name"]: environment.from_string(config["value_template"]).render(value_json=status)
        for config in configs
        if config["name"] != "Running"
    }


def test_home_assistant_gets_a_count_for_each_class_whatever_its_name():
    names = ["traffic light", "traffic_light", "Größe/#+", "it's {{ 1 }}", "count", "items", "猫"]
    counts = {name: index for index, name in enumerate(names)}
    assert home_assistant(names, counts) == {"Count": "21"} | {f"{name} count": str(counts[name]) for name in names}
    assert set(home_assistant(names, None).values()) == {"None"}


def test_of_many_classes_home_assistant_gets_the_first_or_the_chosen_ones():
    names = [f"c{number}" for number in range(80)]
    assert len(home_assistant(names, dict.fromkeys(names, 0))) == 1 + MAX_LISTED_CLASSES
    assert home_assistant(names, {"c79": 2}, ("c79",)) == {"Count": "2", "c79 count": "2"}
