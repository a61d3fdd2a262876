"""The daemon of a node's agent, which talks to the coordinator over MQTT and runs a worker process for each job.

The decisions are made by `AgentCore`, a state machine that returns effects. This module feeds it with events and
performs those effects.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from msgspec import UNSET
from msgspec.structs import replace

from fog_agent.daemon import effects as do
from fog_agent.daemon.certificate.renewer import CertificateRenewer, RenewalFinished
from fog_agent.daemon.core import AgentCore
from fog_agent.daemon.messaging import AgentMessaging, PublishEffect
from fog_agent.daemon.node.assignment_files import AssignmentFiles
from fog_agent.daemon.node.capture_expiry import expire_in_child
from fog_agent.daemon.node.damaged_stores import check_damaged_stores
from fog_agent.daemon.node.data_stats import StatsReader
from fog_agent.daemon.node.dataset_contents import DatasetsInspected, inspect_in_background
from fog_agent.daemon.node.gauges import NodeSampler
from fog_agent.daemon.node.log_sender import LogSender
from fog_agent.daemon.node.privacy_ledgers import PrivacyLedgerReader
from fog_agent.daemon.node.retained_cleaner import RetainedCleaner
from fog_agent.daemon.node.revocation_check import check_in_background
from fog_agent.daemon.node.state_folder import StateDir
from fog_agent.daemon.node.traffic_file import BOOT_ID_PATH, TrafficFile
from fog_agent.daemon.node.unsealing import UnsealingFinished, unseal_in_background
from fog_agent.daemon.recording.datasets import RecordedDatasets, find_recorded_datasets
from fog_agent.daemon.revoked_operators import RevocationsChecked
from fog_agent.daemon.supervisor import EXIT_CANNOT_START
from fog_agent.daemon.worker_processes import WorkerEvent, WorkerExited, WorkerProcesses, WorkerReported
from fog_agent.shared.alarm_policy import alarm_store_file
from fog_agent.shared.capture_config import stored_models
from fog_agent.shared.config import AgentConfig, datasets
from fog_agent.shared.http_config import HttpConfig
from fog_agent.shared.pipe_frames import AlarmUpdate, LinkLimits
from fog_agent.shared.traffic_budget import Date
from fog_agent.shared.training_policy import TrainingThrottler
from fog_common.bus.base import Bus, BusEvent, Connected, Disconnected, Received
from fog_common.compat.version import VERSION
from fog_common.errors import WireError
from fog_common.system.child_process import resident_bytes
from fog_common.system.inbox import Inbox, StopRequested
from fog_common.system.log_throttle import LogThrottle
from fog_common.system.sysfs import read_string
from fog_common.system.systemd_notify import WatchdogNotifier, notify
from fog_common.system.threads import start_thread
from fog_common.wire.control.logs import LogChunk
from fog_common.wire.control.messages import Heartbeat, Profile
from fog_common.wire.data.contents import DatasetContents
from fog_common.wire.data.data_stats import StatsAnswer
from fog_common.wire.data.examples import ExampleAnswer
from fog_common.wire.data.recordings import RecordingAnswer

if TYPE_CHECKING:
    from fog_agent.daemon.node.alarm_files import AlarmFiles
    from fog_agent.daemon.recording.manager import RecordingManager

log = logging.getLogger(__name__)

MAX_SLEEP_S: Final = 60.0
MEMORY_CHECK_INTERVAL_S: Final = 1.0
CAPTURE_EXPIRY_INTERVAL_S: Final = 3600.0
"""The interval at which the inference requests that the node has captured for labelling are checked for their age."""
MAX_SAMPLE_AGE_S: Final = 0.2
"""A heartbeat's measurements of the node are at most this old. Heartbeats in quick succession share them."""


DaemonEvent = (
    BusEvent
    | WorkerEvent
    | DatasetsInspected
    | RecordedDatasets
    | LogChunk
    | RecordingAnswer
    | StatsAnswer
    | UnsealingFinished
    | RevocationsChecked
    | RenewalFinished
    | StopRequested
)


