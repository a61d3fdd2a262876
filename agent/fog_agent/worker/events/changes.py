"""Decides which answers become events, and knows the state that they add up to. It uses no clock.

The state of an answer is its `class`, or its `anomaly` with the reason and the number of alarms. For other models it is
the values. Real numbers hardly ever repeat, so for them the state is only whether they differ from those of the last event. A detector's state is its
counts, which `HeldCounts` follows.

A new state is an event once it leads by the hold time. Its lead grows while the answers have it, and shrinks while they
have another. So a fault whose score dips under the threshold now and then is an event too, only later. The class
`unknown` also counts the time of all other new classes, since a model that wavers among them no longer means the old one.

Anomalies and alarm classes that never lead are an event once `BriefFaults` has added them up to the hold time. That
state then stands for as long as they keep coming.

Time is measured between the answers' own times, so that a replay gives the events of the original. A step that is much
longer than those before it is a gap or a jump of the clock, and counts only as an ordinary step.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Container, Hashable, Sequence
from dataclasses import dataclass, field
from math import inf
from typing import Any, Final

import msgspec

from fog_agent.worker.events.held_counts import ROUNDING_S, HeldCounts
from fog_agent.worker.events.messages import Answer, object_counts
from fog_common.grouping import drop_oldest
from fog_common.wire.serving.deployment import UNKNOWN_CLASS
from fog_common.wire.serving.sources import chosen_classes

MAX_SERIES: Final = 1024
"""How many series are followed. Beyond that, the one that has been silent for longest is forgotten."""
MIN_GAP_S: Final = 1.0
GAP_STEPS: Final = 3.0
"""A step is a gap if it is longer than MIN_GAP_S, and than this many ordinary steps."""
PACE_MEMORY_S: Final = 5.0
"""A long step is no longer ordinary once shorter ones have added up to its length, or to this time."""
UNSETTLED_HOLDS: Final = 2.0
"""A series is unsettled once its answers have contradicted the last event for this many hold times."""
DOUBT_DECAY: Final = 0.25
"""How much of the doubt an agreeing answer takes back. So doubt grows if over a fifth of the answers disagree."""
_DETAILS: Final = frozenset(("file", "series", "warning", "omitted", "silenced", "provisional", "partial"))
MIN_MEMORY_S: Final = 60.0
MEMORY_HOLDS: Final = 5.0
MEMORY_ANSWERS: Final = 12
"""A fault counts for a minute, for five hold times or for twelve answers, whichever is longest."""
STRAY_ANSWERS: Final = 3
"""So many bad answers do not count. Otherwise a model that errs once in 100 answers would alarm many times a day."""
GRAIN_S: Final = 1.0
"""Bad answers within this time share an entry, which bounds the memory."""
ENDS_AT_SHARE: Final = 1 / 3
"""Under this share of the hold time, faults have stopped coming. Regular ones that have alarmed stay over half."""


@dataclass(slots=True)
class _Fault:
    began_at: float
    length_s: float = 0.0


@dataclass(slots=True)
class BriefFaults:
    are_recurring: bool = False
    """Whether they stand for one fault that goes on. The normal answers between them then mean nothing."""
    recent: deque[_Fault] = field(default_factory=deque)
    _seconds: float = 0.0
    _was_bad: bool = False
    _lead_s: float = 0.0
    """How much longer the answers have been bad than not."""

    def follow(self, is_bad: bool, step_s: float, ordinary_s: float, hold_s: float) -> bool:
        """Take the next answer, and return whether the faults add up to the hold time with it.

        It came `step_s` after the previous one, and `ordinary_s` is the source's usual pause.
        """
        self._seconds += step_s
        recent, was_bad, self._was_bad = self.recent, self._was_bad, is_bad
        if is_bad == was_bad:
            self._lead_s = min(self._lead_s + step_s, hold_s) if is_bad else max(self._lead_s - step_s, 0.0)
        if is_bad:
            if not recent or self._seconds >= recent[-1].began_at + GRAIN_S:
                recent.append(_Fault(self._seconds))
            recent[-1].length_s += step_s
        if self._lead_s >= hold_s - ROUNDING_S:  # a fault that has lasted is over as soon as the normal answers last
            recent.clear()
        memory_s = max(MIN_MEMORY_S, MEMORY_HOLDS * hold_s, MEMORY_ANSWERS * ordinary_s)
        while recent and recent[0].began_at < self._seconds - memory_s:
            recent.popleft()
        total_s = sum(fault.length_s for fault in recent)
        if self.are_recurring:
            self.are_recurring = total_s >= ENDS_AT_SHARE * hold_s
            return False
        self.are_recurring = is_bad and total_s - STRAY_ANSWERS * ordinary_s >= hold_s - ROUNDING_S
        return self.are_recurring


def verdict(answer: Answer) -> bool | str | None:
    """Return whether an answer is an anomaly, or its class, or None for any other model."""
    for name in ("anomaly", "class"):
        if isinstance(value := answer.fields.get(name), bool | str):
            return value
    return None


def model_outputs(answer: Answer) -> dict[str, Any]:
    """Return the fields of an answer without the details of its example."""
    details = _DETAILS | {"machine"} if answer.machine else _DETAILS
    return {name: value for name, value in answer.fields.items() if name not in details}


def _without_boxes(answer: Answer) -> Answer:
    """Return the answer without a detector's boxes, which move with every frame."""
    if object_counts(answer.fields) is None:
        return answer
    return answer._replace(fields={name: value for name, value in answer.fields.items() if name != "boxes"})


