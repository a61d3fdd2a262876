"""Holds one machine's curves, and the evidence and the samples of its episodes, until they are stored. Does no I/O."""

from __future__ import annotations

from collections import deque
from math import inf
from typing import Final, NamedTuple

from msgspec import Struct, field
from msgspec.structs import replace

from fog_agent.shared.lesson_store import Entry, StoredMachine
from fog_agent.sources.base import Example
from fog_agent.worker.alarms.causes import MAX_ANSWERS, Causes, TypicalCauses
from fog_agent.worker.alarms.episodes import Finding, Growth, LiveEpisode, Origin
from fog_agent.worker.alarms.observations import Observer
from fog_agent.worker.alarms.sampling import EpisodeSampler, is_sampled
from fog_agent.worker.alarms.traces import Point, Trace
from fog_agent.worker.events.messages import Answer
from fog_common.wire.data.evidence import MAX_PHOTOS, EvidencePhoto
from fog_common.wire.text import printable
from fog_learning.serving.inference.baseline_answers import cause_text
from fog_learning.sums.baseline.teaching.samples import AlarmSample

LEAD_POINTS: Final = 80
MIN_LEAD_S: Final = 60.0
"""Evidence begins this long before its alarm, or three times as long as the model looks back."""
MAX_HELD_EXAMPLES: Final = 8
"""So many anomalies from within the hold time join an episode's sample."""
HISTORY_STEP_S: Final = 60.0


class Observation(NamedTuple):
    example: Example
    answer: Answer
    finding: Finding


class KeptEvidence(Struct):
    trace: Trace
    cause_names: tuple[str, ...] = ()
    cause_texts: tuple[str, ...] = ()
    photos: list[EvidencePhoto] = []
    """The one at the peak, and then those of the latest occurrences."""

    def copy(self) -> KeptEvidence:
        return replace(self, trace=self.trace.between(0, inf), photos=list(self.photos))


class EpisodeEvidence(Struct):
    live: LiveEpisode
    kept: KeptEvidence | None
    """None once it is erased."""
    sampler: EpisodeSampler | None = None
    causes: TypicalCauses = field(default_factory=TypicalCauses)


class MachineEvidence:
    def __init__(self, machine: StoredMachine) -> None:
        self.by_key: dict[str, EpisodeEvidence] = {}
        self.recent = Trace()
        self.history: list[Trace] = []
        """The stretches that are not stored yet."""
        self.last_causes: tuple[str, ...] = ()
        self._machine = machine
        self._held = deque[tuple[Example, float | None]](maxlen=MAX_HELD_EXAMPLES)
        self._held_causes = deque[tuple[float | None, Causes]](maxlen=MAX_ANSWERS)

    def add_point(self, at: float, names: tuple[str, ...], point: Point, span_s: float) -> None:
        if self.recent.names != names:
            self.recent = Trace(names)
        self.recent.step_s = max(MIN_LEAD_S, 3 * span_s) / LEAD_POINTS
        self.recent.add(at, point)
        del self.recent.times[:-LEAD_POINTS], self.recent.points[:-LEAD_POINTS]
        if not self.history or self.history[-1].names != names:
            self.history.append(Trace(names, HISTORY_STEP_S))
        self.history[-1].add(at, point, keeps_jumps=True)
        for each in self.by_key.values():
            if each.kept and each.kept.trace.names == names and each.live.may_recur(at):
                each.kept.trace.add(at, point)
                each.kept.trace.thin()

    def hold(self, seen: Observation, observer: Observer) -> None:
        """Keep an anomaly for the alarm that it may become."""
        example, answer, finding = seen
        if not finding.is_bad:
            return self.release()
        if observer.kind == "anomaly" and is_sampled(observer.signature) and not example.spans_restart:
            self._held.append((example, finding.ratio))
        if observer.has_causes:
            self._held_causes.append((finding.ratio, answer.fields["causes"]))

    def release(self) -> None:
        self._held.clear()
        self._held_causes.clear()

    def add_alarm(self, at: float, growth: Growth, seen: Observation, observer: Observer, threshold: float) -> None:
        episode = growth.live.episode
        self.last_causes = episode.causes
        if episode.key not in self.by_key:
            self.by_key[episode.key] = EpisodeEvidence(growth.live, KeptEvidence(self.recent.between(0, inf)))
        evidence = self.by_key[episode.key]
        if (kept := evidence.kept) is None:
            return
        self._sample(at, evidence, observer, threshold)
        if (
            episode.kind == "slow"
            and evidence.sampler
            and (status := seen.answer.judgement and seen.answer.judgement.status)
        ):
            evidence.sampler.add_recent(at, status.recent.short)
        added = [evidence.causes.add(*each, growth.is_peak) for each in self._held_causes]
        self._held_causes.clear()
        if any(added):
            kept.cause_texts = tuple(printable(cause_text(cause)) for cause in evidence.causes.choose())
        if growth.is_peak:
            kept.cause_names = episode.causes
        if growth.has_changed and (photo := observer.photo(at, *seen)):
            if growth.is_peak and not growth.has_begun and kept.photos and kept.photos[0].at >= episode.recurred_at:
                del kept.photos[0]
            kept.photos.insert(0 if growth.is_peak else 1, photo)
            del kept.photos[MAX_PHOTOS:]

    def _sample(self, at: float, evidence: EpisodeEvidence, observer: Observer, threshold: float) -> None:
        while self._held:
            example, ratio = self._held.popleft()
            if evidence.sampler is None:
                origin = evidence.live.origin or Origin()
                entry = Entry(
                    key=evidence.live.episode.key,
                    machine=self._machine,
                    at=at,
                    first_time=example.time,
                    last_time=example.time,
                    period=origin.period,
                    learned_count=origin.learned_count,
                )
                sample = AlarmSample(example.time, example.time, observer.signature.features, threshold)
                evidence.sampler = EpisodeSampler(entry, sample)
            evidence.sampler.add(at, example, ratio, observer.signature)
