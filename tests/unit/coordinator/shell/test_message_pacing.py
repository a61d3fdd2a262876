"""How often an address gets a message: within a daily quota, and after each kind of failure."""

import random
from collections import Counter
from itertools import pairwise
from typing import NamedTuple

import pytest

from fog_coordinator.alarms.notifier import MAX_RETRY_S, SHARE_OF_DAY_S, Notifier
from fog_coordinator.state.effects import EffectQueue, Notice, Notify

HOUR, DAY, STEP = 3600, 86_400, 30
LATE = "the server does not answer in time"
WRONG_PASSWORD = "the mail server refuses the user or the password"


class Attempt(NamedTuple):
    at: float
    problem: str
    notices: tuple[Notice, ...]


class Address:
    def __init__(self, problem=""):
        self.problem, self.now, self.attempts, self._effects = problem, 0, [], EffectQueue()
        self.notifier = Notifier("n", [], self._effects)
        self.notifier.addresses = {"a": "1"}

    def add(self, kind="alarm"):
        self.notifier.add(notice := Notice(kind, kind, "", self.now))
        return notice

    def run(self, seconds):
        for _ in range(seconds // STEP):
            self.notifier.send_due(self.now)
            while messages := [each for each in self._effects.take() if isinstance(each, Notify)]:
                for message in messages:
                    self.attempts.append(Attempt(self.now, self.problem, message.notices))
                    self.notifier.on_outcome(self.now, message, self.problem)
            self.now += STEP

    def times(self, notice):
        return [each.at for each in self.attempts if notice in each.notices]


@pytest.mark.parametrize("problem", ["", LATE])
@pytest.mark.parametrize("pauses", [[60], [180], [330], [30, 30, 30, 450], [30] * 60 + [2 * HOUR]])
def test_no_day_passes_the_quota_and_an_alarm_after_a_quiet_time_leaves_at_once(pauses, problem):
    address, choice, notices = Address(problem), random.Random(1).choice, []
    while address.now < 1.2 * DAY:
        notices.append(address.add(choice(["alarm", "end"])))
        address.run(choice(pauses))
    address.run(HOUR)
    times = [each.at for each in address.attempts]
    assert all(later - earlier >= DAY for earlier, later in zip(times, times[235:], strict=False))
    sent_at = {notice: each.at for each in reversed(address.attempts) for notice in each.notices}
    assert max(sent_at[each] - each.at for each in notices) <= 2 * SHARE_OF_DAY_S
    alarms = [each for each in notices if each.kind == "alarm"]
    for earlier, alarm in pairwise(alarms):
        if alarm.at >= earlier.at + SHARE_OF_DAY_S:
            assert sent_at[alarm] <= alarm.at + (MAX_RETRY_S if problem else 0)


@pytest.mark.parametrize(("problem", "first"), [(WRONG_PASSWORD, 1), ("the server answers HTTP 401 Unauthorized", 2)])
def test_a_refused_login_waits_for_an_hour_or_for_a_test(problem, first):
    address = Address(problem)
    for _ in range(9):
        address.add()
        address.run(600)
    assert Counter(each.at // HOUR for each in address.attempts) == {0: first, 1: 1}
    address.problem = ""
    address.notifier.test(address.now, 0, "ada", "token")
    address.run(STEP)
    assert len(address.attempts[-1].notices) == 9 and not list(address.notifier.failures())


@pytest.mark.parametrize("problem", ["connection refused", "the server cannot be reached"])
def test_new_notices_join_a_retry_and_an_outage_uses_no_quota(problem):
    address = Address(problem)
    first = address.add()
    address.run(8 * HOUR)
    second = address.add("end")
    address.run(int(MAX_RETRY_S))
    assert address.attempts[-1].notices == (first, second)
    address.problem = ""
    address.run(int(MAX_RETRY_S))
    assert not list(address.notifier.failures())
    third = address.add("end")
    address.run(STEP)
    assert address.times(third) == [third.at]


def test_a_late_server_gets_few_repetitions_and_loses_nothing():
    address = Address(LATE)
    first = address.add()
    address.run(HOUR)
    second = address.add()
    address.run(5 * HOUR)
    assert (address.times(first), address.times(second)[0]) == ([0, 120, 1920], HOUR)
    assert list(address.notifier.failures()) == [("1", 2, LATE)]
    address.problem = ""
    address.add("end")
    address.run(STEP)
    assert address.times(first)[-1] == address.times(second)[-1] == 6 * HOUR
    assert list(address.notifier.backlogs()) == [("1", 0, "")]