@dataclass(slots=True)
class _Pace:
    """Measures the time that the answers of a series cover."""

    previous: Answer | None = None
    ordinary_s: float = 0.0
    """The longest recent step. A source that sends in bursts has long ones again and again."""
    since_ordinary_s: float = 0.0

    def step_s(self, answer: Answer) -> float:
        """Return the seconds since the previous answer that count as lasting."""
        previous, self.previous = self.previous, answer
        if previous is None:
            return 0.0
        step_s = answer.time - previous.time
        if not step_s >= 0:  # the clock was set back
            return max(0.0, min(answer.arrived_at - previous.arrived_at, self.ordinary_s))
        is_gap = step_s > max(MIN_GAP_S, GAP_STEPS * self.ordinary_s)
        counted_s = self.ordinary_s if is_gap else step_s
        self.since_ordinary_s += step_s
        if step_s >= self.ordinary_s or self.since_ordinary_s > min(self.ordinary_s, PACE_MEMORY_S):
            self.ordinary_s = step_s
            self.since_ordinary_s = 0.0
        return counted_s


@dataclass(slots=True)
class _Series:
    pace: _Pace = field(default_factory=_Pace)
    hold_s: float = 0.0
    current: Answer | None = None
    """The newest answer with the state of the last event."""
    newest_state: Hashable = None
    leads_s: dict[Hashable, float] = field(default_factory=dict)
    """For other states than that of the last event, how much longer the answers have had them than not."""
    away_s: float = 0.0
    """The same for all other states together."""
    doubt_s: float = 0.0
    """How long the answers have contradicted the last event, less what agreeing ones have taken back."""
    differs_since: float = inf
    """The monotonic time since which no answer has agreed with the last event."""
    classes: tuple[str, ...] = ()
    """The classes that a detector counts."""
    held_counts: HeldCounts = field(default_factory=HeldCounts)
    brief_faults: BriefFaults = field(default_factory=BriefFaults)

    @property
    def is_changing(self) -> bool:
        return bool(self.leads_s or self.away_s or self.differs_since < inf or self.brief_faults.recent)

    def agree(self, step_s: float) -> None:
        self.doubt_s = max(0.0, self.doubt_s - DOUBT_DECAY * step_s)
        self.differs_since = inf

    def contradict(self, answer: Answer, step_s: float, hold_s: float) -> None:
        self.doubt_s = min(self.doubt_s + step_s, (UNSETTLED_HOLDS + 1) * hold_s)
        self.differs_since = min(self.differs_since, answer.arrived_at)

    def settle(self) -> None:
        self.doubt_s = 0.0
        self.differs_since = inf


