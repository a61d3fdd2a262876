"""The agent's live shell: one inbox, one thread that owns the core and performs what it wants. Imports neither numpy nor torch."""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from fog_agent.daemon import effects as do
from fog_agent.daemon.certificate.renewer import Renewed, Renewer
from fog_agent.daemon.core import AgentCore
from fog_agent.daemon.messaging import AgentExchange, Spoken
from fog_agent.daemon.node.assignment_files import AssignmentFiles
from fog_agent.daemon.node.data_stats import measure_later
from fog_agent.daemon.node.dataset_contents import Opened
from fog_agent.daemon.node.gauges import Gauges
from fog_agent.daemon.node.privacy_ledgers import LedgerWatch
from fog_agent.daemon.node.state_folder import StateDir
from fog_agent.daemon.node.traffic_file import TrafficFile
from fog_agent.daemon.node.unsealing import Unsealed, unseal_later
from fog_agent.daemon.node.worker_logs import LogFile
from fog_agent.daemon.supervisor import CANNOT_START
from fog_agent.daemon.worker_processes import Ended, Reported, WorkerEvent, Workers
from fog_agent.shared.capture_config import stored_models
from fog_agent.shared.config import AgentConfig
from fog_agent.shared.http_config import HttpConfig
from fog_agent.shared.pipe_frames import LinkTerms
from fog_agent.shared.traffic_budget import Date
from fog_agent.shared.training_policy import Governor
from fog_common.bus.base import Bus, BusEvent, Connected, Disconnected, Received
from fog_common.errors import WireError
from fog_common.system.inbox import Inbox, StopAsked
from fog_common.system.log_throttle import Repeats
from fog_common.system.systemd_notify import Pulse, notify
from fog_common.wire.control.messages import Heartbeat, Profile
from fog_common.wire.data.data_stats import StatsAnswer

log = logging.getLogger(__name__)

LONGEST_SLEEP_S: Final = 60.0
EXPIRE_S: Final = 3600.0
"""Between two looks for captured rows that are too old."""
FRESH_S: Final = 0.2
"""A heartbeat carries samples that are at most this old, even if many urgent ones follow each other."""


Item = BusEvent | WorkerEvent | Opened | StatsAnswer | Unsealed | Renewed | StopAsked


