"""Judges from a job's recent rounds how much time it still needs, and whether a wait is longer than usual."""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import pairwise
from typing import Final

from fog_common.wire.api.jobs import JobStatus, RoundInfo, WaitInfo
from fog_common.wire.api.states import RUNNING
from fog_common.wire.text import format_duration

RECENT_ROUNDS: Final = 8
MIN_SHOWN_LEFT_S: Final = 3.0
MIN_UNUSUAL_WAIT_S: Final = 10.0
FIRST_ROUND_WAIT_S: Final = 30.0
"""How long a wait for updates counts as ordinary while no round has shown how long they take."""
_COUNTING_WAIT: Final = re.compile(r"\d+ of \d+ ")
"""The start of a wait for the answers of a round, such as '3 of 4 updates'."""


def recent_round_s(rounds: Sequence[RoundInfo]) -> float | None:
    """Return the mean duration of the recent rounds, or None before the first.

    The first round includes the start, so it counts only while it is the only one. A round that took over three times
    as long as any other is left out, because a pause or an outage says nothing about those to come.
    """
    recent = rounds[-RECENT_ROUNDS - 1 :]
    durations = sorted(
        (later.wall_s - earlier.wall_s) / (later.round - earlier.round)
        for earlier, later in pairwise(recent)
        if later.round > earlier.round
    )
    if not durations:
        return recent[-1].wall_s / max(1, recent[-1].round) if recent else None
    if len(durations) == RECENT_ROUNDS and durations[-1] > 3 * durations[-2]:
        durations.pop()
    return sum(durations) / len(durations)


def time_left_text(status: JobStatus, rounds: Sequence[RoundInfo]) -> str | None:
    """Return a text such as 'about 36 s left', or None if the job is not running, has just begun or is nearly done."""
    round_s = recent_round_s(rounds) if len(rounds) > 1 else None
    if status.state != RUNNING or round_s is None:
        return None
    # The history may lag behind the open round.
    closed_rounds = max(rounds[-1].round, status.round - 1)
    left_s = (status.rounds - closed_rounds) * round_s
    if left_s < MIN_SHOWN_LEFT_S:
        return None
    if left_s < 120:
        return f"about {left_s:.0f} s left"
    return f"about {left_s / 60:.0f} min left" if left_s < 3600 else f"about {format_duration(left_s)} left"


def is_ordinary_wait(wait: WaitInfo, rounds: Sequence[RoundInfo]) -> bool:
    """Whether this is a round's wait for its nodes, and has not lasted much longer than recent rounds did."""
    if not (wait.minor or _COUNTING_WAIT.match(wait.what)):
        return False
    round_s = recent_round_s(rounds)
    return wait.since_s < (FIRST_ROUND_WAIT_S if round_s is None else max(MIN_UNUSUAL_WAIT_S, 2 * round_s))
