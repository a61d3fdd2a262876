"""Connects a worker's `AlarmKeeper` with its feeds, its daemon, the coordinator's settings and the labellers."""

from __future__ import annotations

import logging
import queue
import threading
import time
import traceback
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from math import inf
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from fog_agent.shared.alarm_clock import AlarmClock
from fog_agent.shared.alarm_store import AlarmStore
from fog_agent.shared.lesson_store import LessonStore, StoredMachine
from fog_agent.shared.pipe_frames import AlarmUpdate, WorkerSetup
from fog_agent.shared.state_files import set_aside_at
from fog_agent.sources.base import Example
from fog_agent.worker.alarms.handovers import HeldHandovers
from fog_agent.worker.alarms.keeper import AlarmKeeper
from fog_agent.worker.alarms.learning import LearningRecorder
from fog_agent.worker.alarms.machine import SourceRules
from fog_agent.worker.alarms.settings import HeldSettings
from fog_agent.worker.alarms.verdicts import check_verdict, teaching_refusal
from fog_agent.worker.events.feed import Feed, FeedPlan
from fog_agent.worker.events.messages import Answer
from fog_agent.worker.events.roles import SourceRoles
from fog_agent.worker.events.sensitivity import SeriesSettings
from fog_agent.worker.ticks import next_tick
from fog_common.errors import Refused
from fog_common.system.inbox import get_within
from fog_common.system.log_throttle import LogThrottle
from fog_common.wire.data.evidence import MAX_PICTURE_SIDE, Evidence, EvidencePhoto
from fog_common.wire.data.examples import ExampleAction, OrderContent
from fog_common.wire.serving.alarms import (
    SILENT_GRACE_S,
    MachineSettings,
    SignedSettings,
    WatchReport,
    WatchSettings,
    connecting_grace_s,
)
from fog_common.wire.serving.deployment import Signature
from fog_common.wire.serving.sources import MAX_PROBLEM_CHARS
from fog_common.wire.serving.verdicts import GivenVerdict, VerdictReceipt
from fog_common.wire.text import printable

log = logging.getLogger(__name__)

TICK_S: Final = 1.0
UPDATE_EVERY_S: Final = 10.0
"""While nothing but scores changes. The thread then ticks no more often either."""
CALM_AFTER_S: Final = SILENT_GRACE_S + 2 * TICK_S
CALM_STATES: Final = ("normal", "watched", "partial", "unlearned", "unwatched", "starting")
PICTURE_TIMEOUT_S: Final = 5.0
CLOSE_TIMEOUT_S: Final = 3.0


