"""Follows one machine: when its alarms begin, recur and end, and what is kept of them. Does no I/O.

All times are steady times.
"""

from __future__ import annotations

import secrets
from collections import deque
from math import inf
from typing import Any, Final, NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from fog_agent.shared.lesson_store import Entry, StoredMachine
from fog_agent.sources.base import Example, MachineHealth
from fog_agent.worker.alarms.observations import Finding, Observer
from fog_agent.worker.alarms.sampling import EpisodeSampler, is_sampled
from fog_agent.worker.alarms.traces import Point, Trace
from fog_agent.worker.events.changes import ChangeFilter
from fog_agent.worker.events.messages import Answer
from fog_common.wire.data.baselines import UNLEARNED, LearnedMachine, MachinePlace
from fog_common.wire.data.evidence import MAX_PHOTOS, EvidencePhoto
from fog_common.wire.serving.alarms import (
    MAX_CAUSES,
    MAX_SPAN_S,
    SILENT_GRACE_S,
    Episode,
    EpisodeKind,
    MachineId,
    MachineReport,
    MachineSettings,
    ReportedState,
    have_same_cause,
    join_s,
)
from fog_common.wire.serving.deployment import Signature
from fog_common.wire.serving.sources import MAX_PROBLEM_CHARS
from fog_common.wire.serving.verdicts import LearningPeriod
from fog_common.wire.text import printable
from fog_learning.sums.teaching.samples import AlarmSample

LEAD_POINTS: Final = 80
MIN_LEAD_S: Final = 60.0
"""Evidence begins this long before its alarm, or three times as long as the model looks back."""
MAX_HELD_EXAMPLES: Final = 8
"""So many anomalies from within the hold time join an episode's sample."""
HISTORY_STEP_S: Final = 60.0
MIN_SAVE_PAUSE_S: Final = 5.0
STALE_S: Final = 3600.0
"""A source may be live and give nothing, such as a folder. Its last answer says nothing after this long."""
MUCH_LOWER: Final = 4.0
"""What stays so far below the mean score of a closed alarm is another one, such as the machine's state after a repair."""
REMIND_AFTER_S: Final = 4 * 3600.0
"""A fault that goes on this long after its verdict is a new alarm, since it hides all others until somebody acts."""
PEAK_STEP: Final = 1.02
"""A peak that is higher by less than this is not worth a report."""


class KeptEvidence(Struct):
    trace: Trace
    cause_names: tuple[str, ...] = ()
    cause_texts: tuple[str, ...] = ()
    photos: list[EvidencePhoto] = []
    """The one at the peak, and then those of the latest occurrences."""


class Interruption(NamedTuple):
    """An outage or a restart while an episode went on."""

    since: float
    latest_since: float
    """After a crash, it is known only roughly when that was."""


class LiveEpisode(Struct):
    """An episode that goes on or may recur."""

    episode: Episode
    evidence: KeptEvidence | None
    is_reported: bool = False
    saved: Episode | None = None
    saved_at: float = -inf
    interruption: Interruption | None = None
    sampler: EpisodeSampler | None = None
    called_normal_at: float = inf
    """By the coordinator's clock."""
    remind_at: float = inf
    is_outdated: bool = False
    """Whether its machine's baseline has learned it, so that what still alarms is something else."""
    score_sum: float = 0.0
    score_count: int = 0
    alike_at: float = 0.0

    def has_become_another(self, at: float, ratio: float, is_closed: bool) -> bool:
        """Take the score of each of its anomalies."""
        if not (is_closed and self.score_count):
            self.score_sum, self.score_count, self.alike_at = self.score_sum + ratio, self.score_count + 1, at
        elif MUCH_LOWER * ratio * self.score_count >= self.score_sum:
            self.alike_at = at
        return ratio > 1 and is_closed and at > min(self.remind_at, self.alike_at + join_s(self.episode.span_s))

    def change(self, **fields: Any) -> None:
        is_known = self.is_reported or self.saved is self.episode
        self.episode = replace(self.episode, revision=self.episode.revision + is_known, **fields)
        self.is_reported, self.interruption = False, None

    @property
    def has_unsaved_edge(self) -> bool:
        """Whether it has begun, recurred or ended since it was saved. One that was taken over may also leave the deadband."""
        saved, episode = self.saved, self.episode
        if not saved or (saved.peak or 0.0) <= 1 < (episode.peak or 0.0):
            return True
        return (saved.count, saved.ended_at) != (episode.count, episode.ended_at)

    def has_unsaved_evidence(self, at: float) -> bool:
        """It is saved less often as the alarm grows older, so that a power cut loses at most its last third."""
        pause_s = max(MIN_SAVE_PAUSE_S, (self.saved_at - self.episode.started_at) / 2)
        is_growing = self.episode.ended_at is None and self.episode.kind != "unwatched" and not self.interruption
        return is_growing and at >= self.saved_at + pause_s

    def may_recur(self, at: float) -> bool:
        return self.episode.ended_at is None or at <= self.episode.ended_at + join_s(self.episode.span_s)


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


