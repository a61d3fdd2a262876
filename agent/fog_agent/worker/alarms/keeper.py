"""Holds the machines of one worker, and decides when their episodes and history are written. It reads no clock."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from math import inf
from typing import Final

import msgspec
from msgspec.structs import replace

from fog_agent.shared.alarm_clock import AlarmClock
from fog_agent.shared.alarm_store import AlarmStore
from fog_agent.shared.lesson_store import LessonStore
from fog_agent.sources.base import Example, MachineHealth, SensorHealth
from fog_agent.worker.alarms.machine import (
    REMIND_AFTER_S,
    Interruption,
    KeptEvidence,
    LiveEpisode,
    SourceRules,
    WatchedMachine,
)
from fog_agent.worker.alarms.observations import MAX_NAME_CHARS, Observer
from fog_agent.worker.alarms.sampling import EpisodeSampler
from fog_agent.worker.alarms.traces import Trace, curves
from fog_agent.worker.alarms.verdicts import store_verdict
from fog_agent.worker.events.messages import Answer
from fog_agent.worker.monitor.sampling import TokenBucket
from fog_common.errors import FogError
from fog_common.wire.data.evidence import MAX_PHOTOS, Evidence
from fog_common.wire.serving.alarms import Episode, MachineId, MachineReport, MachineSettings
from fog_common.wire.serving.deployment import Signature
from fog_common.wire.serving.sources import SourceHealth
from fog_common.wire.serving.verdicts import GivenVerdict
from fog_common.wire.text import printable

SAVE_ALL_EVERY_S: Final = 900.0
"""A power cut loses at most so much of the history."""
SAVE_BURST: Final = 100
SAVE_CHANGES_EVERY_S: Final = 180.0
"""After a burst, the changes of an episode wait so long, to spare an SD card. A new episode never waits."""
RETRY_S: Final = 10.0
UNSAVED_REVISIONS: Final = 1_000_000
"""A restart skips at least so many revisions, and a later one more, since the coordinator may have unsaved ones."""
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
        self._saves = TokenBucket(1 / SAVE_CHANGES_EVERY_S, SAVE_BURST)
        self._saved_all_at = now
        self._retry_at = -inf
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
                machine.settings = self._settings.get(machine.id, MachineSettings(machine.id))

    def follow(self, source: str, examples: Sequence[Example], answers: Sequence[Answer], signature: Signature) -> bool:
        """Return whether an episode has begun."""
        has_begun = False
        with self._lock:
            if self._observer is None or self._observer.signature is not signature:
                self._observer = Observer(signature, self._alarm_classes)
            for example, answer in zip(examples, answers, strict=True):
                if not answer.is_blind:
                    machine = self._machine(source, example.details.get("series", ""))
                    count = len(machine.episodes)
                    machine.follow(self.clock.steady(answer.arrived_at), example, answer, self._observer)
                    has_begun |= len(machine.episodes) > count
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
                    machine.end(at)
                    if not machine.episodes:
                        del self._machines[source][series]
            return reports

    def take_changes(self) -> tuple[Episode, ...]:
        with self._lock:
            changed = [live for live in self._live_episodes() if not live.is_reported]
            for live in changed:
                live.is_reported = True
            return tuple(live.episode for live in changed)

    def save(self, now: float, is_last: bool = False) -> None:
        """Write what is due."""
        at = self.clock.steady(now)
        with self._disk_lock:
            with self._lock:
                has_spare = self._saves.available(now) > SAVE_BURST / 2
                due = [
                    live
                    for live in self._live_episodes()
                    if live.has_unsaved_edge or (has_spare and live.has_unsaved_evidence(at))
                ]
                has_new = any(live.saved is None for live in due)
                saves_all = is_last or now >= self._saved_all_at + SAVE_ALL_EVERY_S
                if not (saves_all or (due and now >= self._retry_at and (has_new or self._saves.take(now, 1)))):
                    return
                if saves_all:
                    due = [
                        live
                        for live in self._live_episodes()
                        if not live.interruption or live.saved is not live.episode
                    ]
                rows = [(live.episode, msgspec.msgpack.encode(live.evidence) if live.evidence else b"") for live in due]
                for live in due:
                    live.saved, live.saved_at = live.episode, at
                history = self._take_history(at, None if saves_all else {live.episode.machine for live in due})
            self._saved_all_at = now if saves_all else self._saved_all_at
            self.problem = ""
            with self.noting_problems():
                self._store.save(self._job, at, rows, history)
                self._save_samples(at, due)
            if self.problem:
                self._retry_at = now + RETRY_S
                for live in due:
                    live.saved = None

    def take_verdict(self, now: float, given: GivenVerdict) -> None:
        """Raises Refused if there is no evidence, and another FogError if the disk fails."""
        with self._disk_lock:
            with self._lock:
                its_episodes = [live for live in self._live_episodes() if live.episode.key in given.episodes]
            self._save_samples(self.clock.steady(now), its_episodes)
            store_verdict(self._lessons, given, self.clock.fleet_time)
        self._note_verdict(self.clock.steady(now), given)

    def _note_verdict(self, at: float, given: GivenVerdict) -> None:
        with self._lock:
            for live in self._live_episodes():
                if live.episode.key in given.episodes:
                    live.called_normal_at = given.at if given.verdict == "normal" else inf
                    live.remind_at = at + REMIND_AFTER_S if given.verdict == "fault" else inf

    def _save_samples(self, at: float, episodes: Sequence[LiveEpisode]) -> None:
        with self._lock:
            samplers = {live.sampler: not live.may_recur(at) for live in episodes if live.sampler}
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
            live = {
                each.episode.key: _copy(each.evidence) for each in self._live_episodes() if each.episode.key in keys
            }
        kept = [each for key in keys if (each := live.get(key) or self._store.evidence(key, KeptEvidence))]
        if not kept:
            return None
        photos = [replace(photo, at=self.clock.fleet_time(photo.at)) for each in kept[::-1] for photo in each.photos]
        shown = curves([each.trace for each in kept], kept[-1].cause_names, self.clock.fleet_time)
        return replace(shown, causes=kept[-1].cause_texts, photos=tuple(photos[:MAX_PHOTOS]))

    def erase(self, keys: Sequence[str]) -> None:
        with self._disk_lock:
            with self._lock:
                for live in self._live_episodes():
                    if live.episode.key in keys:
                        live.evidence = live.sampler = None
            self._store.erase_evidence(keys)
            self._lessons.erase(keys)

    def history(self, now: float, source: str, name: str, span_s: float) -> Evidence:
        """Return the curves of the machine with this whole name."""
        until = self.clock.steady(now)
        with self._disk_lock:
            traces = self._store.history(self._history_key(source, name), until - span_s, until, Trace)
            with self._lock:
                machine = next((each for each in self._machines[source].values() if self._name(each) == name), None)
                machine = machine or WatchedMachine(self._rules[source], "")
                recent = machine.recent.between(until - span_s, inf)
                coarse_until = min(recent.times, default=inf)
                traces = [trace.between(until - span_s, coarse_until) for trace in (*traces, *machine.history)]
        return curves([*traces, recent], machine.last_causes, self.clock.fleet_time)

    def _restore(self, at: float) -> None:
        """The node cannot tell how long ago an earlier boot was, so only the coordinator joins what has ended in one."""
        booted_at, _ = self.clock.offsets[-1]
        for saved_at, stored in self._store.episodes_of(self._job):
            episode = replace(stored, revision=max(stored.revision + UNSAVED_REVISIONS, int(1000 * at)))
            live = LiveEpisode(episode, None, is_reported=episode.ended_at is None, saved=episode, saved_at=saved_at)
            if episode.ended_at is None:
                live.interruption = Interruption(
                    saved_at if saved_at >= booted_at else -inf, saved_at + SAVE_ALL_EVERY_S
                )
            elif episode.ended_at < booted_at:
                continue
            rules = self._rules.get(episode.machine.source)
            if rules is None or rules.model != episode.model or not live.may_recur(at):
                continue
            if rules.machine_id(series := rules.series_of(episode.machine)) == episode.machine:
                live.evidence = self._store.evidence(episode.key, KeptEvidence) if rules.keeps_evidence else None
                self._machine(episode.machine.source, series).episodes.append(live)
        restored = [live for live in self._live_episodes() if live.evidence]
        for live in restored:
            if (entry := self._lessons.entry(live.episode.key)) and (sample := self._lessons.sample(entry.key)):
                live.sampler = EpisodeSampler(entry, sample)
        for given in filter(None, (entry.given for entry in self._lessons.verdicts())) if restored else ():
            self._note_verdict(at, given)

    def _take_history(self, at: float, only: set[MachineId] | None) -> list[tuple[str, bytes]]:
        """Return the unsaved history of some machines. With all of them, also forget the episodes that are over."""
        history = []
        for machine in self._all_machines():
            if only is None or machine.id in only:
                key = self._history_key(machine.id.source, self._name(machine))
                history += [(key, msgspec.msgpack.encode(trace)) for trace in machine.history]
                machine.history = []
            if only is None:
                machine.episodes = [live for live in machine.episodes if live.may_recur(at) or not live.is_reported]
        return history

    def _machine(self, source: str, series: str) -> WatchedMachine:
        series = printable(series, MAX_NAME_CHARS)
        if (machine := self._machines[source].get(series)) is None:
            machine = self._machines[source][series] = WatchedMachine(self._rules[source], series)
            machine.settings = self._settings.get(machine.id, machine.settings)
        return machine

    def _all_machines(self) -> Iterator[WatchedMachine]:
        return (machine for machines in self._machines.values() for machine in machines.values())

    def _live_episodes(self) -> Iterator[LiveEpisode]:
        return (live for machine in self._all_machines() for live in machine.episodes)

    def _name(self, machine: WatchedMachine) -> str:
        place = self._rules[machine.id.source].place
        return machine.id.full_name(place.node, place.site)

    def _history_key(self, source: str, name: str) -> str:
        return f"{self._rules[source].model} {source} {name}"


def _copy(evidence: KeptEvidence | None) -> KeptEvidence | None:
    return evidence and replace(evidence, trace=evidence.trace.between(0, inf), photos=list(evidence.photos))
