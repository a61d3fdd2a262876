"""With a hold time, only a change that has lasted is an event."""

from __future__ import annotations

import random
from collections.abc import Iterable

import pytest

from fog_agent.worker.events import changes
from fog_agent.worker.events.changes import ChangeFilter
from fog_agent.worker.events.messages import Answer


def passing(change_filter: ChangeFilter, fields: Iterable[dict], times: Iterable[float] = range(10**6)) -> list[int]:
    """Return the positions of the events. The answers arrive a millisecond apart, as in a fast replay."""
    answers = [
        Answer("id", 1.7e9 + time, index / 1000, 1, answer_fields)
        for index, (answer_fields, time) in enumerate(zip(fields, times, strict=False))
    ]
    return [index for index, answer in enumerate(answers) if change_filter.event(answer)]


def anomalies(pattern: str) -> list[dict]:
    return [{"anomaly": mark == "X", "score": index / 10} for index, mark in enumerate(pattern)]


@pytest.mark.parametrize(
    ("hold_s", "pattern", "expected"),
    [
        (None, "..X", [0, 1, 2]),
        (0, "..XX.", [0, 2, 4]),
        (2, "....XXXX....", [2, 6, 10]),
        (2, "....XX....XX...", [2]),
        (2, "XXXX", [2]),
    ],
)
def test_a_state_is_an_event_once_it_has_lasted(hold_s: float | None, pattern: str, expected: list[int]) -> None:
    assert passing(ChangeFilter(hold_s), anomalies(pattern)) == expected


def test_no_event_comes_sooner_after_the_next_answer_than_the_filter_has_said() -> None:
    rng, change_filter, earliest, waits, events = random.Random(0), ChangeFilter(3.0), 0.0, set(), 0
    marks = "".join(rng.choice(".X") * rng.choice((1, 1, 2, 3, 9)) for _ in range(300))
    for time, fields in enumerate(anomalies(marks)):
        waits.add(change_filter.shortest_change_s)
        earliest = max(earliest, time + change_filter.shortest_change_s)
        if change_filter.event(Answer("id", 1.7e9 + time, time, 1, fields)):
            assert time >= earliest
            events += 1
    assert waits == {0.0, 3.0} and events > 20


def test_two_other_classes_do_not_add_up() -> None:
    assert passing(ChangeFilter(2), [{"class": name} for name in "aaabbccbbb"]) == [2, 9]


def test_the_rounding_of_times_delays_no_event() -> None:
    assert passing(ChangeFilter(0.3), anomalies("....."), [index / 10 for index in range(5)]) == [3]


def test_a_dip_delays_the_alarm_only_by_the_time_that_it_takes() -> None:
    assert passing(ChangeFilter(4), anomalies(".....XXX.XXX.XXX")) == [4, 11]
    assert passing(ChangeFilter(4), anomalies(".....XXXX..XXXX")) == [4, 13]


def test_a_noisy_fault_gives_one_alarm_and_one_all_clear() -> None:
    rng = random.Random(0)
    fields = [{"anomaly": rng.random() < (0.85 if 1000 <= index < 3000 else 0.05)} for index in range(5000)]
    change_filter = ChangeFilter(30)
    normal, alarm, all_clear = passing(change_filter, fields, [index / 10 for index in range(5000)])
    assert 300 <= normal < 400 and 1250 <= alarm < 1550 and 3300 <= all_clear < 3400
    assert not change_filter.is_unsettled(5.0)


@pytest.mark.parametrize(("flicker", "is_unsettled"), [("ba", True), ("baa", True), ("baaaaaaaaa", False)])
def test_a_frequent_short_class_is_no_event_but_unsettled(flicker: str, is_unsettled: bool) -> None:
    change_filter = ChangeFilter(2)
    assert passing(change_filter, [{"class": name} for name in "aaa" + flicker * 20]) == [2]
    assert change_filter.is_unsettled(1.0) == is_unsettled
    passing(change_filter, [{"class": "a"}] * 20, range(3 + 20 * len(flicker), 1000))
    assert not change_filter.is_unsettled(1.0)