class WatchedMachine:
    def __init__(self, rules: SourceRules, series: str) -> None:
        self.id = rules.machine_id(series)
        self.settings = MachineSettings(self.id)
        self.episodes: list[LiveEpisode] = []
        self.recent = Trace()
        self.history: list[Trace] = []
        """The stretches that are not stored yet."""
        self.last_causes: tuple[str, ...] = ()
        self.answered_at = -inf
        self._rules = rules
        self._series = series
        self._filter = ChangeFilter(0.0)
        self._signal: bool | None = None
        self._score: float | None = None
        self._is_learned = True
        self._is_partial = False
        self._version = 0
        self._observer: Observer | None = None
        self._answers_per_span = 0.0
        self._run_began_at, self._run_length = 0.0, 0
        self._unhealthy_since: float | None = None
        self._learned = LearnedMachine(UNLEARNED)
        self._held = deque[tuple[Example, float | None]](maxlen=MAX_HELD_EXAMPLES)
        self._strongest: tuple[Example, Answer, Finding] | None = None
        """Of the bad answers that wait for the hold time. By its end, the score may be under the threshold again."""

    def follow(self, at: float, example: Example, answer: Answer, observer: Observer) -> None:
        if observer is not self._observer:
            self._use(observer)
        self._run_began_at = self._run_began_at if self._run_length else at
        self._run_length += 1
        self.answered_at, self._version = at, answer.version
        self._is_learned = not observer.signature.baselines or answer.fields.get("learned") is not False
        self._is_partial = example.is_partial
        finding = observer.finding(answer)
        self._score = None if finding is None else finding.ratio
        if self._rules.keeps_evidence and (observer.names or self._score is not None):
            self._keep(at, observer.names, observer.point(example, self._score, self.settings.threshold))
        if finding is None:
            return
        if self._end_outdated(at):
            self._signal = None
            self._filter.forget()
        if not finding.is_bad:
            self._strongest = None
        elif self._strongest is None or (finding.ratio or 0.0) >= (self._strongest[2].ratio or 0.0):
            self._strongest = example, answer, finding
        if not finding.is_bad:
            self._held.clear()
        elif self._rules.keeps_evidence and observer.kind == "anomaly" and is_sampled(observer.signature):
            self._held.extend([] if example.spans_restart else [(example, finding.ratio)])
        if not self._hold_s:
            self._filter.forget()
        if not self._hold_s or self._filter.event(answer._replace(fields={"anomaly": finding.is_bad}), self._hold_s):
            self._signal = finding.is_bad
        if self._signal is not None and (live := self._ongoing(observer.kind)):
            self._end_if_another_begins(at, live, finding)
        if self._signal is False or self._rules.judges_items:
            self.end(at, ("anomaly", "class"))
        if self._signal and self._strongest is not None:
            (example, answer, finding), self._strongest = self._strongest, None
            self._on_bad_answer(at, example, answer, observer, finding)

    def check(self, at: float, now: float, health: MachineHealth, connecting_grace_s: float) -> MachineReport:
        """Follow the source's health, and return the state. An alarm is not over just because nothing is seen."""
        if health.state == "live":
            self._unhealthy_since = None
            self.end(at, ("unwatched",))
            score = None if self._score is None else float(f"{self._score:.3g}")
            return MachineReport(self.id, self._live_state(at, now), score)
        if self._unhealthy_since is None:
            self._unhealthy_since = at
            self._interrupt(at)
        is_connecting = health.state == "connecting"
        is_overdue = at >= self._unhealthy_since + (connecting_grace_s if is_connecting else SILENT_GRACE_S)
        outage = self._ongoing("unwatched")
        if is_overdue and (outage is None or outage.interruption):
            reason = printable(health.problem, MAX_PROBLEM_CHARS) or "its source delivers nothing"
            outage = outage or self._begin(self._unhealthy_since, "unwatched", ())
            outage.change(reason=reason)
        return MachineReport(self.id, "starting" if is_connecting and outage is None else "unwatched")

    def stand_by(self, at: float) -> None:
        """An alarm is not over just because another node has the machine now."""
        self._unhealthy_since = None
        self.end(at, ("unwatched",))
        self._interrupt(at)

    def _interrupt(self, at: float) -> None:
        self._signal, self._score, self._strongest, self._run_length = None, None, None, 0
        self._filter.forget()
        for live in filter(None, (self._ongoing("anomaly"), self._ongoing("class"))):
            live.interruption = live.interruption or Interruption(at, at)

    def end(self, at: float, kinds: tuple[EpisodeKind, ...] = ("anomaly", "class", "unwatched")) -> None:
        for live in self.episodes:
            if live.episode.ended_at is None and live.episode.kind in kinds:
                live.change(ended_at=max(at, live.episode.recurred_at))

    def _end_outdated(self, at: float) -> bool:
        """Return whether one of them was going on."""
        period, was_going_on = self._period, False
        for live in self.episodes:
            if live.is_outdated or live.episode.kind != "anomaly":
                continue
            live.is_outdated = live.called_normal_at <= self._learned.taught_at
            if entry := live.sampler and live.sampler.entry:
                is_open = live.episode.key not in self.settings.closed and live.called_normal_at == inf
                is_refitted = bool(entry.period) and entry.learned_count != self._learned.learned_count
                live.is_outdated |= (is_refitted and is_open) or (period is not None and period.key != entry.period)
            if live.is_outdated and live.episode.ended_at is None:
                live.change(ended_at=at)
                was_going_on = True
        return was_going_on

    def _sample(self, at: float, live: LiveEpisode, signature: Signature) -> None:
        while self._held:
            example, ratio = self._held.popleft()
            if live.sampler is None:
                entry = Entry(
                    key=live.episode.key,
                    machine=StoredMachine(self._rules.model, self._rules.place, self._series),
                    at=at,
                    first_time=example.time,
                    last_time=example.time,
                    period=self._period.key if self._period else "",
                    learned_count=self._learned.learned_count,
                )
                live.sampler = EpisodeSampler(
                    entry, AlarmSample(example.time, example.time, signature.features, self.settings.threshold)
                )
            live.sampler.add(at, example, ratio, signature)

    def _end_if_another_begins(self, at: float, live: LiveEpisode, finding: Finding) -> None:
        """Neither a verdict nor a long time without answers may hide the next fault in the last one."""
        episode, interruption = live.episode, live.interruption
        goes_on = finding.is_bad and have_same_cause(episode.causes, finding.causes)
        if interruption and at > interruption.since + join_s(episode.span_s) + episode.span_s:
            live.change(ended_at=at if goes_on else min(at, interruption.latest_since))
        elif (finding.is_bad and not goes_on and episode.key in self.settings.closed and (finding.ratio or 1) >= 1) or (
            finding.is_bad
            and finding.ratio
            and live.has_become_another(at, finding.ratio, episode.key in self.settings.closed)
        ):
            live.change(ended_at=at)
        elif interruption:
            live.change()  # the coordinator may have taken it for ended

    def _live_state(self, at: float, now: float) -> ReportedState:
        if self._ongoing("anomaly") or self._ongoing("class"):
            return "alarm"
        if self._hold_s and self._filter.is_unsettled(now):
            return "unsettled"
        if not self._is_learned:
            return "unlearned"
        if self._is_partial:
            return "partial"
        return "watched" if self._signal is None or at > self.answered_at + max(STALE_S, self._span_s) else "normal"

    @property
    def _period(self) -> LearningPeriod | None:
        """The settings still have it for a while after the version that ends it."""
        period = self.settings.learning
        return period if period and period.key != self._learned.finished_period else None

    @property
    def _hold_s(self) -> float:
        hold_s = self._rules.hold_s if self.settings.hold_s is None else self.settings.hold_s
        return 0.0 if self._rules.judges_items else hold_s or 0.0

    @property
    def _span_s(self) -> float:
        """It is measured, because the rows that a model was trained on need not have times."""
        interval_s = (self.answered_at - self._run_began_at) / (self._run_length - 1) if self._run_length > 1 else 0.0
        return min(MAX_SPAN_S, max(0.0, self._answers_per_span * interval_s) + self._hold_s)

    def _use(self, observer: Observer) -> None:
        self._observer, self._strongest = observer, None
        self._held.clear()
        baselines = observer.signature.baselines
        self._learned = (
            baselines.machine(self._rules.place.number_in(baselines, self._series))
            if baselines
            else LearnedMachine(UNLEARNED)
        )
        if windows := observer.signature.windows:
            self._answers_per_span = max(windows.length, self._learned.long_rows) / windows.step

    def _ongoing(self, kind: EpisodeKind) -> LiveEpisode | None:
        return next(
            (live for live in self.episodes if live.episode.ended_at is None and live.episode.kind == kind), None
        )

    def _begin(self, at: float, kind: EpisodeKind, causes: tuple[str, ...]) -> LiveEpisode:
        for live in reversed(self.episodes):
            old = live.episode
            is_alike = old.kind == kind and have_same_cause(old.causes, causes)
            if is_alike and live.may_recur(at) and old.key not in self.settings.closed and not live.is_outdated:
                live.change(ended_at=None, recurred_at=at, count=old.count + 1)
                return live
        episode = Episode(
            key=secrets.token_hex(8),
            revision=1,
            model=self._rules.model,
            version=self._version,
            machine=self.id,
            kind=kind,
            started_at=at,
            recurred_at=at,
        )
        has_evidence = self._rules.keeps_evidence and kind != "unwatched"
        self.episodes.append(LiveEpisode(episode, KeptEvidence(self.recent.between(0, inf)) if has_evidence else None))
        return self.episodes[-1]

    def _on_bad_answer(self, at: float, example: Example, answer: Answer, observer: Observer, finding: Finding) -> None:
        ongoing = self._ongoing(observer.kind)
        live = ongoing or self._begin(at, observer.kind, finding.causes)
        if live.evidence is not None:
            self._sample(at, live, observer.signature)
        old = live.episode
        is_peak = not old.peak_at or (finding.ratio or 0.0) > PEAK_STEP * (old.peak or 0.0)
        merged = (*finding.causes, *old.causes) if is_peak else (*old.causes, *finding.causes)
        causes = self.last_causes = tuple(dict.fromkeys(merged))[:MAX_CAUSES]
        if ongoing and not is_peak and causes == old.causes:
            return
        live.change(causes=causes, span_s=max(old.span_s, round(self._span_s, 1)))
        if is_peak:
            live.change(peak=finding.ratio, peak_at=at)
        if (evidence := live.evidence) is None:
            return
        if is_peak:
            evidence.cause_names, evidence.cause_texts = causes, observer.cause_texts(answer)
        if photo := observer.photo(at, example, answer, finding):
            photos = evidence.photos
            if is_peak and ongoing and photos and photos[0].at >= old.recurred_at:
                del photos[0]
            photos.insert(0 if is_peak else 1, photo)
            del photos[MAX_PHOTOS:]

    def _keep(self, at: float, names: tuple[str, ...], point: Point) -> None:
        if self.recent.names != names:
            self.recent = Trace(names)
        self.recent.step_s = max(MIN_LEAD_S, 3 * self._span_s) / LEAD_POINTS
        self.recent.add(at, point)
        del self.recent.times[:-LEAD_POINTS], self.recent.points[:-LEAD_POINTS]
        if not self.history or self.history[-1].names != names:
            self.history.append(Trace(names, HISTORY_STEP_S))
        self.history[-1].add(at, point)
        for live in self.episodes:
            if live.evidence is not None and live.evidence.trace.names == names and live.may_recur(at):
                live.evidence.trace.add(at, point)
                live.evidence.trace.thin()
