"""Follows one machine: applies the hold time to its answers, hands them to its episodes, and knows its state.

It does no I/O, and all times are steady times.
"""

from __future__ import annotations

from math import inf
from typing import Final

from msgspec import Struct

from fog_agent.shared.lesson_store import StoredMachine
from fog_agent.sources.base import Example, MachineHealth
from fog_agent.worker.alarms.episodes import FROM_MODEL, Episodes
from fog_agent.worker.alarms.evidence import MachineEvidence, Observation
from fog_agent.worker.alarms.observations import Observer
from fog_agent.worker.events.changes import ChangeFilter
from fog_agent.worker.events.messages import Answer
from fog_common.wire.data.baselines import UNLEARNED, LearnedMachine, MachinePlace
from fog_common.wire.serving.alarms import (
    MAX_SPAN_S,
    SILENT_GRACE_S,
    Episode,
    MachineId,
    MachineReport,
    MachineSettings,
    ReportedState,
)
from fog_common.wire.serving.sources import MAX_PROBLEM_CHARS
from fog_common.wire.text import printable
from fog_learning.serving.inference.judged_answers import trend_text

STALE_S: Final = 3600.0
"""A source may be live and give nothing, such as a folder. Its last answer says nothing after this long."""


class SourceRules(Struct, frozen=True):
    model: str
    place: MachinePlace
    hold_s: float | None
    judges_items: bool
    """Each answer is for another thing, so each bad one is an occurrence."""
    keeps_evidence: bool

    def machine_id(self, series: str) -> MachineId:
        place = self.place
        return (
            MachineId(place.source, series) if place.names_machines else MachineId(place.source, place.machine, series)
        )

    def series_of(self, machine: MachineId) -> str:
        return machine.name if self.place.names_machines else machine.series

    def has(self, machine: MachineId) -> bool:
        return self.machine_id(self.series_of(machine)) == machine