class ChangeFilter:
    """Passes every answer if `hold_s` is None, and otherwise those with which a new state has lasted that long."""

    def __init__(self, hold_s: float | None, alarm_classes: Sequence[str] = ()) -> None:
        self._hold_s = hold_s
        self._alarm_classes = alarm_classes
        self._series: dict[str, _Series] = {}
        """The series that answered last comes last."""
        self.changes = 0
        """How often the state of a series has changed. Without a hold time, changed values do not count."""
        self._blind_event_at: float | None = None
        """When the frames without a picture become an event. It is infinite once they have."""

    def event(self, answer: Answer, own_hold_s: float | None = None) -> Answer | None:
        """Take the next answer, and return the event that it makes, if any. A detector's has the lasting counts.

        `own_hold_s` is that of the answer's machine. A filter that passes every answer goes on doing so.
        """
        if answer.is_blind:
            return self._blind_event(answer)
        self._blind_event_at = None
        name = str(answer.fields.get("series", ""))
        series = self._series.pop(name, None) or _Series()
        classes = tuple(object_counts(answer.fields) or ())
        if classes != series.classes:  # a version with other classes begins anew
            self.changes += series.current is not None
            series = _Series(classes=classes)
        self._series[name] = series
        drop_oldest(self._series, keep=MAX_SERIES)
        hold_s = (self._hold_s or 0.0) if own_hold_s is None else own_hold_s
        if hold_s != series.hold_s:
            series.hold_s, series.held_counts, series.brief_faults = hold_s, HeldCounts(), BriefFaults()
        before = series.current
        if self._hold_s is None:
            series.current = answer
        elif not self._changes(series, answer):
            return None
        if self._hold_s is not None or before is None or verdict(before) != verdict(answer):
            self.changes += 1
        return series.current

    def _changes(self, series: _Series, answer: Answer) -> bool:
        """Follow a series by one answer, and return whether `series.current` has a new state."""
        step_s, is_bad = series.pace.step_s(answer), self._is_bad(answer)
        adds_up = series.hold_s > 0 and series.brief_faults.follow(
            is_bad, step_s, series.pace.ordinary_s, series.hold_s
        )
        is_due = adds_up and not (series.current and self._is_bad(series.current))
        hold_s = 0.0 if is_due else series.hold_s
        is_between_faults = series.brief_faults.are_recurring and not is_bad
        if series.classes:
            kept = chosen_classes(series.classes, self._alarm_classes) if is_between_faults else ()
            return _changes_counts(series, answer, step_s, hold_s, kept)
        if is_between_faults:
            series.agree(step_s)
            return False
        return _completes_change(series, answer, step_s, hold_s)

    def _is_bad(self, answer: Answer) -> bool:
        """Whether the answer would be an alarm if it lasted."""
        state = verdict(answer)
        if isinstance(state, bool) or not self._alarm_classes:
            return state is True
        counts = object_counts(answer.fields)
        if counts is not None:
            return any(map(counts.get, chosen_classes(list(counts), self._alarm_classes)))
        return state is None or state in (UNKNOWN_CLASS, *chosen_classes([state], self._alarm_classes))

    def _blind_event(self, answer: Answer) -> Answer | None:
        """Clear the state. Each photo stands for a part, so it is an event even with a hold time."""
        if self._hold_s is not None and "file" not in answer.fields:
            self._blind_event_at = self._blind_event_at or answer.arrived_at + self._hold_s
            if answer.arrived_at < self._blind_event_at:
                return None
            self._blind_event_at = inf
        self.forget()
        return answer

    def forget(self, keep: Container[str] = ()) -> None:
        """Begin anew, so that the next lasting state is an event even if it is the old one."""
        kept = {name: series for name, series in self._series.items() if name in keep}
        self.changes += len(kept) < len(self._series)
        self._series = kept

    def current(self) -> dict[str, Answer]:
        """Return the newest answer with the lasting state of each series. Without series there is one, with no name."""
        return {name: _without_boxes(series.current) for name, series in self._series.items() if series.current}

    @property
    def has_doubts(self) -> bool:
        """Whether a series may become unsettled without another answer."""
        return any(each.differs_since < inf for each in self._series.values())

    @property
    def shortest_change_s(self) -> float:
        """The least time from the next answer to an event."""
        if not self._hold_s:
            return 0.0
        return min((0.0 if each.is_changing else each.hold_s for each in self._series.values()), default=0.0)

    def is_unsettled(self, now: float) -> bool:
        return bool(self.unsettled(now))

    def unsettled(self, now: float) -> set[str]:
        """Return the series whose answers contradict their last event, but make no new one. `now` is monotonic.

        They may flicker. Or their times stand still, or a sensor that reports only changes sends no second reading.
        """
        return {
            name
            for name, each in self._series.items()
            if max(each.doubt_s, now - each.differs_since) > UNSETTLED_HOLDS * each.hold_s
        }


