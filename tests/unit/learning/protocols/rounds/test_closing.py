"""When a round may close."""

from __future__ import annotations

import pytest

from fog_learning.job.sections import Stragglers
from fog_learning.protocols.rounds.quorum_and_deadline import (
    MIN_RECENT_ARRIVALS,
    RoundClosingPolicy,
    adaptive_deadline_s,
    quorum_size,
    stale_weight,
)


@pytest.mark.parametrize(
    ("quorum", "live", "need"),
    [
        (1.0, 4, 4),
        (0.8, 4, 3),
        (0.8, 5, 4),
        (0.5, 4, 2),
        (0.5, 3, 1),
        (0.01, 4, 1),
        (0.7, 10, 7),
        (0.5, 0, 1),
        (0.6, 5, 3),
        (0.99, 2, 1),
    ],
)
def test_the_quorum_size_is_rounded_down_and_at_least_one(quorum: float, live: int, need: int) -> None:
    assert quorum_size(quorum, live) == need


@pytest.mark.parametrize("quorum", [0.8, 1.0])
def test_a_fixed_deadline_counts_with_any_quorum(quorum: float) -> None:
    assert RoundClosingPolicy(Stragglers(quorum=quorum, deadline_s=30.0), 12.0).fixed_deadline_at() == 42.0
    assert RoundClosingPolicy(Stragglers(quorum=quorum), 12.0).fixed_deadline_at() is None


def test_with_quorum_1_there_is_no_adaptive_deadline() -> None:
    assert adaptive_deadline_s(Stragglers(deadline_s=30.0), [1.0]) is None


def test_the_adaptive_deadline_is_median_plus_k_mad_and_at_least_the_grace() -> None:
    plan = Stragglers(quorum=0.8, mad_factor=4.0, grace_s=1.0)
    assert adaptive_deadline_s(plan, []) is None
    assert adaptive_deadline_s(plan, [10.0, 12.0, 14.0]) == 12.0 + 4 * 2.0
    assert adaptive_deadline_s(plan, [10.0, 10.0, 10.0]) == 11.0
    assert adaptive_deadline_s(plan, [10.0, 10.0, 10.0, 10.0, 500.0]) == 11.0, "one straggler does not move it"


def test_staleness_lowers_the_weight_with_the_age() -> None:
    assert stale_weight(100, 0, 0.5) == 100
    assert stale_weight(100, 3, 0.5) == 50
    assert stale_weight(100, 3, 0.0) == 100


def closing(**stragglers: object) -> RoundClosingPolicy:
    return RoundClosingPolicy(Stragglers(**stragglers))  # type: ignore[arg-type]


def test_a_round_closes_when_nobody_is_missing() -> None:
    round_ = closing()
    round_.open(10.0, 4)
    assert round_.decide(11.0, 3, 4, all_answered=False) == "open"
    assert round_.decide(12.0, 0, 0, all_answered=True) == "open", "without an update there is nothing to close"
    assert round_.decide(13.0, 4, 4, all_answered=True) == "close"
    assert round_.latest_close_at(3, 4) is None and round_.wake_times() == (None, None)


def test_the_fixed_deadline_closes_with_one_update_and_never_with_none() -> None:
    round_ = closing(deadline_s=30.0)
    round_.open(10.0, 4)
    assert round_.latest_close_at(0, 4) == 40.0 and round_.wake_times() == (None, 40.0)
    assert round_.decide(39.0, 1, 4, all_answered=False) == "open"
    assert round_.decide(40.0, 0, 4, all_answered=False) == "open"
    assert round_.decide(41.0, 1, 4, all_answered=False) == "late"
    assert round_.wake_times() == (None, None), "a deadline that has passed wakes nobody"
    round_.open(50.0, 4)
    assert round_.decide(51.0, 1, 4, all_answered=False) == "open", "the next round has its own"


def test_the_adaptive_deadline_counts_once_the_quorum_is_there() -> None:
    round_ = closing(quorum=0.5, grace_s=1.0)
    round_.open(0.0, 4)
    for at in (2.0, 2.0):
        round_.record_arrival(at)
    assert round_.decide(2.0, 2, 4, all_answered=False) == "open", "the first round takes its own arrivals"
    assert round_.adaptive_deadline_at == 3.0 == round_.latest_close_at(2, 4)
    assert round_.decide(3.0, 2, 4, all_answered=False) == "late"
    round_.close()
    round_.open(10.0, 4)
    assert round_.adaptive_deadline_at == 13.0
    assert round_.latest_close_at(1, 4) is None, "without the quorum the deadline does not count"
    assert round_.decide(14.0, 1, 4, all_answered=False) == "open"
    assert round_.decide(15.0, 2, 4, all_answered=False) == "late", "it has passed: the quorum closes the round"


def test_recent_arrivals_are_bounded_and_ignore_very_late_updates() -> None:
    round_ = closing(quorum=0.5)
    for number in range(50):
        round_.open(10.0 * number, 4)
        for _ in range(10):
            round_.record_arrival(10.0 * number + 1.0)
    round_.record_arrival(500.0, rounds_late=2)
    assert len(round_.recent_arrivals) <= MIN_RECENT_ARRIVALS + 10
    assert set(round_.recent_arrivals) == {1.0}
    round_.record_arrival(491.5, rounds_late=1)
    assert round_.recent_arrivals[-1] == 11.5, "of the round before: since its own opening"
