"""Faults that are each shorter than the hold time add up to one alarm."""

from __future__ import annotations

import random

import pytest

from fog_agent.worker.events.changes import ChangeFilter, verdict
from fog_agent.worker.events.messages import Answer
from support.counting import counted

RATE = 5


def every(period_s: float, length_s: float, duration_s: float = 600) -> list[bool]:
    """Return whether each answer is bad, with 10 normal seconds before the faults and 100 after them."""
    faults = [index % round(period_s * RATE) < round(length_s * RATE) for index in range(round(duration_s * RATE))]
    return [False] * 10 * RATE + faults + [False] * 100 * RATE


def events(change_filter: ChangeFilter, fields: list[dict], rate: float = RATE) -> list[Answer]:
    answers = (Answer("id", index / rate, index / rate, 1, each) for index, each in enumerate(fields))
    return [event for answer in answers if (event := change_filter.event(answer))]


def changes(flags: list[bool], hold_s: float = 2, rate: float = RATE) -> list[tuple[bool, float]]:
    found = events(ChangeFilter(hold_s), [{"anomaly": flag} for flag in flags], rate)
    return [(verdict(event), event.time) for event in found]


@pytest.mark.parametrize(
    ("hold_s", "period_s", "length_s", "begins_at"),
    [(2, 4, 1, 18.4), (2, 0.4, 0.2, 14.8), (2, 8, 0.4, 58), (2, 25, 1, 60.4), (120, 100, 60, 210.4)],
)
def test_recurring_faults_are_one_alarm_that_ends_after_the_last(hold_s, period_s, length_s, begins_at):
    normal = [False] * round(5 * hold_s * RATE)
    _, alarm, all_clear = changes(normal + every(period_s, length_s) + normal * 2, hold_s)
    assert alarm == (True, pytest.approx(5 * hold_s + begins_at))
    assert 610 - period_s < all_clear[1] - 5 * hold_s <= 610 + max(60, 5 * hold_s) + hold_s


@pytest.mark.parametrize(
    "flags",
    [every(10, 0.2), every(40, 1), every(4, 1, duration_s=8)],
    ids=["too short", "too seldom", "only two"],
)
def test_a_few_stray_answers_are_no_alarm(flags):
    assert changes(flags) == [(False, 2)]


@pytest.mark.parametrize(("period", "expected"), [(3, [False, True, False]), (6, [False])])
def test_a_slow_sensor_alarms_with_four_bad_answers_among_twelve(period, expected):
    flags = [False] * 3 + [index % period == 0 for index in range(60)] + [False] * 15
    assert [state for state, _ in changes(flags, rate=1 / 60)] == expected


def test_a_fault_that_has_lasted_ends_after_the_hold_time_however_it_began():
    flags = every(4, 1, duration_s=20)[: 30 * RATE] + [True] * 10 * RATE + [False] * 10 * RATE
    assert changes(flags) == [(False, 2), (True, 18.4), (False, 42)]


@pytest.mark.parametrize("rate", [0.1, 1, 2, 5])
def test_a_model_that_errs_once_in_a_hundred_answers_hardly_ever_alarms(rate):
    rng = random.Random(0)
    found = changes([rng.random() < 0.01 for _ in range(round(3600 * rate))], rate=rate)
    assert sum(state for state, _ in found) <= 1


@pytest.mark.parametrize("share", [0.02, 0.04, 0.1, 0.3])
def test_random_faults_give_no_flood(share):
    rng = random.Random(0)
    assert len(changes([rng.random() < share for _ in range(3600 * RATE)])) <= 30


@pytest.mark.parametrize(
    ("alarm_classes", "passing", "expected"),
    [
        (["rusty"], "rusty", ["good", "rusty", "good"]),
        (["bent, rusty"], "rusty", ["good", "rusty", "good"]),
        (["rusty"], "unknown", ["good", "unknown", "good"]),
        (["rusty"], "empty", ["good"]),
        ([], "rusty", ["good"]),
    ],
)
def test_only_alarm_classes_add_up(alarm_classes, passing, expected):
    fields = [{"class": passing if flag else "good"} for flag in every(4, 1)]
    assert [verdict(event) for event in events(ChangeFilter(2, alarm_classes), fields)] == expected


def test_alarm_classes_add_up_together_and_their_alarm_is_settled():
    change_filter = ChangeFilter(2, ["bent", "rusty"])
    classes = [("bent", "rusty")[index // 20 % 2] if flag else "good" for index, flag in enumerate(every(4, 0.4, 60))]
    found = events(change_filter, [{"class": name} for name in classes[: 70 * RATE]])
    assert [verdict(event) for event in found] == ["good", "bent"]
    assert not change_filter.is_unsettled(80.0)


def test_a_detector_keeps_the_count_of_a_passing_alarm_class_and_goes_on_counting_the_others():
    frames = [counted({"cat": int(flag), "dog": int(index >= 200)}) for index, flag in enumerate(every(4, 1))]
    counts = [tuple(event.fields["counts"].values()) for event in events(ChangeFilter(2, ["cat"]), frames)]
    assert counts == [(0, 0), (1, 0), (1, 1), (0, 1)]