class Daemon:
    """The agent's event loop.

    The bus, the workers and background threads put their events into one inbox. A single thread takes them out, passes
    them to `AgentCore`, samples the node, and performs the effects that the core returns. Only that thread changes the
    core.

    `fog_agent.app` builds the daemon. `measure_profile` returns a fresh profile (the node's hardware, software and data
    sets) whenever it is called.
    """

    def __init__(
        self,
        config: AgentConfig,
        *,
        core: AgentCore,
        messaging: AgentMessaging,
        inbox: Inbox[DaemonEvent],
        bus: Bus,
        state_dir: StateDir,
        workers: WorkerProcesses,
        sampler: NodeSampler,
        measure_profile: Callable[[], Profile],
    ) -> None:
        self._config = config
        self._core = core
        self._messaging = messaging
        self._inbox = inbox
        self._bus = bus
        self._state_dir = state_dir
        self._workers = workers
        self._sampler = sampler
        self._measure_hardware = measure_profile
        self._configured_datasets = datasets(config)
        self._recorded = RecordedDatasets()
        self._recordings: RecordingManager | None = None
        self._alarms: AlarmFiles | None = None
        self._contents: dict[str, DatasetContents] = {}
        self._generation = 0
        """It rises with each change of the recorded data sets."""
        self._changed_in: dict[str, int] = {}
        """The generation in which each recorded data set last changed."""
        self._assignment_files = AssignmentFiles(state_dir.folder, config.fleet, config.node)
        self._privacy_ledgers = PrivacyLedgerReader(config, state_dir.folder)
        """Reads how much of each data set's differential privacy budget is spent."""
        self._traffic_file = TrafficFile(state_dir.folder)
        core.link.traffic_counter.traffic = self._traffic_file.traffic
        core.enforcer.resume(time.monotonic(), time.time(), self._traffic_file.usage)
        core.link.absence_reason = self._traffic_file.absence_reason
        self._log_sender = LogSender(config, state_dir.folder, inbox.put)
        self._stats_reader = StatsReader(inbox.put)
        self._link_limits = LinkLimits()
        self._exit_requested = False
        self._next_sample_at = self._last_sample_at = self._next_expiry_at = 0.0
        self._throttler = TrainingThrottler(config.policy.training)
        """Slows training down as the node's owner has asked, for example on a hot machine or a low battery."""
        self._watchdog = WatchdogNotifier()
        self._systemd_status = ""
        self._rejection_log_throttle = LogThrottle()
        self._sample_error_log_throttle = LogThrottle()
        self._renewer = CertificateRenewer(config.identity, inbox.put)
        self._retained_cleaner = RetainedCleaner(config.node, config.brokers, state_dir.folder)

    def run(self) -> int:
        """Run until SIGTERM has arrived and the node has drained (handed over its work), and return the exit code 0."""
        config = self._config
        self._measure_link(time.monotonic())
        if self._configured_datasets:
            inspect_in_background(self._configured_datasets, self._inbox.put, config.memory_mb)
        self._on_recorded_datasets(find_recorded_datasets(config, self._state_dir.folder), time.monotonic())
        self._open_alarms()
        self._check_disk(time.monotonic())
        self._core.on_start(self._assignment_files.read(), time.monotonic())
        if self._recorded.names:
            self._recording_manager()  # goes on with those that have not ended
        self._apply_link_limits()
        self._bus.subscribe(*self._messaging.topic_filters, qos=1)
        self._bus.start()
        notify("READY=1", "STATUS=connecting")
        log.info("started node=%s tier=%s site=%s pid=%d", config.node, config.tier, config.site, os.getpid())
        log.info("version=%s restart=%r", VERSION, self._traffic_file.absence_reason)
        try:
            while not self._exit_requested:
                event = self._inbox.next(self._next_wake_at() - time.monotonic())
                now = time.monotonic()
                if event is not None:
                    self._handle_event(event, now)
                timer_at = self._core.next_timer()
                timer_due = timer_at is not None and timer_at <= now
                self._run_housekeeping(now, timer_due)
                if timer_due:
                    self._core.on_timer(now)
                if self._recordings is not None:
                    self._recordings.readers = self._core.dataset_readers
                self._perform_effects(now)
                self._report_alarms(now)
                self._retained_cleaner.follow(self._core.job_ends, self._core.jobs.values())
        finally:
            self._workers.kill_all()
            if self._alarms is not None:
                self._alarms.wait(1.0)
            if self._recordings is not None:
                self._recordings.close()
            self._bus.close(self._messaging.last_will)
            self._measure_link(time.monotonic())
            self._traffic_file.save(self._core.link.traffic_counter.traffic, clean_shutdown=self._exit_requested)
            self._state_dir.close()
        log.info("stopped node=%s", config.node)
        return 0

    # -- in ----------------------------------------------------------------------------------

    def _handle_event(self, event: DaemonEvent, now: float) -> None:
        match event:
            case Connected(_, refused_filters):
                log.info("connected broker=%s", self._config.broker.address_text)
                if refused_filters:
                    log.error(
                        "this node receives nothing from the coordinator: the broker refuses %s; "
                        "correct its access list",
                        ", ".join(refused_filters),
                    )
                self._core.on_profile(self._measure_profile())
                self._measure_link(now)
                self._messaging.on_bus_event(now, event)
                if self._alarms is not None:
                    self._alarms.sender.on_connected()
            case Disconnected():
                self._messaging.on_bus_event(now, event)
            case Received():
                self._receive(event, now)
            # An `urgent` report should reach the coordinator at once.
            case WorkerReported(job, state, urgent, link, transfers):
                if self._config.metrics and self._sampler.on_worker_state(state):
                    self._next_sample_at = now
                self._throttler.on_worker_state(now, state)
                self._core.on_worker_state(job, state, urgent, now)
                self._core.on_worker_link_stats(job, link, transfers, now)
            # `incarnation` is the number of the worker's start, and `hint` is a detail for the operator.
            case WorkerExited(job, incarnation, exit_code, hint):
                self._workers.on_exited(job)
                self._core.on_warning(f"alarms {job}", None, now)
                self._next_sample_at = now  # the next heartbeat is the last one that counts for the job
                self._core.on_worker_exited(job, incarnation, exit_code, now, hint)
            case AlarmUpdate(worker, episodes, problem) if self._alarms is not None:
                self._alarms.sender.on_update(now, worker, episodes)
                self._core.on_warning(f"alarms {worker.job}", None if problem == self._alarms.problem else problem, now)
            case DatasetsInspected(contents, generation):
                for dataset in contents:
                    if self._changed_in.get(dataset.name, 0) == generation:
                        self._contents[dataset.name] = dataset
                self._announce_contents(now)
            case RecordedDatasets():
                self._on_recorded_datasets(event, now)
            case RecordingAnswer() | ExampleAnswer() | LogChunk():
                self._publish(do.SendControl(event))
            case StatsAnswer():
                self._core.stats_queries.on_measured(event)
            case UnsealingFinished(digest, reason):  # the decryption of a downloaded file has ended
                self._core.on_unsealed(digest, reason, now)
            case RenewalFinished(None, subject):
                log.info("%s renewed", subject)
                self._core.announce_profile(self._measure_profile(), now)
            case RenewalFinished(problem, subject):
                log.warning("a renewed %s is not used: %s", subject, problem)
            case RevocationsChecked(genuine):
                self._core.revoked_operators.on_checked(genuine)
            case StopRequested():
                notify("STOPPING=1")
                self._core.on_stop(now)

    def _on_recorded_datasets(self, recorded: RecordedDatasets, now: float) -> None:
        """Offer the recorded data sets to jobs, under the privacy budgets that they inherit."""
        before, self._recorded = self._recorded, recorded
        if recorded == before:
            return
        config = recorded.added_to(self._config)
        self._core.on_policy(config.policy)
        self._workers.set_datasets(config, self._configured_datasets | recorded.paths, recorded.sources)
        self._privacy_ledgers = PrivacyLedgerReader(self._config, self._state_dir.folder)
        self._generation += 1
        for name in before.numbers | recorded.numbers:
            if before.numbers.get(name) != recorded.numbers.get(name):
                self._changed_in[name] = self._generation
                self._contents.pop(name, None)
                if name in recorded.paths and name in recorded.tables:
                    self._contents[name] = recorded.table_contents(name)
                elif name in recorded.paths:
                    paths = {name: recorded.paths[name]}
                    inspect_in_background(paths, self._inbox.put, config.memory_mb, self._generation)
        self._core.on_profile(self._measure_profile())
        self._announce_contents(now)

    def _announce_contents(self, now: float) -> None:
        self._core.on_dataset_contents(tuple(self._contents[name] for name in sorted(self._contents)), now)

    def _measure_profile(self) -> Profile:
        profile = self._measure_hardware()
        names = tuple(sorted({*profile.datasets, *self._recorded.paths}))
        return replace(
            profile,
            datasets=names,
            recordings=self._recorded.names or UNSET,
            blind_recordings=self._recorded.blind or UNSET,
        )

    def _recording_manager(self) -> RecordingManager:
        """Return the manager of recordings, which is started at its first use, because most agents never need it."""
        if self._recordings is None:
            from fog_agent.daemon.recording.manager import RecordingManager

            self._recordings = RecordingManager(self._config, self._state_dir.folder, self._inbox.put)
            self._recordings.readers = self._core.dataset_readers
            self._recordings.start()
        return self._recordings

    def _open_alarms(self) -> None:
        """SQLite is imported only by an agent that may have alarms."""
        config, folder = self._config, self._state_dir.folder
        if (config.policy.alarms is not None and config.sources) or alarm_store_file(folder).exists():
            from fog_agent.daemon.node.alarm_files import AlarmFiles

            boot_id = read_string(BOOT_ID_PATH) or ""
            self._alarms = AlarmFiles(config.node, folder, config.policy.alarms, boot_id, time.monotonic(), time.time())
            self._workers.set_alarm_clock(self._alarms.sender.clock)

    def _report_alarms(self, now: float) -> None:
        if (alarms := self._alarms) is None:
            return
        alarms.sender.is_metered = self._core.metered
        if self._core.connected and (report := alarms.sender.take_report(now)):
            self._publish(do.SendControl(report))
        alarms.save_if_due(now)
        self._core.on_warning("alarms", alarms.problem, now)

    def _receive(self, event: Received, now: float) -> None:
        self._sampler.increment("ctl_received_bytes", len(event.payload))
        try:
            self._messaging.on_bus_event(now, event)
        except WireError as error:
            self._reject(event, error.reason, error)
        except Exception as error:  # a fault in one message must not end the daemon, and its workers with it
            self._reject(event, "fault", error)

    def _reject(self, event: Received, reason: str, error: Exception) -> None:
        """Count a message that was dropped, and log it unless its sender has caused too many such lines."""
        self._sampler.increment(f"rejected_{reason}")
        sender = event.topic.split("/")[-2:-1]  # the topic's last level but one, or nothing if it has only one
        count, should_log = self._rejection_log_throttle.add(*sender, reason)
        if should_log:
            unexpected_error = None if isinstance(error, WireError) else error  # our own bug gets a traceback
            log.warning(
                "message rejected topic=%s count=%d reason=%s",
                event.topic[:120],
                count,
                error,
                exc_info=unexpected_error,
            )

    # -- time --------------------------------------------------------------------------------

    def _next_wake_at(self) -> float:
        times = (time.monotonic() + MAX_SLEEP_S, self._core.next_timer(), self._next_sample_at, self._watchdog.next_at)
        report_at = self._alarms.sender.next_timer() if self._alarms is not None and self._core.connected else None
        return min(time for time in (*times, report_at) if time is not None)

    def _run_housekeeping(self, now: float, timer_due: bool) -> None:
        """Measure (sample) the node, expire captured requests, and report to systemd.

        `timer_due` means that a heartbeat may follow, which should carry fresh samples. The watchdog is fed even while
        the node is offline, because that is no fault of the agent.
        """
        if now >= self._next_sample_at or (timer_due and now >= self._last_sample_at + MAX_SAMPLE_AGE_S):
            self._last_sample_at = now
            has_memory_limit = self._config.memory_mb > 0
            rss_by_job = self._workers.resident_bytes() if self._config.metrics or has_memory_limit else {}
            recorder_pids = () if self._recordings is None else self._recordings.pids
            if self._config.metrics:
                self._measure_node(now, rss_by_job, sum(map(resident_bytes, recorder_pids)))
            self._measure_link(now)
            self._core.on_memory(rss_by_job, now)
            if has_memory_limit:
                self._workers.share_memory_limit(recorder_pids)
            self._core.privacy_ledgers = self._privacy_ledgers.states()
            self._check_disk(now)
            local_time = time.localtime()
            minute_of_day = 60 * local_time.tm_hour + local_time.tm_min
            gauges = self._core.sample.gauges  # the node's latest measurements, by name
            self._workers.throttle(self._throttler.decide_throttle(now, minute_of_day, gauges))
            self._core.on_warning("training", self._throttler.missing_sensor_warning(gauges), now)
            interval_s = MEMORY_CHECK_INTERVAL_S if rss_by_job and has_memory_limit else self._config.heartbeat_s
            if self._config.metrics:
                # The energy meter must be read at least once in its period.
                interval_s = min(interval_s, self._sampler.meter.period_s)
            self._next_sample_at = now + interval_s
        if now >= self._next_expiry_at:
            self._next_expiry_at = now + CAPTURE_EXPIRY_INTERVAL_S
            if stored_models(self._state_dir.folder):
                start_thread("expire", expire_in_child, self._state_dir.folder)
        self._watchdog.notify_if_due(now)
        running_workers = sum(supervised.running for supervised in self._core.jobs.values())
        connection_status = "connected" if self._core.connected else "offline"
        phase = "draining" if self._core.draining else connection_status
        status = f"STATUS={phase}, {running_workers} worker(s), {len(self._core.jobs)} job(s)"
        if status != self._systemd_status:
            self._systemd_status = status
            notify(status)

    def _check_disk(self, now: float) -> None:
        core, state_dir = self._core, self._state_dir
        core.on_warning("disk", state_dir.disk_full_warning(), now)
        core.on_read_only_disk(state_dir.read_only_warning(core.has_write_failed), now)
        core.on_warning("damage", check_damaged_stores(state_dir.folder, self._config.policy, time.time()), now)

    def _measure_link(self, now: float) -> None:
        stats = self._bus.stats
        today = time.localtime()
        self._core.on_link_stats(stats, Date(today.tm_year, today.tm_mon, today.tm_mday), now)
        self._traffic_file.usage = self._core.enforcer.usage(now, time.time())
        self._traffic_file.save_if_due(now, self._core.link.traffic_counter.traffic)

    def _measure_node(self, now: float, rss_by_job: dict[str, int], recorders_rss_bytes: int) -> None:
        core = self._core
        sampler = self._sampler
        try:
            core.on_sample(sampler.sample(now, rss_by_job, recorders_rss_bytes))
        except Exception:  # a fault in measuring must not end the daemon, and its workers with it
            _, should_log = self._sample_error_log_throttle.add()
            if should_log:
                log.exception("the node cannot be measured; heartbeats repeat the last measurements")
        for subject, text in sampler.warnings.items():
            core.on_warning(subject, text, now)
        if (source := sampler.meter.source) != core.profile.energy_source:
            log.info("energy source is %s, was %s", source or "unknown", core.profile.energy_source or "unknown")
            core.announce_profile(replace(core.profile, energy_source=source), now)

    # -- out ---------------------------------------------------------------------------------

    def _apply_link_limits(self) -> None:
        """Pass on a change in how the network link may be used: its rate limit, and whether it is paid by the byte."""
        if (limits := self._core.link_limits) != self._link_limits:
            self._link_limits = limits
            self._bus.set_keepalive(limits.keepalive_s(self._config.broker))
            self._workers.set_link_limits(limits)

    def _perform_effects(self, now: float) -> None:
        """Perform the core's effects in order, including those that their outcomes cause."""
        self._apply_link_limits()
        unsaved_jobs: set[str] = set()
        while effects := self._core.take_effects():
            for effect in effects:
                match effect:
                    case do.SaveIncarnation(job, incarnation):
                        reason = self._save_incarnations(effect)
                        if reason and effect.required:
                            unsaved_jobs.add(job)
                            self._core.on_worker_exited(job, incarnation, EXIT_CANNOT_START, now, reason)
                    case do.StoreTable(job, table):  # the job's spec and the placement of its tasks
                        self._core.on_stored(job, self._assignment_files.write_table(job, table), now)
                    case do.StoreTerm(term):  # the coordinator's term, as in a leader election
                        self._assignment_files.write_term(term)
                    case do.CheckRevocations(revoked) if self._config.identity is not None:
                        check_in_background(self._config.identity, revoked, self._inbox.put)
                    case do.StoreRevocations(revoked):
                        self._assignment_files.write_revoked_operators(revoked)
                    case do.StoreJobEnds(ends):
                        # An empty job name stands for the list of ended jobs.
                        self._core.on_stored("", self._assignment_files.write_job_ends(ends), now)
                    case do.StartWorker(job, incarnation, torch_free, may_share):
                        if job not in unsaved_jobs:
                            self._workers.start(job, incarnation, torch_free, self._http_config_for(job), may_share)
                    case do.AssignWorker(job, desired):
                        self._workers.assign(job, desired)
                    case do.StopWorker(job):
                        self._workers.stop(job)
                    case do.KillWorker(job):
                        self._workers.kill(job)
                    case do.DeleteJobFiles(job):
                        self._state_dir.delete_job_files(job)
                        self._save_incarnations()
                    case do.SendControl() | do.PublishPresence() | do.ProbeLink() | do.SendFileFrame():
                        self._publish(effect)
                    case do.UnsealChunks(digest) if self._config.identity is not None:
                        unseal_in_background(self._config.identity, self._state_dir.folder, digest, self._inbox.put)
                    case do.SendLog(query, running):
                        self._log_sender.answer(query, running)
                    case do.MeasureDataset(stats_query):
                        self._stats_reader.measure(self._recorded.added_to(self._config), stats_query)
                    case do.AnswerRecordingQuery(recording_query):
                        self._recording_manager().submit(recording_query)
                    case do.ForwardExampleQuery(example_query):
                        self._workers.forward(example_query)
                    case do.HandleAlarmReceipt(receipt) if self._alarms is not None:
                        self._alarms.sender.on_receipt(time.monotonic(), time.time(), receipt)
                        self._workers.set_alarm_clock(self._alarms.sender.clock)
                        for settings in receipt.settings:
                            self._workers.forward(replace(settings, revoked=self._core.revoked_operators.names))
                    case do.RenewCertificate(certificate):
                        self._renewer.start_renewal(certificate)
                    case do.TrustCas(trust_list, table_signers):
                        self._renewer.start_trusting(trust_list, table_signers)
                    case do.Log(text, warning):
                        log.log(logging.WARNING if warning else logging.INFO, "%s", text)
                    case do.Exit():
                        self._exit_requested = True

    def _http_config_for(self, job: str) -> HttpConfig | None:
        """Return the `http` settings with the job's own port, or None if the job takes no requests on this node."""
        serving_jobs = [
            name for name, each in self._core.jobs.items() if each.desired is not None and each.desired.entry_deployment
        ]
        if job not in serving_jobs:
            return None
        http = self._config.http
        return replace(http, port=self._state_dir.port_for(job, http.port, serving_jobs))

    def _save_incarnations(self, effect: do.SaveIncarnation | None = None) -> str | None:
        """Store the incarnations, and return the reason if that fails."""
        try:
            if effect is not None:
                self._state_dir.claim_job_folder(effect.job, effect.submitted_at)
            self._state_dir.save_incarnations(self._core.incarnations)
        except OSError as error:
            return f"cannot write to the agent's state folder: {error.strerror or error}"
        return None

    def _publish(self, effect: PublishEffect) -> None:
        if isinstance(effect, do.SendControl) and isinstance(effect.message, Heartbeat):
            # A negative `clock` would make the message invalid.
            effect = do.SendControl(replace(effect.message, clock=max(0.0, time.time())))
        try:
            for message in self._messaging.messages_for(effect):
                self._bus.publish(*message)
                self._sampler.increment("ctl_sent_bytes", len(message.payload))
        except WireError as error:
            kind = type(effect.message if isinstance(effect, do.SendControl) else effect).__name__
            log.error("message not sent kind=%s error=%s", kind, error)
