"""Tests of fedavg's backoff: a trainer that is too slow is left out, is tried again, and is called when rounds need it."""

from __future__ import annotations

import heapq
import math
import random
from collections.abc import Callable
from itertools import count, pairwise

import pytest
from msgspec.structs import replace

from fog_common.runtime.checkpoints.spool import MAX_SPOOLED_IN_FLIGHT
from fog_common.runtime.machine import (
    Broadcast,
    Command,
    Delivered,
    Event,
    Handle,
    Joined,
    Left,
    OpCompleted,
    RunOp,
    Send,
    SetTimer,
    TimerFired,
)
from fog_learning.job.participation import Participation
from fog_learning.job.sections import Evaluation, Stragglers
from fog_learning.protocols.rounds.sampling import ClientSampler
from fog_learning.protocols.rounds.slow_members import BACKOFF_AFTER_ROUNDS, queue_length
from fog_learning.protocols.star.messages import RoundCall
from support.fedavg_steps import ADA, BOB, CYD, peer, started_server, update

DAN = peer("dan", 3)
QUORUM = Stragglers(quorum=0.75)
ROUND_S = 10.0


class Star:
    """A server and four trainers, each of which works on one call after the other. Dan takes `slow_s` for each, the
    others ROUND_S.
    """

    def __init__(self, stragglers: Stragglers, slow_s: float = 55.0) -> None:
        self.server = started_server(rounds=100_000, stragglers=stragglers, evaluation=Evaluation(where="none"))
        self.now, self.slow_s = 0.0, slow_s
        self.seconds: Callable[[str], float] = lambda task: self.slow_s if task == "dan" else ROUND_S
        self.calls: list[float] = []
        """Times at which Dan was called."""
        self.counted: list[float] = []
        """Times at which a round closed with an update of Dan's."""
        self.broadcasts = 0
        self._events: list[tuple[float, int, Event]] = []
        self._order, self._free_at, self._alarm = count(), dict[str, float](), math.inf
        self._last_round = dict[str, int]()
        self.server.trainers.live = {each.task: each.slot for each in (ADA, BOB, CYD)}
        self.server.trainers.task_by_slot = {each.slot: each.task for each in (ADA, BOB, CYD)}
        self.server.strikes.node_by_task = {each.task: each.node for each in (ADA, BOB, CYD)}
        self.step(Joined(DAN))

    def step(self, event: Event) -> list[Command]:
        if isinstance(event, OpCompleted) and event.tag[0] == "weights":
            tally = self.server.tally
            slots = [*(answer.slots.members for answer in tally.updates), *(late for _, late, _ in tally.late_updates)]
            self.counted += [self.now] if (DAN.slot,) in slots else []
        commands = self.server.step(event, self.now)
        for command in commands:
            match command:
                case Broadcast(_, RoundCall() as call):
                    self.broadcasts += 1
                    for task in self.server.trainers.live:
                        self._call(task, call)
                case Send(task, RoundCall() as call):
                    self._call(task, call)
                case RunOp(tag=tag):
                    self._at(self.now, OpCompleted(tag, {"weights": Handle("w")}))
                case SetTimer(when):
                    self._alarm = when
        return commands

    def _call(self, task: str, call: RoundCall) -> None:
        self.calls += [self.now] if task == "dan" else []
        late_rounds = self.server.stragglers.late_rounds if self.server.stragglers.late == "accept" else 0
        if queue_length(self._last_round.get(task, 0), call.round_number, late_rounds) == 1:
            self._withdraw(task)
        self._last_round[task] = call.round_number
        self._free_at[task] = max(self.now, self._free_at.get(task, 0.0)) + self.seconds(task)
        self._at(
            self._free_at[task],
            Delivered(task, update(self.server.trainers.live[task], call.round_number, branch=call.branch)),
        )

    def _withdraw(self, task: str) -> None:
        self._events = sorted(
            each for each in self._events if not (isinstance(each[2], Delivered) and each[2].sender == task)
        )
        self._free_at[task] = self.now

    def _at(self, when: float, event: Event) -> None:
        heapq.heappush(self._events, (when, next(self._order), event))

    def lose(self, *tasks: str) -> None:
        for each in (ADA, BOB, CYD, DAN):
            if each.task in tasks:
                self._withdraw(each.task)
                self.step(Left(each))

    def run(self, seconds: float) -> Star:
        end = self.now + seconds
        while (at := min(self._events[0][0] if self._events else math.inf, self._alarm)) <= end:
            self.now = at
            if at == self._alarm:
                self._alarm = math.inf
                self.step(TimerFired())
            else:
                self.step(heapq.heappop(self._events)[2])
        self.now = end
        return self


@pytest.mark.parametrize(
    "stragglers", [QUORUM, Stragglers(deadline_s=20), Stragglers(quorum=0.75, late="accept", late_rounds=2)]
)
def test_a_slow_trainer_is_called_at_growing_intervals_and_broadcasts_stop(stragglers: Stragglers):
    star = Star(stragglers).run(300)
    broadcasts, star.calls = star.broadcasts, []
    star.run(5000)
    pauses = [after - before for before, after in pairwise(star.calls) if after - before > 100]
    assert len(star.calls) <= 10 and len(pauses) >= 2
    assert all(later > 1.5 * earlier for earlier, later in pairwise(pauses))
    assert star.broadcasts == broadcasts
    assert star.server.round > 450


def test_a_slow_trainer_returns_when_its_link_improves():
    star = Star(QUORUM).run(400)
    star.slow_s, broadcasts = ROUND_S, star.broadcasts
    star.run(1000)
    assert star.counted[-1] == pytest.approx(star.now, abs=ROUND_S)
    assert star.broadcasts > broadcasts and star.server.status_note() == ""


