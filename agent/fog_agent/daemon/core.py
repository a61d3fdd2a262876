"""The agent as a pure state machine: events in, effects out. The daemon and the simulator run it.

Level-triggered: the coordinator's `Desired` names the jobs of this node, the `Supervisor` converges; the `HeartbeatScheduler` times the messages.
Only messages that the user `coordinator` published are obeyed. Workers go on while the broker is away, and after a restart
the node serves by its stored `AssignmentTracker` until the coordinator speaks.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from random import Random
from typing import TYPE_CHECKING, Final

from msgspec import UNSET, Struct, UnsetType
from msgspec.structs import replace

from fog_agent.daemon.assignments import AssignmentTracker, StoredAssignments, is_serving_entry
from fog_agent.daemon.effects import Effect, Log, MeasureDataset, RenewCertificate, SendControl, SendLog, StoreTerm
from fog_agent.daemon.heartbeat_timing import COALESCE_S, HeartbeatScheduler, earliest
from fog_agent.daemon.link_monitor import AGENT_CONNECTION, LinkMonitor
from fog_agent.daemon.link_probes import LinkProber
from fog_agent.daemon.supervised_job import SupervisedJob, is_answering_requests, is_serving_steadily
from fog_agent.daemon.supervisor import AgentLimits, Supervisor
from fog_agent.shared.pipe_frames import LinkLimits
from fog_agent.shared.traffic_budget import Date
from fog_common.bus.base import LinkStats
from fog_common.errors import WireError
from fog_common.ids import COORDINATOR, is_id
from fog_common.telemetry.node_speed import SPEED_GAUGES, speed_facts
from fog_common.wire.control.fragments import min_known_limit, payload_limit_warning
from fog_common.wire.control.link_report import LinkKind, TransferState
from fog_common.wire.control.logs import PRIVATE_LOG_REFUSAL, LogChunk, LogQuery
from fog_common.wire.control.messages import (
    MAX_WARNING_LENGTH,
    MAX_WARNINGS,
    Announce,
    ControlMessage,
    Desired,
    DesiredJob,
    Goodbye,
    Heartbeat,
    HeartbeatDelta,
    Identify,
    Presence,
    Probe,
    Profile,
    WorkerState,
)
from fog_common.wire.control.table_delta import expand_table
from fog_common.wire.data.contents import DatasetContents
from fog_common.wire.data.data_stats import StatsAnswer, StatsQuery
from fog_common.wire.security.enrolment import Renewal
from fog_common.wire.security.privacy import PrivacyLedgerState
from fog_common.wire.serving.deployment import Release
from fog_common.wire.serving.devices import DeviceTable
from fog_common.wire.text import printable
from fog_common.wire.types import MAX_SAFE_INTEGER

if TYPE_CHECKING:
    from fog_agent.daemon.file_cache import FileCache
    from fog_common.files.fetch import FileFetch
    from fog_common.files.store import FileStore

MAX_CACHED_ANSWERS: Final = 4
"""Answers that are kept in case they are lost on their way."""


class StatsQueryHandler:
    """Queries for statistics of the node's data sets: one is measured at a time, and the others wait by being repeated."""

    def __init__(self, node: str, effects: list[Effect]) -> None:
        self._node, self._effects = node, effects
        self._measuring = False
        self._cached_answers: dict[str, StatsAnswer] = {}

    def on_query(self, query: StatsQuery, refusal: str | None) -> None:
        """refusal: why the node does not answer it; None if it does."""
        request_id = query.request.ticket
        if not (refusal or self._measuring or request_id in self._cached_answers):
            self._measuring = True
            self._effects.append(
                Log(
                    f"measuring a data set data={printable(query.request.data, 64)!r} user={printable(query.user, 64)!r}"
                )
            )
            self._effects.append(MeasureDataset(query))
        empty_answer = StatsAnswer(self._node, request_id, refusal=printable(refusal or "", 500))
        self._effects.append(
            SendControl(empty_answer if refusal else self._cached_answers.get(request_id, empty_answer))
        )

    def on_measured(self, answer: StatsAnswer) -> None:
        self._measuring = False
        self._cached_answers = dict([*self._cached_answers.items(), (answer.ticket, answer)][-MAX_CACHED_ANSWERS:])
        self._effects.append(SendControl(answer))


