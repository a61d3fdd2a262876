"""Holds the machines of one worker for several threads, and moves what they keep to and from the disk. It reads no clock."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from math import inf
from typing import Final

import msgspec
from msgspec.structs import replace

from fog_agent.shared.alarm_clock import AlarmClock
from fog_agent.shared.alarm_store import AlarmStore
from fog_agent.shared.lesson_store import LessonStore
from fog_agent.sources.base import Example, MachineHealth, SensorHealth
from fog_agent.worker.alarms.episodes import LiveEpisode, Origin
from fog_agent.worker.alarms.evidence import EpisodeEvidence, KeptEvidence
from fog_agent.worker.alarms.ledger import SAVE_ALL_EVERY_S, Ledger, Save
from fog_agent.worker.alarms.machine import SourceRules, WatchedMachine
from fog_agent.worker.alarms.observations import MAX_NAME_CHARS, Observer
from fog_agent.worker.alarms.sampling import EpisodeSampler
from fog_agent.worker.alarms.traces import Trace, curves
from fog_agent.worker.alarms.verdicts import store_verdict
from fog_agent.worker.events.messages import Answer
from fog_common.errors import FogError
from fog_common.wire.data.evidence import MAX_PHOTOS, Evidence
from fog_common.wire.serving.alarms import Episode, MachineId, MachineReport, MachineSettings
from fog_common.wire.serving.deployment import Signature
from fog_common.wire.serving.sources import SourceHealth
from fog_common.wire.serving.verdicts import GivenVerdict
from fog_common.wire.text import printable

UNLISTED_S: Final = 5.0


class AlarmKeeper:
    """Any thread may call it. The feeds never wait for the disk, and a disk that fails stops no alarm."""

    def __init__(
        self,
        job: str,
        rules: Mapping[str, SourceRules],
        alarm_classes: Sequence[str],
        store: AlarmStore,
        lessons: LessonStore,
        clock: AlarmClock,
        now: float,
    ) -> None:
        self.clock = clock
        self.problem = ""
        self._job = job
        self._rules = rules
        self._alarm_classes = alarm_classes
        self._store = store
        self._lessons = lessons
        self._machines: dict[str, dict[str, WatchedMachine]] = {source: {} for source in rules}
        """By source and series."""
        self._settings: dict[MachineId, MachineSettings] = {}
        self._observer: Observer | None = None
        self._lock = threading.Lock()
        self._disk_lock = threading.Lock()
        """Keeps a save from bringing back what is being erased."""
        self._ledger = Ledger(now)
        with self.noting_problems():
            self._restore(clock.steady(now))

    @contextmanager
    def noting_problems(self) -> Iterator[None]:
        try:
            yield
        except FogError as error:
            self.problem = str(error)

    def set_settings(self, settings: Sequence[MachineSettings]) -> None:
        with self._lock:
            self._settings = {each.machine: each for each in settings}
            for machine in self._all_machines():
                machine.set_settings(self._settings.get(machine.id))

    def follow(self, source: str, examples: Sequence[Example], answers: Sequence[Answer], signature: Signature) -> bool:
        """Return whether an episode has begun."""
        has_begun = False
        with self._lock:
            if self._observer is None or self._observer.signature is not signature:
                self._observer = Observer(signature, self._alarm_classes)
            for example, answer in zip(examples, answers, strict=True):
                if not answer.is_blind:
                    machine = self._machine(source, example.details.get("series", ""))
                    count = len(machine.episodes.live)
                    machine.follow(self.clock.steady(answer.arrived_at), example, answer, self._observer)
                    has_begun |= len(machine.episodes.live) > count
        return has_begun

    def check(
        self,
        now: float,
        source: str,
        health: SourceHealth,
        connecting_grace_s: float,
        is_muted: Callable[[str], bool] = lambda series: False,
    ) -> list[MachineReport]:
        """Follow the health of a source, and return the state of each of its machines that this node watches."""
        at, whole = self.clock.steady(now), MachineHealth(health.state, health.problem)
        by_series = health.machines if isinstance(health, SensorHealth) else {"": whole}
        with self._lock:
            reports = []
            for series, own in by_series.items():
                has_own = whole.state == "live" or (whole.state != "failed" and own.state != "live")
                reports.append(
                    self._machine(source, series).check(at, now, own if has_own else whole, connecting_grace_s)
                )
            listed = {report.machine for report in reports}
            for series, machine in list(self._machines[source].items()):
                if is_muted(series):
                    machine.stand_by(at)
                elif machine.id not in listed and at > machine.answered_at + UNLISTED_S:
                    machine.episodes.end(at)
                    if not machine.episodes.live:
                        del self._machines[source][series]
            return reports

    def take_changes(self) -> tuple[Episode, ...]:
        with self._lock:
            return self._ledger.take_changes(self._live_episodes())

    def save(self, now: float, is_last: bool = False) -> None:
        """Write what is due."""
        at = self.clock.steady(now)
        with self._disk_lock:
            with self._lock:
                if (save := self._ledger.take_save(now, at, self._live_episodes(), is_last)) is None:
                    return
                evidence = self._evidence_of([episode.key for episode in save.episodes])
                bodies = {key: msgspec.msgpack.encode(each.kept) for key, each in evidence.items() if each.kept}
                history = self._take_history(at, save)
            self.problem = ""
            with self.noting_problems():
                self._store.save(self._job, at, [(each, bodies.get(each.key, b"")) for each in save.episodes], history)
                self._save_samples(at, evidence.values())
            if self.problem:
                with self._lock:
                    self._ledger.on_failure(now, save)

    def on_loss(self) -> None:
        """A store was set aside, so save again what is still in memory."""
        with self._lock:
            self.problem = ""
            self._ledger.on_loss()
            for machine in self._all_machines():
                for sampler in filter(None, (each.sampler for each in machine.evidence.by_key.values())):
                    sampler.is_saved = False

    def take_verdict(self, now: float, given: GivenVerdict) -> None:
        """Raises Refused if there is no evidence, and another FogError if the disk fails."""
        at = self.clock.steady(now)
        with self._disk_lock:
            with self._lock:
                evidence = self._evidence_of(given.episodes)
            self._save_samples(at, evidence.values())
            store_verdict(self._lessons, given, self.clock.fleet_time)
        with self._lock:
            for live in self._live_episodes():
                live.note_verdict(at, given)

    def _save_samples(self, at: float, evidence: Iterable[EpisodeEvidence]) -> None:
        with self._lock:
            samplers = {each.sampler: not each.live.may_recur(at) for each in evidence if each.sampler}
            entries = [sampler.take(is_over) for sampler, is_over in samplers.items()]
        try:
            if entries:
                self._lessons.save(entries)
        except FogError:
            for sampler in samplers:
                sampler.is_saved = False
            raise

    def evidence(self, keys: Sequence[str]) -> Evidence | None:
        """Return the evidence of an alarm's episodes, or None if there is none."""
        with self._lock:
            live = {key: each.kept.copy() for key, each in self._evidence_of(keys).items() if each.kept}
        kept = [each for key in keys if (each := live.get(key) or self._store.evidence(key, KeptEvidence))]
        if not kept:
            return None
        photos = [replace(photo, at=self.clock.fleet_time(photo.at)) for each in kept[::-1] for photo in each.photos]
        shown = curves([each.trace for each in kept], kept[-1].cause_names, self.clock.fleet_time)
        return replace(shown, causes=kept[-1].cause_texts, photos=tuple(photos[:MAX_PHOTOS]))

    def erase(self, keys: Sequence[str]) -> None:
        with self._disk_lock:
            with self._lock:
                for each in self._evidence_of(keys).values():
                    each.kept = each.sampler = None
            self._store.erase_evidence(keys)
            self._lessons.erase(keys)

    def history(self, now: float, source: str, name: str, span_s: float) -> Evidence:
        """Return the curves of the machine with this whole name."""
        until = self.clock.steady(now)
        with self._disk_lock:
            traces = self._store.history(self._history_key(source, name), until - span_s, until, Trace)
            with self._lock:
                machine = next((each for each in self._machines[source].values() if self._name(each) == name), None)
                own = (machine or WatchedMachine(self._rules[source], "")).evidence
                recent = own.recent.between(until - span_s, inf)
                coarse_until = min(recent.times, default=inf)
                traces = [trace.between(until - span_s, coarse_until) for trace in (*traces, *own.history)]
        return curves([*traces, recent], own.last_causes, self.clock.fleet_time)

    def _restore(self, at: float) -> None:
        """The node cannot tell how long ago an earlier boot was, so only the coordinator joins what has ended in one."""
        booted_at, _ = self.clock.offsets[-1]
        for saved_at, episode in self._store.episodes_of(self._job):
            live = LiveEpisode(episode, phase="ongoing" if episode.ended_at is None else "ended")
            if episode.ended_at is None:
                live.interrupt(saved_at if saved_at >= booted_at else -inf, saved_at + SAVE_ALL_EVERY_S)
            elif episode.ended_at < booted_at:
                continue
            rules = self._rules.get(episode.machine.source)
            if rules is None or rules.model != episode.model or not live.may_recur(at):
                continue
            if rules.has(episode.machine):
                machine = self._machine(episode.machine.source, rules.series_of(episode.machine))
                machine.episodes.live.append(live)
                self._ledger.restore(at, episode, saved_at)
                if rules.keeps_evidence:
                    machine.evidence.by_key[episode.key] = self._stored_evidence(live)
        restored = self._live_episodes()
        for given in filter(None, (entry.given for entry in self._lessons.verdicts())) if restored else ():
            for live in restored:
                live.note_verdict(at, given)

    def _stored_evidence(self, live: LiveEpisode) -> EpisodeEvidence:
        evidence = EpisodeEvidence(live, self._store.evidence(live.episode.key, KeptEvidence))
        if evidence.kept and (entry := self._lessons.entry(live.episode.key)):
            live.origin = Origin(entry.period, entry.learned_count)
            if sample := self._lessons.sample(entry.key):
                evidence.sampler = EpisodeSampler(entry, sample)
        return evidence

    def _take_history(self, at: float, save: Save) -> list[tuple[str, bytes]]:
        """Return the unsaved history that goes with a save. With a whole one, also forget the episodes that are over."""
        history, concerned = [], {episode.machine for episode in save.episodes}
        for machine in self._all_machines():
            if save.is_whole or machine.id in concerned:
                key = self._history_key(machine.id.source, self._name(machine))
                history += [(key, msgspec.msgpack.encode(trace)) for trace in machine.evidence.history]
                machine.evidence.history = []
            if save.is_whole:
                machine.drop_over(at, but=self._ledger.unreported(machine.episodes.live))
        return history

    def _machine(self, source: str, series: str) -> WatchedMachine:
        series = printable(series, MAX_NAME_CHARS)
        if (machine := self._machines[source].get(series)) is None:
            machine = self._machines[source][series] = WatchedMachine(self._rules[source], series)
            machine.set_settings(self._settings.get(machine.id))
        return machine

    def _all_machines(self) -> Iterator[WatchedMachine]:
        return (machine for machines in self._machines.values() for machine in machines.values())

    def _live_episodes(self) -> list[LiveEpisode]:
        return [live for machine in self._all_machines() for live in machine.episodes.live]

    def _evidence_of(self, keys: Sequence[str]) -> dict[str, EpisodeEvidence]:
        held = (pair for machine in self._all_machines() for pair in machine.evidence.by_key.items())
        return {key: each for key, each in held if key in keys}

    def _name(self, machine: WatchedMachine) -> str:
        place = self._rules[machine.id.source].place
        return machine.id.full_name(place.node, place.site)

    def _history_key(self, source: str, name: str) -> str:
        return f"{self._rules[source].model} {source} {name}"