@pytest.mark.parametrize("later_times", [[3], [2] * 50], ids=["no second reading", "times that stand still"])
def test_an_anomaly_that_cannot_last_is_unsettled(later_times: list[int]) -> None:
    change_filter = ChangeFilter(2)
    assert passing(change_filter, anomalies("..." + "X" * 50), [0, 1, 2, *later_times]) == [2]
    assert not change_filter.is_unsettled(3.0)
    assert change_filter.is_unsettled(5.0)


@pytest.mark.parametrize("jump_s", [60, 86_400])
def test_a_gap_or_a_clock_that_jumps_ahead_counts_as_one_step(jump_s: float) -> None:
    times = [index + (jump_s if index >= 7 else 0) for index in range(20)]
    assert passing(ChangeFilter(4), anomalies("......XXXXXX"), times) == [4, 10]


def test_a_gap_after_the_very_first_answer_does_not_count() -> None:
    assert passing(ChangeFilter(2), anomalies("XXXXX"), [0, 100, 101, 102, 103]) == [3]


def test_a_clock_that_is_set_back_costs_at_most_one_step() -> None:
    times = [index - (3600 if index >= 7 else 0) for index in range(20)]
    assert passing(ChangeFilter(4), anomalies("......XXXXXX"), times) == [4, 11]


def test_the_pauses_of_a_slow_or_bursty_source_count_once_they_repeat() -> None:
    assert passing(ChangeFilter(30), anomalies("....XX"), range(0, 600, 60)) == [2, 5]
    bursts = [10 * (index // 50) + index % 50 / 1000 for index in range(200)]
    assert passing(ChangeFilter(15), anomalies("X" * 200), bursts) == [150]


def test_each_series_has_its_own_state() -> None:
    fields = [{"series": name, "anomaly": name == "b"} for name in "ababab"]
    change_filter = ChangeFilter(2)
    assert passing(change_filter, fields, [0, 0, 1, 1, 2, 2]) == [4, 5]
    assert {name: answer.fields["anomaly"] for name, answer in change_filter.current().items()} == {
        "a": False,
        "b": True,
    }


def test_the_number_of_series_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(changes, "MAX_SERIES", 2)
    change_filter = ChangeFilter(0)
    passing(change_filter, [{"series": name, "anomaly": False} for name in "abac"])
    assert list(change_filter.current()) == ["a", "c"]


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ([index / 7 for index in range(9)], [2, 5, 8]),
        ([1.5] * 4 + [9.5] + [1.5] * 4, [2]),
        ([float("nan")] * 9, [2]),
        ([1, 1, 1, 2, 3, 4, 4, 4], [2, 7]),
    ],
)
def test_values_are_an_event_once_they_have_differed_from_the_last_one(values: list, expected: list[int]) -> None:
    fields = [{"value": value, "file": f"{index}.jpg"} for index, value in enumerate(values)]
    assert passing(ChangeFilter(2), fields) == expected


@pytest.mark.parametrize("unknown", ["unknown", None])
@pytest.mark.parametrize(
    ("pattern", "events", "is_unsettled"),
    [
        ("ggg?ggg", "g", False),
        ("ggg???ggg", "g?g", False),
        ("ggg?b?b", "g?", False),
        ("gggbb?bb", "g?b", False),
        ("ggg" + "?g" * 8, "g", True),
    ],
)
def test_good_does_not_stand_while_the_answers_waver_around_unknown(unknown, pattern, events, is_unsettled) -> None:
    change_filter = ChangeFilter(2)
    positions = passing(change_filter, [{"class": unknown if mark == "?" else mark} for mark in pattern])
    assert "".join(pattern[position] for position in positions) == events
    assert change_filter.is_unsettled(0.0) == is_unsettled