MAX_INCARNATION_FLOOR: Final = MAX_SAFE_INTEGER // 2
"""Incarnation from which a job may be told to go on: there must be room for those that follow."""
IDLE_HEARTBEATS_PER_REPORT: Final = 4
SERVING_HEARTBEATS_PER_REPORT: Final = 2
"""While nothing changes but measurements and counts, only one heartbeat in so many carries them."""
TRANSFER_STALL_S: Final = 30.0
"""Time without progress, on one connection, after which a transfer makes the agent probe its broker."""
MIN_RATE_ANNOUNCE_INTERVAL_S: Final = 600.0
"""Shortest time between two announcements of a rate that transfers have measured."""


class NodeSample(Struct, frozen=True):
    """The shell's last measurements, sent with every heartbeat. An unknown figure is absent."""

    gauges: dict[str, float] = {}
    counters: dict[str, float] = {}
    energy_j: dict[str, float] = {}


class AgentCore:
    """See the module text. All times are `now` as given, in seconds of one monotonic clock."""

    def __init__(
        self,
        node: str,
        nonce: str,
        profile: Profile,
        limits: AgentLimits = AgentLimits(),
        incarnations: dict[str, int] | None = None,
        seed: int = 0,
        now: float = 0.0,
        submitted: dict[str, float] | None = None,
        files: Callable[[], FileStore] | None = None,
    ) -> None:
        """files: opens the node's store when a job first names a file; None: a store in memory."""
        self.node, self.nonce, self.profile = node, nonce, profile
        self.rejected_messages = 0
        """Number of messages whose sender was not the coordinator."""
        self.sample = NodeSample()
        self._effects: list[Effect] = []
        rng = Random(seed)
        self._heartbeats = HeartbeatScheduler(node, nonce, profile.site, limits.heartbeat_s, rng, self._effects)
        self.privacy_ledgers: tuple[PrivacyLedgerState, ...] = ()
        """As the shell has last read them."""
        self._withheld_statistics = limits.policy.withhold
        self._link_prober = LinkProber(limits.probe_bytes, limits.chunk_bytes, self._effects)
        self._supervisor = Supervisor(
            limits,
            dict(incarnations or {}),
            rng,
            self._effects,
            self._heartbeats.on_state_changed,
            node,
            submitted or {},
        )
        self._assignments = AssignmentTracker(self._effects, self._has_release_files)
        self.stats_queries = StatsQueryHandler(node, self._effects)
        self._open_store = files
        self._started_at = now
        self._desired_number = self._max_payload_bytes = self._term = 0
        self._devices = DeviceTable()
        self._coordinator_nonce = ""
        self._superseded_nonces: tuple[str, ...] = ()
        self._requested_tables: set[str] = set()
        """Jobs whose tables the next announcement carries."""
        self._warnings: dict[str, str] = {}
        self.link = LinkMonitor(limits.policy)
        self._coordinator_link_kind: LinkKind | UnsetType | None = None
        """Of the last Desired; None before the first."""
        self._connected_at = self._rate_announced_at = now

    # -- out ---------------------------------------------------------------------------------

    def take_effects(self) -> list[Effect]:
        """Effects to perform now, in order; each is returned once."""
        effects = list(self._effects)
        self._effects.clear()
        return effects

    def next_timer(self) -> float | None:
        """Time at which on_timer() is due; None without a timer."""
        if self.exited:
            return None
        file_cache = self._active_file_cache
        times = (
            self._supervisor.next_timer(self.connected),
            self._heartbeats.next_timer(),
            file_cache.next_timer() if file_cache is not None else None,
        )
        return earliest((*times, self._assignments.retry_at))

    @property
    def jobs(self) -> dict[str, SupervisedJob]:
        """job -> its slot, in the order in which the jobs came."""
        return self._supervisor.jobs

    @property
    def incarnations(self) -> dict[str, int]:
        """job -> highest incarnation ever started here."""
        return self._supervisor.incarnations

    @property
    def connected(self) -> bool:
        return self._heartbeats.connected

    @property
    def draining(self) -> bool:
        return self._supervisor.draining

    @property
    def exited(self) -> bool:
        return self._supervisor.exited

    @property
    def rtt_s(self) -> float | None:
        """Seconds of the last measured round trip to the broker; None before the first."""
        return self._link_prober.rtt_s

    @property
    def metered(self) -> bool:
        """By the node's own configuration, or by an operator's word."""
        return self._supervisor.limits.metered or self._coordinator_link_kind == "metered"

    @property
    def slow_heartbeats(self) -> bool:
        """Whether the last heartbeat has announced a long pause."""
        return self._heartbeats.slow_heartbeats

    @property
    def sends_deltas(self) -> bool:
        """Whether the coordinator is known to understand a HeartbeatDelta."""
        return isinstance(self._coordinator_link_kind, str)

    @property
    def link_limits(self) -> LinkLimits:
        """What the connections have to keep to. Training workers and the download share the cap equally."""
        max_bytes_per_s = self._supervisor.limits.policy.max_bytes_per_s
        return LinkLimits(
            self.metered,
            max_bytes_per_s
            and max_bytes_per_s / max(1, self._supervisor.training_worker_count + (self._download is not None)),
        )

    # -- in ----------------------------------------------------------------------------------

    def on_start(self, stored: StoredAssignments, now: float) -> None:
        """Take what the last process has stored, before any message. Jobs that need other nodes wait for the coordinator."""
        self._assignments.restore(stored)
        self._term = stored.term
        serving_tables = {
            name: table
            for name, table in self._assignments.tables.items()
            if is_serving_entry(table) and self._validate_job(table)
        }
        for name, table in serving_tables.items():
            self._devices = table.devices or self._devices
            self._effects.append(Log(f"resuming the stored deployment job={name}"))
        self._ensure_file_cache(serving_tables, now)
        self._supervisor.set_desired_jobs(serving_tables, now)

    def on_stored(self, job: str, reason: str | None, now: float) -> None:
        """The outcome of a StoreTable, or with the job '' of a StoreJobEnds. why: the reason of a failure, or None."""
        self._assignments.on_written(job, not reason, now)
        if reason:
            text = f"its assignments cannot be stored ({reason}), so a restart without the coordinator finds older ones or none; check its disk"
            self.on_warning("assignments", text, now)
        elif self._assignments.retry_at is None:
            self.on_warning("assignments", None, now)

    def on_revoked(self, reason: str, now: float) -> None:
        """The fleet refuses this node, so nobody could tell it to stop. It serves nothing, also after a restart, until a coordinator says so."""
        serving_jobs = [name for name, table in self._assignments.tables.items() if table.deployment is not None]
        if serving_jobs:
            self._effects.append(Log(f"this node stops serving {', '.join(serving_jobs)}: {reason}", warning=True))
            self._assignments.drop(serving_jobs)
            self._override_desired(
                {name: table for name, table in self._desired_jobs.items() if table.deployment is None}, now
            )

    def on_connected(self, now: float, max_payload: int = 0) -> None:
        """max_payload: largest payload that the broker announces, in bytes; 0 = unknown."""
        self._heartbeats.on_connected(now, urgent=self._has_bulk_traffic)
        self._link_prober.on_connected(max_payload)
        self._max_payload_bytes, self._connected_at = max_payload, now

    def on_disconnected(self) -> None:
        """The connection is lost: workers go on, and a drain waits for the broker, up to its limit."""
        self._heartbeats.on_disconnected()
        self._link_prober.on_disconnected()
        self._supervisor.on_disconnected()
        if (file_cache := self._supervisor.file_cache) is not None:
            file_cache.on_disconnected()

    def on_link_stats(self, stats: LinkStats, today: Date, now: float) -> None:
        """The agent's own connection has measured this."""
        downloads = []
        if (download := self._download) is not None and (
            supervised := self._supervisor.first_job_needing(download.file)
        ) is not None:
            downloads.append(
                TransferState(supervised.job, COORDINATOR, False, download.stored_bytes, download.file.size_bytes)
            )
        self.link.traffic_counter.on_date(today)
        self.link.on_stats(now, AGENT_CONNECTION, stats, downloads)
        self._on_link_changed(now)

    def on_worker_link_stats(self, job: str, stats: LinkStats, transfers: Iterable[TransferState], now: float) -> None:
        self.link.on_stats(now, job, stats, transfers)
        self._on_link_changed(now)

    def on_message(self, message: ControlMessage, sender: str, now: float) -> None:
        """sender: user in the topic, which the broker's access list guarantees."""
        if isinstance(message, Presence):
            if sender == self.node and message.node == self.node:
                self._on_own_presence(message, now)
        elif isinstance(message, Probe) and sender == self.node:
            if (rate := self._link_prober.on_probe(message, now)) is not None:
                self._update_profile(now, bandwidth_bytes_s=self._cap_rate(rate))
            self._update_payload_limit(now)
        elif sender != COORDINATOR:
            self.rejected_messages += 1
        elif isinstance(message, Desired):
            self._apply_desired(message, now)
        elif isinstance(message, Identify):
            self._requested_tables |= set(message.jobs)
            self._heartbeats.on_announce_requested(now)
        elif isinstance(message, LogQuery):
            self._effects.append(self._answer_log_query(message))
        elif isinstance(message, StatsQuery):
            self.stats_queries.on_query(message, self._stats_refusal(message))
        elif isinstance(message, Renewal):
            self._effects.append(RenewCertificate(message.certificate))

    def on_file_frame(self, payload: bytes, now: float) -> None:
        """A payload of the coordinator about a stored file. WireError for a malformed one."""
        if (file_cache := self._active_file_cache) is not None:
            self._supervisor.enforcer.on_fetched(now, len(payload))
            if (
                file_cache.download is not None
                and (supervised := self._supervisor.first_job_needing(file_cache.download.file)) is not None
            ):
                supervised.downloaded_bytes += len(payload)
            self._set_download_limits(file_cache)
            if file_cache.on_frame(now, payload):
                self._on_files_changed(now)

    def on_unsealed(self, digest: str, reason: str | None, now: float) -> None:
        """why: as in FileFetch.on_unsealed."""
        if (file_cache := self._supervisor.file_cache) is not None and file_cache.on_unsealed(now, digest, reason):
            self._on_files_changed(now)

    def on_worker_state(self, job: str, state: WorkerState, urgent: bool, now: float) -> None:
        if self._supervisor.on_worker_state(job, state, urgent, now, self.connected):
            self._update_profile(now, **speed_facts(state.gauges))

    def on_worker_exited(self, job: str, incarnation: int, exit_code: int, now: float, hint: str = "") -> None:
        """code: exit status, or minus the signal. hint: more, for a person (last line of the log, out of memory)."""
        was_serving = (
            job in self._desired_jobs
            and self.jobs[job].stop_deadline is None
            and is_answering_requests(self.jobs[job].state)
        )
        self._supervisor.on_exited(job, incarnation, exit_code, now, hint)
        self.link.on_worker_ended(job)
        if (
            was_serving and (fallback_table := self._assignments.fallback_table(job)) is not None
        ):  # the next worker would wait for a download
            self._override_desired(self._desired_jobs | {job: fallback_table}, now)

    def on_memory(self, used_bytes: dict[str, int], now: float) -> None:
        """Resident memory of the workers by job."""
        self._supervisor.on_memory(used_bytes, now)

    def on_sample(self, sample: NodeSample) -> None:
        self.sample = sample
        self._supervisor.enforcer.on_energy(sum(sample.energy_j.values()))

    def on_profile(self, profile: Profile) -> None:
        """Take a new profile, which goes out with the next announcement; figures that it lacks stay."""
        old_profile = self.profile
        self.profile = replace(
            profile,
            **{name: getattr(profile, name) or getattr(old_profile, name) for name in SPEED_GAUGES},
            bandwidth_bytes_s=profile.bandwidth_bytes_s or old_profile.bandwidth_bytes_s,
            contents=profile.contents or old_profile.contents,
            payload_bytes=old_profile.payload_bytes,
            warnings=old_profile.warnings,
        )

    def on_warning(self, subject: str, text: str | None, now: float) -> None:
        """Say what is wrong with this node in the log, in `fogctl node show` and in `fogctl doctor`.

        The text replaces the last one on this subject, and None withdraws it. Each change costs an announcement, so leave out figures that drift.
        """
        text = printable(text, MAX_WARNING_LENGTH) if text else None
        if text == self._warnings.get(subject):
            return
        if text:
            self._warnings[subject] = text
            self._effects.append(Log(text, warning=True))
        else:
            self._effects.append(Log(f"this warning has ended: {self._warnings.pop(subject)}"))
        self.profile = replace(self.profile, warnings=tuple(self._warnings.values())[:MAX_WARNINGS])
        self._heartbeats.on_profile_changed(now)

    def announce_profile(self, profile: Profile, now: float) -> None:
        """Announce a changed profile, such as one with a new certificate."""
        self.on_profile(profile)
        self._heartbeats.on_profile_changed(now)

    def on_dataset_contents(self, contents: tuple[DatasetContents, ...], now: float) -> None:
        """The data sets of this node were opened."""
        if "class_counts" in self._withheld_statistics:
            contents = tuple(replace(dataset, counts={}) for dataset in contents)
        private_placeholder = DatasetContents(
            "", problem="it has a privacy budget, so only `fog-agent check` on the node shows what it holds", open=True
        )
        contents = tuple(
            replace(private_placeholder, name=dataset.name)
            if dataset.name in self._supervisor.limits.policy.privacy_budgets
            else dataset
            for dataset in contents
        )
        self.profile = replace(self.profile, contents=contents)
        self._heartbeats.on_profile_changed(now)

    def _update_profile(self, now: float, **measurements: float | None) -> None:
        """Take figures into the profile, and announce those that are new or differ by a tenth."""
        changes = {}
        for name, value in measurements.items():
            current = getattr(self.profile, name)
            if value and (not current or abs(value - current) > 0.1 * current):
                changes[name] = value
        if changes:
            self.profile = replace(self.profile, **changes)
            self._heartbeats.on_profile_changed(now)

    def _on_link_changed(self, now: float) -> None:
        if (refusal := self.link.traffic_counter.refusal) != self._supervisor.monthly_limit_refusal:
            self._supervisor.on_monthly_limit(refusal, now)
            self.on_warning("month", refusal, now)
        announced_rate, measured_rate = self.profile.bandwidth_bytes_s, self.link.bandwidth_bytes_per_s
        rate = measured_rate and self._cap_rate(measured_rate)
        if rate and (
            not announced_rate
            or (
                now >= self._rate_announced_at + MIN_RATE_ANNOUNCE_INTERVAL_S
                and not announced_rate / 2 < rate < announced_rate * 2
            )
        ):
            self._rate_announced_at = now
            self._update_profile(now, bandwidth_bytes_s=rate)
        stuck = min(self.link.longest_stall_s(now), now - self._connected_at) >= TRANSFER_STALL_S or (
            self._download is not None and self._download.stalled
        )
        if stuck and self.connected:
            self._link_prober.on_transfer_stalled(now)

    def _cap_rate(self, bytes_per_s: float) -> float:
        """Return the part of this rate that training may use."""
        return min(bytes_per_s, self._supervisor.limits.policy.max_bytes_per_s or bytes_per_s)

    def _update_payload_limit(self, now: float) -> None:
        """Announce a change of the length up to which the broker passes messages on."""
        if (max_payload_bytes := self._link_prober.max_payload_bytes) != self.profile.payload_bytes:
            self.profile = replace(self.profile, payload_bytes=max_payload_bytes)
            self._heartbeats.schedule_announcement(now + COALESCE_S)
            self._effects.append(
                Log(
                    payload_limit_warning(max_payload_bytes)
                    if max_payload_bytes
                    else "the broker no longer drops long messages",
                    warning=bool(max_payload_bytes),
                )
            )

    def on_stop(self, now: float) -> None:
        """On SIGTERM send a Goodbye, let the coordinator move the tasks, then end. A second SIGTERM ends at once.

        A broker that is away may come back within the limit; the Goodbye then goes out with the announcement.
        """
        supervisor = self._supervisor
        if supervisor.draining:
            supervisor.shut_down(now, "a second stop signal arrived")
            return
        supervisor.draining = True
        if self.connected:
            self._effects.append(SendControl(Goodbye(self.node, self.nonce)))
            self._send_heartbeat(now)
        supervisor.drain(now, self._heartbeats.has_connected)

    def on_timer(self, now: float) -> None:
        """Call when next_timer() is reached, or at any other time."""
        if self.exited:
            return
        if (file_cache := self._active_file_cache) is not None:
            file_cache.max_payload_bytes = min_known_limit(self._max_payload_bytes, self.profile.payload_bytes)
            self._set_download_limits(file_cache)
            if file_cache.on_timer(now):
                self._on_files_changed(now)
        self._supervisor.on_timer(now, self.connected)
        self._assignments.on_timer(now)
        if self._heartbeats.take_due_announcement(now):
            self._announce(now)
        if self._heartbeats.is_presence_due(now):
            self._heartbeats.publish_presence(now)
        if self._heartbeats.is_heartbeat_due(now):
            self._send_heartbeat(now)

    # -- inside ------------------------------------------------------------------------------

    @property
    def _active_file_cache(self) -> FileCache | None:
        """None also while a limit of the day is reached: nothing is fetched then."""
        file_cache = self._supervisor.file_cache
        return file_cache if file_cache is not None and not self._supervisor.enforcer.daily_limit_refusal() else None

    @property
    def _download(self) -> FileFetch | None:
        return None if (file_cache := self._active_file_cache) is None else file_cache.download

    @property
    def _has_bulk_traffic(self) -> bool:
        """Whether the node trains or downloads, beside which heartbeats cost little."""
        return self._supervisor.training_worker_count > 0 or self._download is not None

    def _set_download_limits(self, file_cache: FileCache) -> None:
        max_bytes_per_s = self._supervisor.limits.policy.max_bytes_per_s
        file_cache.rtt_s, file_cache.max_bytes_per_s = (
            self._link_prober.min_rtt_s or 0.0,
            max_bytes_per_s and max_bytes_per_s / (self._supervisor.training_worker_count + 1),
        )

    def _set_link_kind(self, link: LinkKind | UnsetType, now: float) -> None:
        """Take the coordinator's word on the link."""
        was_metered, self._coordinator_link_kind = self.metered, link
        if self.metered and not was_metered:
            self._link_prober.cancel()
        if self.metered != was_metered or self._can_slow_heartbeats != self._heartbeats.slow_heartbeats:
            self._heartbeats.on_state_changed(now)
        old_coordinator_warning = (
            "`link: metered` saves little, because the coordinator is too old for it; upgrade the coordinator"
        )
        self.on_warning("link", old_coordinator_warning if self.metered and link is UNSET else None, now)

    @property
    def _can_slow_heartbeats(self) -> bool:
        return (
            self.metered
            and self._coordinator_link_kind is not UNSET
            and not self._has_bulk_traffic
            and not self.draining
        )

    @property
    def _heartbeats_per_report(self) -> int:
        """One heartbeat in so many has to report."""
        running = [supervised for supervised in self.jobs.values() if supervised.running]
        if self.draining or self._download is not None or not all(map(is_serving_steadily, running)):
            return 1
        return SERVING_HEARTBEATS_PER_REPORT if running else IDLE_HEARTBEATS_PER_REPORT

    def _apply_desired(self, desired: Desired, now: float) -> None:
        if desired.term is not UNSET and desired.term != self._term:
            self._heartbeats.on_state_changed(now)  # the heartbeat tells every coordinator which term counts
            if desired.term < self._term:
                return
            self._term, self._superseded_nonces = (
                desired.term,
                tuple(nonce for nonce in self._superseded_nonces if nonce != desired.nonce),
            )
            self._effects.append(StoreTerm(desired.term))
        if desired.nonce in self._superseded_nonces or (
            desired.nonce == self._coordinator_nonce and desired.number < self._desired_number
        ):
            return  # from a former coordinator process, or older than the last one
        if desired.nonce != self._coordinator_nonce:
            if self._coordinator_nonce:
                self._superseded_nonces = (*self._superseded_nonces[-7:], self._coordinator_nonce)
            self._coordinator_nonce = desired.nonce
        if desired.revoked:
            self.on_revoked("it is revoked; enrol it under another name", now)
        else:
            self._set_link_kind(desired.link, now)
        previous_jobs = self._desired_jobs
        try:
            received_tables = {
                job.job: expand_table(job, previous_jobs.get(job.job))
                for job in filter(self._validate_job, desired.jobs)
            }
            retained_tables = [expand_table(job, None) for job in filter(self._validate_job, desired.retained_jobs)]
            self._devices = self._devices.apply_update(desired.devices)
        except WireError as error:  # a Desired that is not confirmed comes again, with whole tables
            self._effects.append(Log(f"requesting the table again why={printable(str(error), 200)!r}", warning=True))
            return
        desired_jobs = {
            name: self._with_devices(job)
            for name, job in (
                {name: previous_jobs[name] for name in desired.untouched_jobs if name in previous_jobs}
                | received_tables
            ).items()
        }
        changed = desired.number != self._desired_number
        self._desired_number = desired.number
        if self.draining and (desired.drain_done or not desired_jobs):
            self._supervisor.shut_down(now, "released")
        self._ensure_file_cache(desired_jobs, now)
        changed |= self._supervisor.on_desired(
            desired_jobs, now, {*desired.paused_jobs, *desired.untouched_jobs}, desired.removed_jobs
        )
        changed |= self._store_assignments(
            desired, [*(desired_jobs[name] for name in received_tables), *retained_tables]
        )
        if changed or self.draining:
            self._heartbeats.on_state_changed(now)

    def _store_assignments(self, desired: Desired, tables: list[DesiredJob]) -> bool:
        """tables: those of the Desired, with all their rows. Returns whether the heartbeat shows a change."""
        retained_before = self._assignments.retained_jobs(self.jobs)
        self._assignments.on_desired(desired, tables, self._devices, self.draining)
        return self._assignments.retained_jobs(self.jobs) != retained_before

    @property
    def _desired_jobs(self) -> dict[str, DesiredJob]:
        """The jobs that should run here."""
        return {name: supervised.desired for name, supervised in self.jobs.items() if supervised.desired is not None}

    def _override_desired(self, desired_jobs: dict[str, DesiredJob], now: float) -> None:
        """Run other jobs than the last Desired names. The heartbeat withdraws its confirmation, so a coordinator that lives repeats it."""
        self._desired_number = 0
        self._supervisor.set_desired_jobs(desired_jobs, now)
        self._heartbeats.on_state_changed(now)

    def _with_devices(self, job: DesiredJob) -> DesiredJob:
        return replace(job, devices=self._devices) if is_serving_entry(job) else job

    def _ensure_file_cache(self, desired_jobs: dict[str, DesiredJob], now: float) -> None:
        if self._supervisor.file_cache is None and any(job.all_files for job in desired_jobs.values()):
            from fog_agent.daemon.file_cache import FileCache

            store = self._open_store() if self._open_store is not None else None
            self._supervisor.file_cache = FileCache(
                store, self._effects, bool(self.profile.certificate), self._supervisor.limits.sealed_only
            )
            self._supervisor.file_cache.set_suspension(now, self._supervisor.monthly_limit_refusal)

    def _has_release_files(self, release: Release) -> bool:
        file_cache = self._supervisor.file_cache
        return file_cache is not None and all(map(file_cache.has, release.files))

    def _on_files_changed(self, now: float) -> None:
        self._supervisor.on_files_changed(now)
        self._assignments.on_files_changed()

    def _answer_log_query(self, query: LogQuery) -> Effect:
        policy = self._supervisor.limits.policy
        if policy.logs is False:
            return SendControl(
                LogChunk(self.node, query.request_id, refusal="policy.logs is false in its agent's configuration")
            )
        if policy.logs is None and policy.privacy_budgets:
            return SendControl(LogChunk(self.node, query.request_id, refusal=PRIVATE_LOG_REFUSAL))
        return SendLog(query, query.job in self.jobs and self.jobs[query.job].running)

    def _stats_refusal(self, query: StatsQuery) -> str | None:
        limits = self._supervisor.limits
        if limits.sealed_only and not query.request.certificate:
            return "this node sends statistics only sealed, which needs `identity:` in fogctl.yaml"
        return (
            limits.policy.stats_refusal(query.user, query.request.data)
            or self._supervisor.enforcer.daily_limit_refusal()
        )

    def _validate_job(self, job: DesiredJob) -> bool:
        """Whether the agent can act on it; the other jobs of the message go on."""
        if (
            is_id(job.job) and job.placement.job == job.job and 0 <= job.min_incarnation <= MAX_INCARNATION_FLOOR
        ):  # the id becomes a file name
            return True
        self.rejected_messages += 1
        self._effects.append(
            Log(
                f"a job that this agent cannot run was left out job={job.job[:40]!r} floor={job.min_incarnation}",
                warning=True,
            )
        )
        return False

    def _on_own_presence(self, presence: Presence, now: float) -> None:
        rtt_s = self._heartbeats.on_presence(presence, now, self._supervisor.shutting_down)
        if rtt_s is not None:
            self._link_prober.record_rtt(rtt_s)
            self._link_prober.start_if_needed(
                now,
                self.profile.bandwidth_bytes_s is not None,
                save_traffic=self.metered or bool(self._supervisor.monthly_limit_refusal),
            )

    def _announce(self, now: float) -> None:
        if self.draining:
            self._effects.append(SendControl(Goodbye(self.node, self.nonce)))
        tables = tuple(
            replace(table, devices=None)
            for name, table in (self._assignments.tables | self._desired_jobs).items()
            if name in self._requested_tables
        )
        self._requested_tables = set()
        profile = replace(self.profile, rtt_s=self._link_prober.min_rtt_s)
        self._effects.append(
            SendControl(Announce(self.node, self.nonce, profile, tables, ended_jobs=self._assignments.job_ends))
        )
        self._heartbeats.slow_heartbeats = self._can_slow_heartbeats
        self._heartbeats.publish_presence(now)
        self._send_heartbeat(now)
        if (file_cache := self._supervisor.file_cache) is not None:
            file_cache.on_connected(now)

    def _send_heartbeat(self, now: float) -> None:
        if (
            self.sends_deltas
            and self._heartbeats.can_send_empty_heartbeat(self._heartbeats_per_report)
            and self._heartbeats.slow_heartbeats == self._can_slow_heartbeats
        ):
            self._heartbeats.on_heartbeat_sent(now, repeat_soon=False)
            self._effects.append(SendControl(HeartbeatDelta()))
            return
        self._heartbeats.slow_heartbeats = self._can_slow_heartbeats
        final_states = self._supervisor.take_final_states()
        self._heartbeats.on_heartbeat_sent(
            now, repeat_soon=bool(final_states)
        )  # the next heartbeat reports that these workers are gone
        gauges, counters = dict(self.sample.gauges), dict(self.sample.counters)
        if self.rtt_s is not None:
            gauges["rtt_seconds"] = self.rtt_s
        if self.rejected_messages:
            counters["rejected_sender"] = float(self.rejected_messages)
        heartbeat = Heartbeat(
            node=self.node,
            nonce=self.nonce,
            desired_number=self._desired_number,
            workers=(*self._supervisor.take_worker_states(now), *final_states),
            draining=self.draining,
            uptime_s=now - self._started_at,
            gauges=gauges,
            counters=counters,
            energy_j=dict(self.sample.energy_j),
            site=self.profile.site,
            retained_jobs=self._assignments.retained_jobs({*self.jobs, *(state.job for state in final_states)}),
            privacy_ledgers=self.privacy_ledgers or UNSET,
            term=self._term or UNSET,
            link=self.link.report(self.metered, self.link.transfers(now)) or UNSET,
            slow_interval=self._heartbeats.slow_heartbeats or UNSET,
        )
        self._effects.append(SendControl(heartbeat))