class WatchedMachine:
    def __init__(self, rules: SourceRules, series: str) -> None:
        self.id = rules.machine_id(series)
        self.episodes = Episodes(rules.model, self.id)
        self.evidence = MachineEvidence(StoredMachine(rules.model, rules.place, series))
        self.answered_at = self._stood_by_at = -inf
        self._rules = rules
        self._series = series
        self._settings = MachineSettings(self.id)
        self._filter = ChangeFilter(0.0)
        self._signal: bool | None = None
        """Whether the answers that have outlasted the hold time are bad."""
        self._score: float | None = None
        self._is_learned = True
        self._is_partial = False
        self._observer: Observer | None = None
        self._answers_per_span = 0.0
        self._run_began_at, self._run_length = 0.0, 0
        self._unhealthy_since: float | None = None
        self._learned = LearnedMachine(UNLEARNED)
        self._strongest: Observation | None = None
        """Of the bad answers that wait for the hold time. By its end, the score may be under the threshold again."""

    def set_settings(self, settings: MachineSettings | None) -> None:
        self._settings = settings or MachineSettings(self.id)
        self.episodes.closed = self._settings.closed

    def follow(self, at: float, example: Example, answer: Answer, observer: Observer) -> None:
        if observer is not self._observer:
            self._use(observer)
        self._run_began_at = self._run_began_at if self._run_length else at
        self._run_length += 1
        self.answered_at = at
        self._is_learned = not observer.signature.baselines or answer.fields.get("learned") is not False
        self._is_partial = example.is_partial or "partial" in answer.fields
        finding = observer.finding(answer)
        self._score = None if finding is None else finding.ratio
        if self._rules.keeps_evidence and (observer.names or self._score is not None):
            point = observer.point(example, self._score, self._settings.threshold)
            self.evidence.add_point(at, observer.names, point, self._span_s)
        learned = self.episodes.on_model(at, answer.version, self._learned, self._period)
        if not all(each.change for each in learned):
            self._signal = None
            self._filter.forget()
        if finding is None:
            return
        self._hold(Observation(example, answer, finding), observer)
        if answer.judgement:
            self._follow_changes(at, Observation(example, answer, finding._replace(is_bad=True)), observer, learned)
        if self._signal is None:
            return
        seen, ends = self._strongest if self._signal else None, not self._signal or self._rules.judges_items
        growth = self.episodes.on_answer(at, observer.kind, finding, seen and seen.finding, ends, self._span_s)
        if seen and growth:
            self._strongest = None
            if self._rules.keeps_evidence:
                self.evidence.add_alarm(at, growth, seen, observer, self._settings.threshold)

    def check(self, at: float, now: float, health: MachineHealth, connecting_grace_s: float) -> MachineReport:
        """Follow the source's health, and return the state."""
        if health.state == "live":
            self._unhealthy_since = None
            self.episodes.end(at, ("unwatched",))
            score = None if self._score is None else float(f"{self._score:.3g}")
            return MachineReport(self.id, self._live_state(at, now), score)
        if self._unhealthy_since is None:
            self._unhealthy_since = at
            self._interrupt(at)
        is_connecting = health.state == "connecting"
        reason = printable(health.problem, MAX_PROBLEM_CHARS) or "its source delivers nothing"
        if at >= self._unhealthy_since + (connecting_grace_s if is_connecting else SILENT_GRACE_S):
            self.episodes.on_outage(self._unhealthy_since, reason)
        if is_connecting and not self.episodes.ongoing("unwatched"):
            return MachineReport(self.id, "starting")
        answered_at = self.answered_at if self.answered_at > self._stood_by_at else None
        return MachineReport(self.id, "unwatched", answered_at=answered_at, reason=reason)

    def stand_by(self, at: float) -> None:
        """An alarm is not over just because another node has the machine now."""
        self._unhealthy_since, self._stood_by_at = None, at
        self.episodes.end(at, ("unwatched",))
        self._interrupt(at)

    def drop_over(self, at: float, but: set[str]) -> None:
        """Forget the episodes that cannot recur, with their evidence."""
        self.episodes.drop_over(at, but)
        keys = {live.episode.key for live in self.episodes.live}
        self.evidence.by_key = {key: each for key, each in self.evidence.by_key.items() if key in keys}

    def _follow_changes(self, at: float, seen: Observation, observer: Observer, learned: list[Episode]) -> None:
        judgement = seen.answer.judgement
        assert judgement and judgement.status and judgement.release
        status = judgement.status
        if learned:
            judgement.release([each.change for each in learned])
        trend = (
            printable(trend_text(seen.answer.fields["causes"], status.doubled_in), MAX_PROBLEM_CHARS)
            if status.slow
            else ""
        )
        growth = self.episodes.on_status(at, status, seen.finding, trend, self._span_s)
        if growth and self._rules.keeps_evidence and not status.sudden:
            self.evidence.hold(seen, observer)
            self.evidence.add_alarm(at, growth, seen, observer, self._settings.threshold)

    def _hold(self, seen: Observation, observer: Observer) -> None:
        _, answer, finding = seen
        if not finding.is_bad:
            self._strongest = None
        elif self._strongest is None or (finding.ratio or 0.0) >= (self._strongest.finding.ratio or 0.0):
            self._strongest = seen
        if self._rules.keeps_evidence:
            self.evidence.hold(seen, observer)
        if not self._hold_s:
            self._filter.forget()
        if not self._hold_s or self._filter.event(answer._replace(fields={"anomaly": finding.is_bad}), self._hold_s):
            self._signal = finding.is_bad

    def _interrupt(self, at: float) -> None:
        self._signal, self._score, self._strongest, self._run_length = None, None, None, 0
        self._filter.forget()
        self.episodes.interrupt(at)

    def _live_state(self, at: float, now: float) -> ReportedState:
        if any(live.episode.kind in FROM_MODEL for live in self.episodes.unended()):
            return "alarm"
        if self._hold_s and self._filter.is_unsettled(now):
            return "unsettled"
        if not self._is_learned:
            return "unlearned"
        if self._is_partial:
            return "partial"
        return "watched" if self._signal is None or at > self.answered_at + max(STALE_S, self._span_s) else "normal"

    @property
    def _period(self) -> str:
        """The key of the learning period. The settings still have it for a while after the version that ends it."""
        period = self._settings.learning
        return period.key if period and period.key != self._learned.finished_period else ""

    @property
    def _hold_s(self) -> float:
        hold_s = self._rules.hold_s if self._settings.hold_s is None else self._settings.hold_s
        return 0.0 if self._rules.judges_items else hold_s or 0.0

    @property
    def _span_s(self) -> float:
        """It is measured, because the rows that a model was trained on need not have times."""
        interval_s = (self.answered_at - self._run_began_at) / (self._run_length - 1) if self._run_length > 1 else 0.0
        return min(MAX_SPAN_S, max(0.0, self._answers_per_span * interval_s) + self._hold_s)

    def _use(self, observer: Observer) -> None:
        self._observer, self._strongest = observer, None
        self.evidence.release()
        baselines = observer.signature.baselines
        self._learned = (
            baselines.machine(self._rules.place.number_in(baselines, self._series))
            if baselines
            else LearnedMachine(UNLEARNED)
        )
        if windows := observer.signature.windows:
            self._answers_per_span = max(windows.length, self._learned.long_rows) / windows.step