class AlarmService:
    """Exists only on a node with `policy.alarms`. Make it before the feeds start, which then have their settings."""

    def __init__(
        self,
        setup: WorkerSetup,
        model: str,
        plan: FeedPlan,
        feeds: Mapping[str, Feed],
        send: Callable[[AlarmUpdate], None],
        now: float,
    ) -> None:
        assert setup.alarms is not None
        self._setup = setup
        self._feeds = feeds
        self._send = send
        self._evidence_days = setup.alarms.evidence_days
        self._rules = {
            name: SourceRules(
                model,
                setup.machine_place(name, len(feeds) == 1),
                plan.hold_s,
                judges_items=setup.sources[name].parts
                or (setup.sources[name].kind == "folder" and plan.hold_s is None),
                keeps_evidence=self._evidence_days > 0,
            )
            for name in feeds
        }
        store, lessons = AlarmStore(Path(setup.state_dir)), LessonStore(Path(setup.state_dir))
        self._set_aside_at = {file: set_aside_at(file) for file in (store.file, lessons.file)}
        cameras = [name for name in feeds if setup.sources[name].traits.gives == "photos"]
        self._recorder = LearningRecorder(lessons, setup.record.max_mb, cameras)
        self._learning_refusal = ""
        self._receipts: dict[GivenVerdict, VerdictReceipt | None] = {}
        self._keeper = AlarmKeeper(setup.job, self._rules, plan.alarm_classes, store, lessons, setup.alarm_clock, now)
        self._settings = HeldSettings(setup, model, store)
        self._handovers = HeldHandovers(setup, model, store)
        self._roles: dict[str, SourceRoles] = {}
        """Those with which the settings were applied."""
        self._sent_essentials: object = None
        self._update_at = -inf
        self._calm_from = inf
        self._is_closing = False
        self._faulty_sources: set[str] = set()
        self._log_throttle = LogThrottle()
        self._inbox = queue.SimpleQueue[SignedSettings | AlarmClock | None]()
        self._thread = threading.Thread(target=self._run, name="alarms", daemon=True)
        with self._keeper.noting_problems():
            self._settings.restore()
            self._handovers.restore()
        self._apply(now)
        for name, feed in feeds.items():
            feed.on_answers = partial(self._follow, name)

    def start(self) -> None:
        self._thread.start()

    def submit(self, frame: SignedSettings | AlarmClock) -> None:
        self._inbox.put(frame)

    def wake(self) -> None:
        if self._inbox.empty():
            self._inbox.put(None)

    def close(self) -> None:
        self._is_closing = True
        self._inbox.put(None)
        self._thread.join(CLOSE_TIMEOUT_S)

    def join(self) -> None:
        self._thread.join()

    def step(self, now: float, frame: SignedSettings | AlarmClock | None = None) -> None:
        """Tell the daemon what has changed, and only then wait for the disk."""
        if isinstance(frame, AlarmClock):
            self._keeper.clock = frame
            self._apply(now)
        elif frame is not None and self._settings.take(frame):
            self._handovers.take(frame.handovers, self._settings)
            self._apply(now)
            with self._keeper.noting_problems():
                self._settings.save()
        if any(feed.roles is not self._roles.get(name) for name, feed in self._feeds.items()):
            self._apply(now)
        self._follow_losses(now)
        machines = []
        for name, feed in self._feeds.items():
            health, signature = feed.condition()
            if signature is None and health.state == "live":
                health = replace(health, state="connecting", problem="the model is not loaded")
            if name in self._faulty_sources:
                health = replace(health, state="failed", problem="internal error; the worker's log has the details")
            grace_s = connecting_grace_s(self._setup.sources[name].kind, signature)
            machines += self._keeper.check(now, name, health, grace_s, feed.roles.mutes)
        episodes = self._keeper.take_changes()
        receipts = self._take_verdicts(now)
        problem = printable(self._learning_refusal or self._recorder.problem, MAX_PROBLEM_CHARS)
        problems = (problem, self._keeper.problem, self._settings.problem)
        essentials = (self._settings.challenge, receipts, problems, [(each.machine, each.state) for each in machines])
        has_changed = bool(episodes) or essentials != self._sent_essentials
        if has_changed or frame is not None or any(each.state not in CALM_STATES for each in machines):
            self._calm_from = now + CALM_AFTER_S
        if has_changed or now >= self._update_at:
            self._sent_essentials, self._update_at = essentials, next_tick(now, UPDATE_EVERY_S)
            challenge, digest = self._settings.challenge, self._settings.digest
            handovers = (self._handovers.states(self._feeds, self._rules), self._handovers.answers)
            report = WatchReport(
                self._setup.job,
                self._setup.incarnation,
                challenge,
                digest,
                tuple(machines),
                receipts,
                problem,
                *handovers,
            )
            self._handovers.answers = ()
            self._send(AlarmUpdate(report, episodes, self._keeper.problem or self._settings.problem))
        self._save(now)

    def _follow_losses(self, now: float) -> None:
        """Any process of the node may have set a damaged store aside."""
        if (latest := {file: set_aside_at(file) for file in self._set_aside_at}) != self._set_aside_at:
            self._set_aside_at, self._receipts = latest, {}
            self._keeper.on_loss()
            self._recorder.on_loss()
            self._apply(now)
            with self._keeper.noting_problems():
                self._settings.save()

    def _save(self, now: float, is_last: bool = False) -> None:
        self._keeper.save(now, is_last)
        with self._keeper.noting_problems():
            self._handovers.save(self._keeper.clock.steady(now))
        self._recorder.save(self._fleet_time(now), self._keeper.clock.steady(now), is_last)

    def _fleet_time(self, now: float) -> float:
        return self._keeper.clock.fleet_time(self._keeper.clock.steady(now))

    def _take_verdicts(self, now: float) -> tuple[VerdictReceipt, ...]:
        """One that the disk refuses gets no receipt, and is tried again."""
        for given in [given for given, receipt in self._receipts.items() if receipt is None]:
            with self._keeper.noting_problems():
                problem = ""
                try:
                    check_verdict(self._setup, given, self._settings.revoked)
                    self._keeper.take_verdict(now, given)
                except Refused as error:
                    problem = printable(str(error), MAX_PROBLEM_CHARS)
                self._receipts[given] = VerdictReceipt(given.key, given.at, problem)
        return tuple(filter(None, self._receipts.values()))

    def show(self, action: ExampleAction, order: OrderContent, now: float) -> Evidence:
        """Carry out a labeller's order, or raise a FogError."""
        if action == "erase":
            self._keeper.erase(order.episodes)
            return Evidence()
        if not self._evidence_days:
            raise Refused("it keeps no evidence; raise `policy.alarms.evidence_days` in its agent.yaml")
        if action == "evidence":
            gone = f"the evidence was erased or lost, or is older than {self._evidence_days:g} days and of no confirmed fault"
            return self._keeper.evidence(order.episodes) or Evidence(problem=gone)
        if order.source not in self._feeds:
            raise Refused("it does not read that source")
        history = self._keeper.history(now, order.source, order.machine, order.span_s)
        if (config := self._setup.sources[order.source]).traits.gives != "photos":
            return history
        if (jpeg := self._feeds[order.source].whole_picture(MAX_PICTURE_SIDE, PICTURE_TIMEOUT_S)) is None:
            return replace(history, problem="the camera has given no picture")
        return replace(history, photos=(EvidencePhoto(self._fleet_time(now), jpeg, config.region),))

    def _follow(
        self, source: str, examples: Sequence[Example], answers: Sequence[Answer], signature: Signature
    ) -> None:
        try:
            if self._keeper.follow(source, examples, answers, signature):
                self.wake()
            self._recorder.follow(self._fleet_time(answers[0].arrived_at), source, examples, signature)
        except Exception as error:  # the site's events must go on
            self._log_fault(error)
            self._faulty_sources.add(source)
        else:
            self._faulty_sources.discard(source)

    def _log_fault(self, error: Exception) -> None:
        """Its text may quote a reading."""
        if self._log_throttle.add()[1]:
            trace = "".join(traceback.format_tb(error.__traceback__))
            log.error("alarms cannot be followed error=%s\n%s", type(error).__name__, trace)

    def _run(self) -> None:
        while not self._is_closing:
            now = time.monotonic()
            wait_s = TICK_S if now < self._calm_from else next_tick(now, UPDATE_EVERY_S) - now
            try:
                frame = get_within(self._inbox, wait_s)
            except queue.Empty:
                frame = None
            try:
                self.step(time.monotonic(), frame)
            except Exception as error:  # without updates, the coordinator raises an alarm
                self._log_fault(error)
        self._save(time.monotonic(), is_last=True)

    def _apply(self, now: float) -> None:
        settings, self._roles = self._settings.current, {name: feed.roles for name, feed in self._feeds.items()}
        self._keeper.set_settings(settings.machines)
        self._receipts = {given: self._receipts.get(given) for given in settings.verdicts}
        ahead_s = self._fleet_time(now) - now
        held = self._handovers.held
        machines = (*map(MachineSettings, held), *settings.machines)
        for name, feed in self._feeds.items():
            rules = self._rules[name]
            by_series = {rules.series_of(each.machine): each for each in machines if rules.has(each.machine)}
            feed.set_forgotten(
                {series: at for series, each in by_series.items() if (at := each.forgotten_at) is not None}
            )
            feed.sensitivity.learned_thresholds = settings.thresholds
            feed.sensitivity.by_series = {
                series: SeriesSettings(
                    each.threshold,
                    each.hold_s,
                    each.silenced_until - ahead_s,
                    bool(each.learning),
                    each.is_in_alarm,
                    each.released,
                    held.get(each.machine, b""),
                )
                for series, each in by_series.items()
            }
        self._set_periods(settings)

    def _set_periods(self, settings: WatchSettings) -> None:
        periods, paused, self._learning_refusal = {}, [], ""
        for each in settings.machines:
            if each.learning and (rules := self._rules.get(each.machine.source)):
                if refusal := teaching_refusal(self._setup) or self._setup.record.refusal(each.machine.source):
                    self._learning_refusal = refusal
                elif rules.has(each.machine):
                    machine = StoredMachine(rules.model, rules.place, series := rules.series_of(each.machine))
                    if self._roles[each.machine.source].mutes(series):
                        paused.append(machine.name)
                    else:
                        periods[machine] = each.learning
        self._recorder.set_periods(periods, paused)