def _completes_change(series: _Series, answer: Answer, step_s: float, hold_s: float) -> bool:
    """Follow a series by one answer, and return whether a new state now leads by `hold_s`."""
    state = _state(answer, series.current)
    held_state = series.current and _state(series.current, series.current)
    if (state == held_state) == (series.newest_state == held_state):
        series.away_s = max(0.0, series.away_s - step_s) if state == held_state else min(series.away_s + step_s, hold_s)
    _update_leads(series, state, step_s)
    if state == held_state:
        series.current = answer
        series.agree(step_s)
        series.leads_s.pop(state, None)
        return False
    has_lasted = series.leads_s.get(state, 0.0) >= hold_s - ROUNDING_S
    if not has_lasted and not (state == UNKNOWN_CLASS and series.away_s >= hold_s - ROUNDING_S):
        series.contradict(answer, step_s, hold_s)
        return False
    series.current, series.newest_state = answer, _state(answer, answer)
    series.away_s = 0.0
    if has_lasted:  # otherwise another class may be close to its own event
        series.leads_s.clear()
    series.settle()
    return True


def _changes_counts(series: _Series, answer: Answer, step_s: float, hold_s: float, kept: Container[str]) -> bool:
    """Follow a detector by one answer, and return whether the lasting counts in `series.current` have changed."""
    has_changed = series.held_counts.follow(answer.fields, step_s, hold_s, kept)
    lasting = series.held_counts.fields()
    if lasting is None:
        series.contradict(answer, step_s, hold_s)
        return False
    series.current = answer._replace(fields=answer.fields | lasting)
    if has_changed:
        series.settle()
    elif all(name in kept or count == answer.fields["counts"][name] for name, count in lasting["counts"].items()):
        series.agree(step_s)
    else:
        series.contradict(answer, step_s, hold_s)
    return has_changed


def _update_leads(series: _Series, state: Hashable, step_s: float) -> None:
    """Count the step up to an answer. One between two different states counts neither for nor against either."""
    previous_state, series.newest_state = series.newest_state, state
    leads_s = series.leads_s
    for other in leads_s.keys() - {previous_state, state}:
        leads_s[other] -= step_s
        if leads_s[other] <= 0:
            del leads_s[other]
    if state == previous_state and step_s > 0:
        leads_s[state] = leads_s.get(state, 0.0) + step_s


def _state(answer: Answer, current: Answer | None) -> Hashable:
    if (state := verdict(answer)) is not None:
        return (state, answer.fields.get("reason"), answer.fields.get("alarms")) if state is True else state
    if answer.fields.get("class", "") is None:
        return UNKNOWN_CLASS
    outputs = model_outputs(answer)
    exact_values = tuple(value for value in outputs.values() if isinstance(value, int | str))
    # Their JSON is compared, because NaN does not equal itself.
    is_unchanged = current is not None and msgspec.json.encode(outputs) == msgspec.json.encode(model_outputs(current))
    return exact_values, is_unchanged