class Daemon:
    """Built by fog_agent.app; run() is the whole life. profile: measures the node anew."""

    def __init__(
        self,
        config: AgentConfig,
        *,
        core: AgentCore,
        exchange: AgentExchange,
        inbox: Inbox[Item],
        bus: Bus,
        state: StateDir,
        workers: Workers,
        gauges: Gauges,
        profile: Callable[[], Profile],
    ) -> None:
        self._config, self._core, self._exchange, self._inbox, self._bus = config, core, exchange, inbox, bus
        self._state, self._workers, self._gauges, self._profile = state, workers, gauges, profile
        self._assignments = AssignmentFiles(state.folder, config.fleet, config.node)
        self._ledgers = LedgerWatch(config, state.folder)
        self._traffic_file = TrafficFile(state.folder)
        core.link.count.traffic, core.link.absence = self._traffic_file.traffic, self._traffic_file.absence
        self._link_terms = LinkTerms()
        self._left = False
        self._sample_at = self._sampled_at = self._expire_at = 0.0
        self._governor = Governor(config.policy.training)
        self._pulse = Pulse()
        self._status = ""
        self._rejected, self._unmeasured = Repeats(), Repeats()
        self._renewer = Renewer(config.identity, inbox.put)

    def run(self) -> int:
        """Until SIGTERM and the end of the drain. 0."""
        config = self._config
        self._measure_link(time.monotonic())
        self._core.on_start(self._assignments.read(), time.monotonic())
        self._keep_link_terms()
        self._bus.subscribe(*self._exchange.filters, qos=1)
        self._bus.start()
        notify("READY=1", "STATUS=connecting")
        log.info("started node=%s tier=%s site=%s pid=%d", config.node, config.tier, config.site, os.getpid())
        try:
            while not self._left:
                item = self._inbox.next(self._wake_at() - time.monotonic())
                now = time.monotonic()
                if item is not None:
                    self._handle(item, now)
                at = self._core.next_timer()
                due = at is not None and at <= now
                self._keep_house(now, due)
                if due:
                    self._core.on_timer(now)
                self._perform(now)
        finally:
            self._workers.kill_all()
            self._bus.close(self._exchange.farewell)
            self._measure_link(time.monotonic())
            self._traffic_file.save(self._core.link.count.traffic, stopped=self._left)
            self._state.close()
        log.info("stopped node=%s", config.node)
        return 0

    # -- in ----------------------------------------------------------------------------------

    def _handle(self, item: Item, now: float) -> None:
        match item:
            case Connected(_, refused):
                log.info("connected broker=%s", self._config.broker.where)
                if refused:
                    log.error("this node receives nothing from the coordinator: the broker refuses %s; correct its access list", ", ".join(refused))
                self._core.on_profile(self._profile())
                self._measure_link(now)
                self._exchange.on_bus(now, item)
            case Disconnected():
                self._exchange.on_bus(now, item)
            case Received():
                self._receive(item, now)
            case Reported(job, state, urgent, link, transfers):
                if self._config.metrics and self._gauges.on_worker(state):
                    self._sample_at = now
                self._governor.on_worker(now, state)
                self._core.on_worker_state(job, state, urgent, now)
                self._core.on_worker_link(job, link, transfers, now)
            case Ended(job, incarnation, code, hint):
                self._workers.ended(job)
                self._sample_at = now  # the next heartbeat is the last one that counts for the job
                self._core.on_worker_exited(job, incarnation, code, now, hint)
            case Opened(contents):
                self._core.on_contents(contents, now)
            case StatsAnswer():
                self._core.stats.on_measured(item)
            case Unsealed(digest, why):
                self._core.on_unsealed(digest, why, now)
            case Renewed(None):
                log.info("certificate renewed")
                self._core.on_renewed(self._profile(), now)
            case Renewed(problem):
                log.warning("a renewed certificate is not used: %s", problem)
            case StopAsked():
                notify("STOPPING=1")
                self._core.on_stop(now)

    def _receive(self, event: Received, now: float) -> None:
        self._gauges.count("ctl_received_bytes", len(event.payload))
        try:
            self._exchange.on_bus(now, event)
        except WireError as error:
            self._reject(event, error.reason, error)
        except Exception as error:  # a fault in one message must not end the daemon, and its workers with it
            self._reject(event, "fault", error)

    def _reject(self, event: Received, reason: str, error: Exception) -> None:
        self._gauges.count(f"rejected_{reason}")
        sender = event.topic.split("/")[-2:-1]
        count, told = self._rejected.add(*sender, reason)
        if told:
            fault = None if isinstance(error, WireError) else error  # ours, with the way to it
            log.warning("message rejected topic=%s count=%d reason=%s", event.topic[:120], count, error, exc_info=fault)

    # -- time --------------------------------------------------------------------------------

    def _wake_at(self) -> float:
        times = (time.monotonic() + LONGEST_SLEEP_S, self._core.next_timer(), self._sample_at, self._pulse.next_at)
        return min(time for time in times if time is not None)

    def _keep_house(self, now: float, due: bool) -> None:
        """Measure, feed systemd's watchdog, say how we are. Being offline is healthy. due: a heartbeat may be next, it shall be fresh."""
        if now >= self._sample_at or (due and now >= self._sampled_at + FRESH_S):
            self._sampled_at = now
            measures, limited = self._config.metrics, self._config.memory_mb > 0
            resident = self._workers.resident_bytes() if measures or limited else {}
            if measures:
                self._measure(now, resident)
            self._measure_link(now)
            self._core.on_memory(resident, now)
            self._core.ledgers = self._ledgers.states()
            self._core.on_warning("disk", self._state.trouble(), now)
            local, gauges = time.localtime(), self._core.sample.gauges
            self._workers.throttle(self._governor.throttle(now, 60 * local.tm_hour + local.tm_min, gauges))
            self._core.on_warning("training", self._governor.warning(gauges), now)
            often = 1.0 if resident and limited else self._config.heartbeat_s
            self._sample_at = now + (min(often, self._gauges.meter.period_s) if measures else often)
        if now >= self._expire_at:
            self._expire_at = now + EXPIRE_S
            if stored_models(self._state.folder):
                from fog_agent.shared.capture_store import expire_stores

                threading.Thread(target=expire_stores, args=(self._state.folder,), name="expire", daemon=True).start()
        self._pulse.beat(now)
        running = sum(slot.running for slot in self._core.slots.values())
        where = "connected" if self._core.connected else "offline"
        status = f"STATUS={'draining' if self._core.draining else where}, {running} worker(s), {len(self._core.slots)} job(s)"
        if status != self._status:
            self._status = status
            notify(status)

    def _measure_link(self, now: float) -> None:
        self._core.on_link(self._bus.stats, Date(*time.localtime()[:3]), now)
        self._traffic_file.save_if_due(now, self._core.link.count.traffic)

    def _measure(self, now: float, resident: dict[str, int]) -> None:
        core, gauges = self._core, self._gauges
        try:
            core.on_measured(gauges.sample(now, resident))
        except Exception:  # a fault in measuring must not end the daemon, and its workers with it
            if self._unmeasured.add()[1]:
                log.exception("the node cannot be measured; heartbeats repeat the last figures")
        for subject, text in gauges.warnings.items():
            core.on_warning(subject, text, now)
        if (source := gauges.meter.source) != core.profile.energy_source:
            log.info("energy source is %s, was %s", source or "unknown", core.profile.energy_source or "unknown")
            core.on_renewed(replace(core.profile, energy_source=source), now)

    # -- out ---------------------------------------------------------------------------------

    def _keep_link_terms(self) -> None:
        if (terms := self._core.link_terms) != self._link_terms:
            self._link_terms = terms
            self._bus.set_keepalive(terms.keepalive_s(self._config.broker))
            self._workers.set_link(terms)

    def _perform(self, now: float) -> None:
        self._keep_link_terms()
        unsaved: set[str] = set()
        while effects := self._core.take():
            for effect in effects:
                match effect:
                    case do.SaveIncarnation(job, incarnation):
                        if (why := self._save_incarnations(effect)) and effect.needed:
                            unsaved.add(job)
                            self._core.on_worker_exited(job, incarnation, CANNOT_START, now, why)
                    case do.StoreTable(job, table):
                        self._core.on_stored(job, self._assignments.write_table(job, table), now)
                    case do.StoreTerm(term):
                        self._assignments.write_term(term)
                    case do.StoreEnds(ends):
                        self._core.on_stored("", self._assignments.write_ends(ends), now)
                    case do.StartWorker(job, incarnation, light):
                        if job not in unsaved:
                            self._workers.start(job, incarnation, light, self._http(job))
                    case do.AssignWorker(job, desired):
                        self._workers.assign(job, desired)
                    case do.StopWorker(job):
                        self._workers.stop(job)
                    case do.KillWorker(job):
                        self._workers.kill(job)
                    case do.Forget(job):
                        self._state.forget(job)
                        self._save_incarnations()
                    case do.Speak() | do.ShowPresence() | do.ProbeLink() | do.SendFileFrame():
                        self._publish(effect)
                    case do.UnsealPieces(digest) if self._config.identity is not None:
                        unseal_later(self._config.identity, self._state.folder, digest, self._inbox.put)
                    case do.SendLog(query, running):
                        file, allowed = LogFile(self._state.folder, query.job), bool(self._config.policy.logs)
                        self._publish(do.Speak(file.piece(self._config.node, query, running, even_private=allowed)))
                    case do.MeasureData(asked):
                        measure_later(self._config, asked, self._inbox.put)
                    case do.Renew(certificate):
                        self._renewer.offer(certificate)
                    case do.Say(text, warning):
                        log.log(logging.WARNING if warning else logging.INFO, "%s", text)
                    case do.Exit():
                        self._left = True

    def _http(self, job: str) -> HttpConfig | None:
        """The `http:` section with the job's own port; None for a job that takes no requests here."""
        told = {slot.job: slot.desired.deployment for slot in self._core.slots.values() if slot.desired is not None}
        wanted = [name for name, deployment in told.items() if deployment is not None and not deployment.segment]
        http = self._config.http
        return replace(http, port=self._state.port(job, http.port, wanted)) if job in wanted else None

    def _save_incarnations(self, start: do.SaveIncarnation | None = None) -> str | None:
        try:
            if start is not None:
                self._state.claim(start.job, start.submitted_at)
            self._state.save_incarnations(self._core.incarnations)
        except OSError as error:
            return f"cannot write to the agent's state folder: {error.strerror or error}"
        return None

    def _publish(self, effect: Spoken) -> None:
        if isinstance(effect, do.Speak) and isinstance(effect.message, Heartbeat):
            effect = do.Speak(replace(effect.message, clock=max(0.0, time.time())))
        try:
            for message in self._exchange.messages(effect):
                self._bus.publish(*message)
                self._gauges.count("ctl_sent_bytes", len(message.payload))
        except WireError as error:
            kind = type(effect.message if isinstance(effect, do.Speak) else effect).__name__
            log.error("message not sent kind=%s error=%s", kind, error)
