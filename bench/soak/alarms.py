"""Matches the coordinator's alarms with the machines' events, and the verdicts with the model that is served at the end.

No fault of the run excuses anything here.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from math import inf
from typing import Final

from msgspec import Struct

from bench.soak.records import Answered, Listed, Record, Signal, Taught, Watched
from fog_common.wire.api.alarms import Alarm

SLACK_S: Final = 6.0
"""An alarm's times are when the node got the answers, and a steady machine's windows wait for up to 4 seconds."""


class AlarmCount(Struct, frozen=True):
    onsets: int
    """How often a machine's events have changed from normal to alarm."""
    alarms: int
    lost: tuple[str, ...]
    """The onsets that no alarm covers."""
    doubled: tuple[int, ...]
    """The alarms that repeat an earlier one."""
    takeovers: int
    max_unwatched_s: float
    """The longest time in which the plant's broker got no live status of a machine, if that was remarkable."""


class VerdictCount(Struct, frozen=True):
    effects: dict[str, int]
    """By the verdict and what the served model has made of it."""
    lost: tuple[int, ...]
    doubled: tuple[int, ...]


def count_alarms(records: Sequence[Record]) -> AlarmCount:
    alarms = [record.alarm for record in records if isinstance(record, Listed)]
    signals = sorted((record for record in records if isinstance(record, Signal)), key=lambda signal: signal.at)
    watched = [record for record in records if isinstance(record, Watched)]
    lost, doubled, onsets = [], [], 0
    for machine in sorted({signal.machine for signal in signals}):
        own = [alarm for alarm in alarms if alarm.machine.rpartition("/")[2] == machine]
        times = _onsets([signal for signal in signals if signal.machine == machine])
        onsets += len(times)
        lost += [f"{machine} at {at:.0f}" for at in times if not any(_covers(alarm, at) for alarm in own)]
        doubled += [alarm.number for alarm in own if any(_repeats(alarm, other, times) for other in own)]
    return AlarmCount(
        onsets=onsets,
        alarms=len(alarms),
        lost=tuple(lost),
        doubled=tuple(sorted(doubled)),
        takeovers=sum(record.is_takeover for record in watched),
        max_unwatched_s=max((record.after_s for record in watched), default=0.0),
    )


def count_verdicts(records: Sequence[Record]) -> VerdictCount:
    alarms = {record.alarm.number: record.alarm for record in records if isinstance(record, Listed)}
    given = {record.alarm: record.verdict for record in records if isinstance(record, Answered)}
    taught = [record for record in records if isinstance(record, Taught)]
    effects = {record.alarm: record.effect for record in taught}

    def has_arrived(number: int) -> bool:
        alarm = alarms.get(number)
        if alarm is None or alarm.verdict != given[number] or alarm.effect == "pending":
            return False
        if alarm.verdict == "normal":
            return effects.get(number) in ("learned", "conflict")
        return alarm.verdict == "expected" or effects.get(number) in ("test", "expired", "waived")

    return VerdictCount(
        effects=dict(sorted(Counter(f"{given[number]} ({effects.get(number, 'none')})" for number in given).items())),
        lost=tuple(number for number in given if not has_arrived(number)),
        doubled=tuple(number for number, count in Counter(record.alarm for record in taught).items() if count > 1),
    )


def _onsets(signals: Sequence[Signal]) -> list[float]:
    """A node that takes over or restarts repeats the present state, which is no onset."""
    before = [False, *(signal.is_alarm for signal in signals)]
    return [signal.at for signal, was_alarm in zip(signals, before, strict=False) if signal.is_alarm and not was_alarm]


def _covers(alarm: Alarm, at: float) -> bool:
    return alarm.started_at - SLACK_S <= at <= (alarm.ended_at or inf) + SLACK_S


def _repeats(alarm: Alarm, other: Alarm, onsets: Sequence[float]) -> bool:
    """Whether the other alarm still stood for what this one began with. A verdict or a learning period's refit ends that."""
    if other.number >= alarm.number or other.provisional or (other.closed_at or inf) <= alarm.started_at + SLACK_S:
        return False
    onset = _onset_of(alarm, onsets)
    is_in_the_middle = alarm.started_at > onset + SLACK_S
    return _covers(other, onset) and (is_in_the_middle or _onset_of(other, onsets) == onset)


def _onset_of(alarm: Alarm, onsets: Sequence[float]) -> float:
    earlier = [at for at in onsets if at <= alarm.started_at + SLACK_S]
    return min(earlier, key=lambda at: abs(at - alarm.started_at), default=-inf)