@pytest.mark.parametrize(
    ("stragglers", "advice", "followed"),
    [
        (
            QUORUM,
            "set `stragglers.late: accept` with `late_rounds: 8`",
            Stragglers(quorum=0.75, late="accept", late_rounds=8),
        ),
        (QUORUM, "set `stragglers.quorum: 1`", Stragglers()),
        (Stragglers(deadline_s=20), "raise `stragglers.deadline_s` to 69", Stragglers(deadline_s=69)),
        (
            Stragglers(deadline_s=20),
            "`stragglers.late: accept` with `late_rounds: 5`",
            Stragglers(deadline_s=20, late="accept", late_rounds=5),
        ),
    ],
)
def test_following_the_advice_in_the_status_lets_the_slow_trainer_count(
    stragglers: Stragglers, advice: str, followed: Stragglers
):
    star = Star(stragglers).run(400)
    assert not star.counted
    assert (
        star.server.status_note().startswith("n-dan rests and will be tried again: an update takes 55 s")
        and advice in star.server.status_note()
    )
    star = Star(followed).run(600)
    star.calls, star.counted = [], []
    star.run(1000)
    assert len(star.counted) >= max(12, len(star.calls) - 2)
    assert star.server.status_note() == ""


def test_the_slowest_of_equal_trainers_gets_no_backoff():
    star, rng = Star(Stragglers(quorum=0.75, mad_factor=0, grace_s=0), slow_s=ROUND_S), random.Random(0)
    star.seconds = lambda task: rng.uniform(29, 31)
    star.run(20_000)
    assert len(star.counted) < 0.9 * star.server.round, "it misses rounds"
    assert star.broadcasts == star.server.round


def test_a_trainer_that_always_misses_narrowly_eventually_gets_a_backoff():
    star = Star(Stragglers(deadline_s=50), slow_s=50.2)
    assert star.run(10 * 50).server.status_note() == ""
    assert "n-dan rests" in star.run(20 * 50).server.status_note()


def test_a_short_stall_causes_no_backoff_however_many_rounds_it_misses():
    star = Star(Stragglers(quorum=0.75, grace_s=0.1))
    star.seconds = lambda task: 60.0 if task == "dan" and not star.calls[1:] else 0.0 if task == "dan" else 0.5
    star.run(130)
    assert star.broadcasts == star.server.round > 10 * BACKOFF_AFTER_ROUNDS


@pytest.mark.parametrize("stragglers", [QUORUM, Stragglers(deadline_s=20)])
def test_a_trainer_in_backoff_is_called_at_once_when_the_others_leave(stragglers: Stragglers):
    star = Star(stragglers).run(400)
    star.lose("ada", "bob", "cyd")
    assert star.calls[-1] == star.now
    assert len(star.run(4 * 55 + 1).counted) == 4


def test_backoff_does_not_lower_the_quorum():
    star = Star(QUORUM).run(400)
    star.seconds = lambda task: 55.0 if task == "dan" else 30.0 if task == "cyd" else ROUND_S
    before = star.server.round
    assert star.run(600).server.round - before <= 21


def test_trainers_in_backoff_are_called_when_the_quorum_needs_them():
    star = Star(Stragglers(quorum=0.7))
    star.seconds = lambda task: ROUND_S if task in ("ada", "bob") else 55.0
    assert star.run(400).server.status_note().startswith("n-cyd, n-dan rest")
    star.lose("bob")
    assert star.run(2 * ROUND_S + 55).counted


def test_a_sample_with_only_trainers_in_backoff_is_widened():
    star = Star(Stragglers(deadline_s=20)).run(400)
    star.server.trainers.sampler = sampler = ClientSampler(Participation(count=1), seed=0)
    sampler.add_peers([ADA, BOB, CYD, DAN])
    star.server.trainers.backoff.stragglers["dan"].retry_at = math.inf
    before, star.calls = star.server.round, []
    assert star.run(150).server.round - before == 15
    assert not star.calls


def test_backoff_outlasts_an_outage_but_not_a_restart():
    star = Star(QUORUM).run(400)
    star.lose("dan")
    assert not any(isinstance(command, Send) for command in star.step(Joined(DAN)))
    assert "n-dan rests" in star.server.status_note()
    star.lose("dan")
    star.step(Joined(replace(DAN, incarnation=2)))
    assert star.calls[-1] == star.now and star.server.status_note() == ""


def test_a_trainer_whose_link_breaks_in_every_round_gets_a_backoff_without_a_quorum():
    star = Star(Stragglers())
    for _ in range(10):
        star.run(20).lose("dan")
        star.run(40).step(Joined(DAN))
    assert len(star.calls) < 10
    assert "the link breaks before an update gets through" in star.server.status_note()


def test_a_trainer_that_returns_to_its_round_is_not_sent_the_model_again():
    server = started_server(ADA)
    server.step(Left(ADA), 1.0)
    assert server.step(Joined(ADA), 50.0) == []
    server.step(Left(ADA), 70.0)
    (call,) = server.step(Joined(replace(ADA, incarnation=2)), 110.0)
    assert isinstance(call, Send) and isinstance(call.message, RoundCall)


def test_only_updates_that_cannot_count_are_withdrawn():
    assert [queue_length(4, number, late_rounds=2) for number in (3, 5, 7, 8)] == [
        MAX_SPOOLED_IN_FLIGHT,
        MAX_SPOOLED_IN_FLIGHT,
        MAX_SPOOLED_IN_FLIGHT,
        1,
    ]
