"""The agent's decisions, as a state machine that does no I/O.

The agent runs a worker process for each job that the fleet's coordinator assigns to it. `AgentCore` receives events
through its `on_…` methods and answers with effects, which describe the I/O to perform. A driver performs them:
`service.Daemon` on a real node, or the simulator.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from random import Random
from typing import TYPE_CHECKING, Final

from msgspec import UNSET, Struct
from msgspec.structs import replace

from fog_agent.daemon.assignments import AssignmentTracker, StoredAssignments, is_serving_entry
from fog_agent.daemon.effects import (
    AnswerRecordingQuery,
    Effect,
    ForwardExampleQuery,
    HandleAlarmReceipt,
    Log,
    MeasureDataset,
    RenewCertificate,
    SendControl,
    SendLog,
    StoreTerm,
    TrustCas,
)
from fog_agent.daemon.heartbeat_timing import COALESCE_S, HeartbeatScheduler
from fog_agent.daemon.link_monitor import AGENT_CONNECTION, LinkMonitor
from fog_agent.daemon.link_probes import LinkProber
from fog_agent.daemon.revoked_operators import RevokedOperatorTracker
from fog_agent.daemon.supervised_job import is_answering_requests, is_serving_steadily
from fog_agent.daemon.supervisor import AgentLimits, Supervisor
from fog_agent.shared.pipe_frames import LinkLimits
from fog_agent.shared.policy import Policy, named_datasets
from fog_agent.shared.traffic_budget import Date
from fog_common.bus.base import LinkStats
from fog_common.errors import WireError
from fog_common.ids import COORDINATOR, is_id
from fog_common.telemetry.node_speed import SPEED_GAUGES, speed_facts
from fog_common.wire.clocks import earliest
from fog_common.wire.control.fragments import min_known_limit, payload_limit_warning
from fog_common.wire.control.link_report import LinkKind, TransferState
from fog_common.wire.control.logs import MAX_REFUSAL_CHARS, PRIVATE_LOG_REFUSAL, LogChunk, LogQuery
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
from fog_common.wire.control.retained_jobs import JobEnd
from fog_common.wire.control.table_delta import expand_table
from fog_common.wire.data.contents import DatasetContents
from fog_common.wire.data.data_stats import StatsAnswer, StatsQuery
from fog_common.wire.data.examples import ExampleAnswer, ExampleQuery
from fog_common.wire.data.recordings import RecordingAnswer, RecordingQuery
from fog_common.wire.protocol import OtherProtocol, protocol_mismatch
from fog_common.wire.security.enrolment import Renewal, TrustUpdate
from fog_common.wire.security.privacy import PrivacyLedgerState
from fog_common.wire.serving.alarms import AlarmReceipt
from fog_common.wire.serving.deployment import Release
from fog_common.wire.serving.devices import DeviceTable
from fog_common.wire.text import printable
from fog_common.wire.types import MAX_SAFE_INTEGER

if TYPE_CHECKING:
    from fog_agent.daemon.file_cache import FileCache
    from fog_common.files.fetch import FileFetch
    from fog_common.files.store import FileStore

MAX_CACHED_ANSWERS: Final = 4
"""How many answers to statistics queries are kept, so that a lost one can be sent again."""


class StatsQueryHandler:
    """Answers operators' queries for statistics of the node's data sets.

    One data set is measured at a time. There is no queue: a query gets an empty answer until its result is ready, and
    the client repeats it.
    """

    def __init__(self, node: str, effects: list[Effect]) -> None:
        self._node = node
        self._effects = effects
        self._measuring = False
        self._cached_answers: dict[str, StatsAnswer] = {}

    def on_query(self, query: StatsQuery, refusal: str | None) -> None:
        """Answer a query, and start measuring if necessary. `refusal` is the reason to refuse it, if any."""
        request_id = query.request.ticket
        if not (refusal or self._measuring or request_id in self._cached_answers):
            self._measuring = True
            self._effects.append(
                Log(
                    f"measuring a data set data={printable(query.request.data, 64)!r} "
                    f"user={printable(query.user, 64)!r}"
                )
            )
            self._effects.append(MeasureDataset(query))
        empty_answer = StatsAnswer(self._node, request_id, refusal=printable(refusal or "", 500))
        answer = empty_answer if refusal else self._cached_answers.get(request_id, empty_answer)
        self._effects.append(SendControl(answer))

    def on_measured(self, answer: StatsAnswer) -> None:
        self._measuring = False
        answers = [*self._cached_answers.items(), (answer.ticket, answer)]
        self._cached_answers = dict(answers[-MAX_CACHED_ANSWERS:])
        self._effects.append(SendControl(answer))


STORE_SUBJECTS: Final = ("alarms", "assignments")
"""The subjects of the warnings that a failed write causes begin with these words."""
MAX_INCARNATION_FLOOR: Final = MAX_SAFE_INTEGER // 2
"""The highest `min_incarnation` that a job may ask for. An incarnation is the start number of a job's worker, and this
limit leaves room for those that follow.
"""
IDLE_HEARTBEATS_PER_REPORT: Final = 4
SERVING_HEARTBEATS_PER_REPORT: Final = 2
"""While only measurements and counters change, an idle or serving node sends one full heartbeat in this many. The
others are empty.
"""
WATCHING_HEARTBEATS_PER_REPORT: Final = 6
"""For a metered node that reports alarms, which tell of a failed source at once."""
TRANSFER_STALL_S: Final = 30.0
"""How long a transfer may make no progress on one connection before the agent probes its broker."""
MIN_RATE_ANNOUNCE_INTERVAL_S: Final = 600.0
"""The shortest time between two announcements of a bandwidth that was measured from transfers."""
MAX_SUPERSEDED_NONCES: Final = 8
REVOKED_REASON: Final = "it is revoked; enrol it under another name"


class NodeSample(Struct, frozen=True):
    """The driver's latest measurements of the node, which heartbeats carry. Unknown values are left out."""

    gauges: dict[str, float] = {}
    counters: dict[str, float] = {}
    energy_j: dict[str, float] = {}


class AgentCore:
    """Keeps a node's workers in line with what the coordinator wants, and reports the node's state.

    The core is level-triggered. Each `Desired` message from the coordinator lists all jobs of this node, and the
    `Supervisor` starts and stops workers until they match. A job's entry in that list is called its *table*: a
    `DesiredJob`, with the job's spec and the placement of its tasks. The `AssignmentTracker` stores the tables, which
    together are the node's *assignments*. The `HeartbeatScheduler` times the reports, and the `FileCache` downloads the
    files that jobs need. The supervisor's `enforcer` counts bytes, energy and hours against the node's daily limits.

    Phases:

    1. Starting. `on_start` restores the stored tables and resumes the serving jobs that need no other node. All other
       jobs wait for the coordinator.
    2. Connected. The node sends an announcement with its profile (hardware, data sets and warnings) and then
       heartbeats. Each full heartbeat confirms the number of the last `Desired` that was applied.
    3. Disconnected. Workers keep running, but nothing is reported. The next connection begins with a new announcement.
    4. Draining. After `on_stop`, no worker is started, and a `Goodbye` asks the coordinator to move the tasks. This
       ends when the coordinator releases the node, after `drain_s`, or at a second stop signal.
    5. Shutting down. All workers are stopped. When the last has ended, the core emits `Exit`.

    Invariants:

    - Only messages that the broker user `coordinator` has published are obeyed.
    - A `Desired` is ignored if it has a lower term (the coordinator's leadership number) than one seen before, comes
      from a coordinator process that has been replaced, or is older than the last one from the same process.
    - The driver performs effects in the order in which `take_effects` returns them.
    - The core reads no clock. Every `now` is in seconds of one monotonic clock.

    The tables, the term and the workers' incarnation numbers survive a crash on disk. The workers die with the daemon,
    and the next daemon begins again at phase 1.
    """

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
        """Create the core of one agent process.

        Args:
            nonce: A random id that distinguishes this process from other runs of the agent.
            profile: The facts about the node that it announces.
            limits: The settings from the agent's configuration, including its owner's policy on what the node may do.
            incarnations: For each job, the highest incarnation that was ever started here.
            seed: The seed for the jitter of timers.
            submitted: For each job name, the submission time of the job whose files are on this node.
            files: Opens the node's file store when a job first needs a file. With None, files are kept in memory.
        """
        self.node = node
        self.nonce = nonce
        self.profile = profile
        self.rejected_messages = 0
        """The number of messages that did not come from the coordinator, plus the invalid jobs that were left out."""
        self.sample = NodeSample()
        self._effects: list[Effect] = []
        rng = Random(seed)
        self._heartbeats = HeartbeatScheduler(node, nonce, profile.site, limits.heartbeat_s, rng, self._effects)
        self.privacy_ledgers: tuple[PrivacyLedgerState, ...] = ()
        """How much of each data set's differential privacy budget is spent, as the driver last read it."""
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
        self.jobs = self._supervisor.jobs
        """The supervised jobs by name, in order of arrival."""
        self.incarnations = self._supervisor.incarnations
        """For each job, the highest incarnation that was ever started here."""
        self._assignments = AssignmentTracker(self._effects, self._has_release_files)
        self.stats_queries = StatsQueryHandler(node, self._effects)
        self.revoked_operators = RevokedOperatorTracker(self._effects)
        self._open_store = files
        self._started_at = now
        self._desired_number = 0
        self._max_payload_bytes = 0
        self._term = 0
        self._devices = DeviceTable()
        """The clients that may send inference requests."""
        self._coordinator_nonce = ""
        self._superseded_nonces: tuple[str, ...] = ()
        """The random ids of the last few coordinator processes that have been replaced."""
        self._requested_tables: set[str] = set()
        """The jobs whose tables the coordinator has asked for. The next announcement carries them."""
        self._warnings: dict[str, str] = {}
        self.enforcer = self._supervisor.enforcer
        self.link = LinkMonitor(limits.policy)
        self._coordinator_link_kind: LinkKind = "normal"
        self._connected_at = self._rate_announced_at = now

    # -- out ---------------------------------------------------------------------------------

    def take_effects(self) -> list[Effect]:
        """Return the pending effects in the order in which they must be performed, and forget them."""
        effects = list(self._effects)
        self._effects.clear()
        return effects

    def next_timer(self) -> float | None:
        """Return the time at which `on_timer` is due, or None if no timer is set."""
        if self.exited:
            return None
        file_cache = self._active_file_cache
        files_at = file_cache.next_timer() if file_cache is not None else None
        workers_at = self._supervisor.next_timer(self.connected)
        return earliest((workers_at, self._heartbeats.next_timer(), files_at, self._assignments.retry_at))

    @property
    def dataset_readers(self) -> dict[str, str]:
        """For each data set that a job on this node trains on, one such job. It may also be waiting or paused."""
        tables = self._assignments.tables | self._desired_jobs
        training_specs = {job: table.spec for job, table in tables.items() if table.deployment is None}
        return {name: job for job, spec in training_specs.items() for name in named_datasets(spec)}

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
        """The last measured round-trip time to the broker, or None before the first measurement."""
        return self._link_prober.rtt_s

    @property
    def metered(self) -> bool:
        """Whether the link is paid by the byte, according to the node's configuration or to the coordinator."""
        return self._supervisor.limits.metered or self._coordinator_link_kind == "metered"

    @property
    def slow_heartbeats(self) -> bool:
        """Whether the last heartbeat told the coordinator to expect the long interval of a metered link."""
        return self._heartbeats.slow_heartbeats

    @property
    def link_limits(self) -> LinkLimits:
        """The limits for the node's connections. Training workers and the download share the rate limit equally."""
        max_bytes_per_s = self._policy.max_bytes_per_s
        if max_bytes_per_s:
            max_bytes_per_s /= max(1, self._supervisor.training_worker_count + (self._download is not None))
        return LinkLimits(self.metered, max_bytes_per_s)

    # -- in ----------------------------------------------------------------------------------

    def on_start(self, stored: StoredAssignments, now: float) -> None:
        """Restore what the previous process has stored. Call this before any message is delivered.

        Only the jobs for which this node is a serving entry (it takes inference requests itself) are resumed. The
        others need other nodes, and wait until the coordinator asks for them.
        """
        self._assignments.restore(stored)
        self._term = stored.term
        if self.profile.certificate:
            self.revoked_operators.restore(stored.revoked_operators)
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
        """Handle the outcome of storing a job's table or, if `job` is empty, the list of jobs that have ended.

        `reason` says why the write failed, and is None if it succeeded.
        """
        self._assignments.on_written(job, not reason, now)
        if reason:
            text = (
                f"its assignments cannot be stored ({reason}), "
                "so a restart without the coordinator finds older ones or none; check its disk"
            )
            self.on_warning("assignments", text, now)
        elif self._assignments.retry_at is None:
            self.on_warning("assignments", None, now)

    def on_revoked(self, reason: str, now: float) -> None:
        """Stop serving, because the fleet has revoked this node and could no longer tell it to stop.

        The stored tables are dropped too, so the node serves nothing after a restart until a coordinator asks it to.
        """
        serving_jobs = [name for name, table in self._assignments.tables.items() if table.deployment is not None]
        if serving_jobs:
            self._effects.append(Log(f"this node stops serving {', '.join(serving_jobs)}: {reason}", warning=True))
            self._assignments.drop(serving_jobs)
            self._override_desired(
                {name: table for name, table in self._desired_jobs.items() if table.deployment is None}, now
            )

    def on_connected(self, now: float, max_payload: int = 0) -> None:
        """Handle a new connection. `max_payload` is the broker's announced payload limit in bytes, or 0 if unknown."""
        self._heartbeats.on_connected(now, urgent=self._has_bulk_traffic)
        self._link_prober.on_connected(max_payload)
        self._max_payload_bytes = max_payload
        self._connected_at = now

    def on_disconnected(self) -> None:
        """Handle a lost connection. Workers keep running, and a drain waits for the broker until its deadline."""
        self._heartbeats.on_disconnected()
        self._link_prober.on_disconnected()
        self._supervisor.on_disconnected()
        if (file_cache := self._supervisor.file_cache) is not None:
            file_cache.on_disconnected()

    def on_link_stats(self, stats: LinkStats, today: Date, now: float) -> None:
        """Record the statistics of the agent's own connection to the broker."""
        downloads = []
        download = self._download
        if download is not None and (supervised := self._supervisor.first_job_needing(download.file)):
            transfer = TransferState(
                supervised.job,
                peer=COORDINATOR,
                sending=False,
                done_bytes=download.stored_bytes,
                size_bytes=download.file.size_bytes,
            )
            downloads.append(transfer)
        self.link.traffic_counter.on_date(today)
        self.link.on_stats(now, AGENT_CONNECTION, stats, downloads)
        self._on_link_changed(now)

    def on_worker_link_stats(self, job: str, stats: LinkStats, transfers: Iterable[TransferState], now: float) -> None:
        self.link.on_stats(now, job, stats, transfers)
        self._on_link_changed(now)

    def on_message(self, message: ControlMessage | OtherProtocol, sender: str, now: float) -> None:
        """Handle a control message. `sender` is the user in the topic, which the broker's access list enforces."""
        if isinstance(message, Presence):
            if sender == self.node and message.node == self.node:
                self._on_own_presence(message, now)
        elif isinstance(message, Probe) and sender == self.node:
            if (rate := self._link_prober.on_probe(message, now)) is not None:
                self._update_profile(now, bandwidth_bytes_s=self._cap_rate(rate))
            self._update_payload_limit(now)
        elif sender != COORDINATOR:
            self.rejected_messages += 1
        elif isinstance(message, OtherProtocol):
            self.on_warning("protocol", protocol_mismatch("the coordinator", message.protocol, "this agent"), now)
            if message.revoked:
                self.on_revoked(REVOKED_REASON, now)
        elif isinstance(message, Desired):
            self.on_warning("protocol", None, now)
            self._apply_desired(message, now)
        elif isinstance(message, Identify):
            self._requested_tables |= set(message.jobs)
            self._heartbeats.on_announce_requested(now)
        elif isinstance(message, LogQuery):
            self._effects.append(self._answer_log_query(message))
        elif isinstance(message, StatsQuery):
            self.stats_queries.on_query(message, self._stats_refusal(message))
        elif isinstance(message, RecordingQuery):
            self._effects.append(self._answer_recording_query(message))
        elif isinstance(message, ExampleQuery):
            self._effects.append(self._answer_example_query(message))
        elif isinstance(message, AlarmReceipt):
            self._effects.append(HandleAlarmReceipt(message))
        elif isinstance(message, Renewal):
            self._effects.append(RenewCertificate(message.certificate))
        elif isinstance(message, TrustUpdate):
            self._effects.append(TrustCas(message.trust_list, self._coordinator_certificates()))

    def _coordinator_certificates(self) -> tuple[bytes, ...]:
        """Return the certificates on what the node needs to go on working without the coordinator."""
        tables = (*self._desired_jobs.values(), *filter(is_serving_entry, self._assignments.tables.values()))
        signed = (*(table.grant for table in tables), self.revoked_operators.stored)
        return tuple(sorted({item.certificate for item in signed if item is not None}))

    def on_file_frame(self, payload: bytes, now: float) -> None:
        """Handle a frame of a file download from the coordinator. Raises WireError if it is malformed."""
        if (file_cache := self._active_file_cache) is not None:
            self.enforcer.on_fetched(now, len(payload))
            if (download := file_cache.download) and (supervised := self._supervisor.first_job_needing(download.file)):
                supervised.downloaded_bytes += len(payload)
            self._set_download_limits(file_cache)
            if file_cache.on_frame(now, payload):
                self._on_files_changed(now)

    def on_unsealed(self, digest: str, reason: str | None, now: float) -> None:
        """Handle the outcome of decrypting a download (`UnsealChunks`). `reason` says why it failed, or is None."""
        file_cache = self._supervisor.file_cache
        if file_cache is not None and file_cache.on_unsealed(now, digest, reason):
            self._on_files_changed(now)

    def on_worker_state(self, job: str, state: WorkerState, urgent: bool, now: float) -> None:
        if self._supervisor.on_worker_state(job, state, urgent, now, self.connected):
            self._update_profile(now, **speed_facts(state.gauges))

    def on_worker_exited(self, job: str, incarnation: int, exit_code: int, now: float, hint: str = "") -> None:
        """Handle the exit of a worker. See `Supervisor.on_exited` for the arguments."""
        was_serving = (
            job in self._desired_jobs
            and self.jobs[job].stop_deadline is None
            and is_answering_requests(self.jobs[job].state)
        )
        self._supervisor.on_exited(job, incarnation, exit_code, now, hint)
        self.link.on_worker_ended(job)
        fallback_table = self._assignments.fallback_table(job) if was_serving else None
        if fallback_table is not None:
            # Restart with the stored version, because the newest one would have to wait for its download.
            self._override_desired(self._desired_jobs | {job: fallback_table}, now)

    def on_memory(self, used_bytes: dict[str, int], now: float) -> None:
        """Check the resident memory of the workers, given by job, against the node's limit."""
        self._supervisor.on_memory(used_bytes, now)

    def on_sample(self, sample: NodeSample) -> None:
        self.sample = sample
        self.enforcer.on_energy(sum(sample.energy_j.values()))

    def on_profile(self, profile: Profile) -> None:
        """Replace the profile for the next announcement, keeping the measurements that the new one lacks."""
        old_profile = self.profile
        self.profile = replace(
            profile,
            **{name: getattr(profile, name) or getattr(old_profile, name) for name in SPEED_GAUGES},
            bandwidth_bytes_s=profile.bandwidth_bytes_s or old_profile.bandwidth_bytes_s,
            contents=profile.contents or old_profile.contents,
            payload_bytes=old_profile.payload_bytes,
            warnings=old_profile.warnings,
            has_read_only_disk=old_profile.has_read_only_disk,
        )

    def on_warning(self, subject: str, text: str | None, now: float) -> None:
        """Report a problem of this node in the log, in `fogctl node show` and in `fogctl doctor`.

        `text` replaces the previous warning about `subject`, and None withdraws it. Each change causes an announcement,
        so leave out values that keep changing.
        """
        text = printable(text, MAX_WARNING_LENGTH) if text else None
        if text == self._warnings.get(subject):
            return
        if text:
            self._warnings[subject] = text
            self._effects.append(Log(text, warning=True))
        else:
            self._effects.append(Log(f"this warning has ended: {self._warnings.pop(subject)}"))
        is_explained = bool(self.profile.has_read_only_disk)  # one warning then stands for all failed writes
        shown = [
            text for name, text in self._warnings.items() if not (is_explained and name.startswith(STORE_SUBJECTS))
        ]
        self._change_profile(now, warnings=tuple(shown[:MAX_WARNINGS]))

    @property
    def job_ends(self) -> tuple[JobEnd, ...]:
        return self._assignments.job_ends

    @property
    def has_write_failed(self) -> bool:
        return any(subject.startswith(STORE_SUBJECTS) for subject in self._warnings)

    def on_read_only_disk(self, warning: str | None, now: float) -> None:
        """Take only the work that needs no writing while there is a `warning`, and tell the coordinator."""
        if bool(warning) != bool(self.profile.has_read_only_disk):
            self.profile = replace(self.profile, has_read_only_disk=bool(warning) or UNSET)
            self.on_warning("read-only", warning, now)
            refusal = "its disk is read-only; replace it" if warning else None
            self._supervisor.suspend(now, month=self._supervisor.monthly_limit_refusal, disk=refusal)

    def announce_profile(self, profile: Profile, now: float) -> None:
        """Announce a changed profile, such as one with a new certificate."""
        self.on_profile(profile)
        self._heartbeats.on_profile_changed(now)

    def on_policy(self, policy: Policy) -> None:
        """Replace the policy with one that has other privacy budgets, because recorded data sets inherit them."""
        self._supervisor.limits = replace(self._supervisor.limits, policy=policy)
        self.enforcer.policy = policy

    def on_dataset_contents(self, contents: tuple[DatasetContents, ...], now: float) -> None:
        """Announce what the node's data sets contain, except for what its policy keeps private."""
        if "class_counts" in self._policy.withhold:
            contents = tuple(replace(dataset, counts={}) for dataset in contents)
        # `open=True` means that the contents are merely unknown, so `problem` does not keep jobs from using the data.
        private_placeholder = DatasetContents(
            "", problem="it has a privacy budget, so only `fog-agent check` on the node shows what it holds", open=True
        )
        budgets = self._policy.privacy_budgets
        contents = tuple(
            replace(private_placeholder, name=dataset.name) if dataset.name in budgets else dataset
            for dataset in contents
        )
        self._change_profile(now, contents=contents)

    def _change_profile(self, now: float, **changes: object) -> None:
        self.profile = replace(self.profile, **changes)
        self._heartbeats.on_profile_changed(now)

    def _update_profile(self, now: float, **measurements: float | None) -> None:
        """Copy into the profile, and announce, the measurements that are new or have changed by more than 10 %."""
        changes = {}
        for name, value in measurements.items():
            current = getattr(self.profile, name)
            if value and (not current or abs(value - current) > 0.1 * current):
                changes[name] = value
        if changes:
            self._change_profile(now, **changes)

    def _on_link_changed(self, now: float) -> None:
        """Enforce the monthly traffic limit, announce a changed bandwidth, and probe the link if a transfer stalls."""
        if (refusal := self.link.traffic_counter.refusal) != self._supervisor.monthly_limit_refusal:
            self._supervisor.suspend(now, month=refusal, disk=self._supervisor.disk_refusal)
            self.on_warning("month", refusal, now)
        if measured_rate := self.link.bandwidth_bytes_per_s:
            rate, announced_rate = self._cap_rate(measured_rate), self.profile.bandwidth_bytes_s
            may_announce_again = now >= self._rate_announced_at + MIN_RATE_ANNOUNCE_INTERVAL_S
            if not announced_rate or (may_announce_again and not announced_rate / 2 < rate < announced_rate * 2):
                self._rate_announced_at = now
                self._update_profile(now, bandwidth_bytes_s=rate)
        stall_s = min(self.link.longest_stall_s(now), now - self._connected_at)
        stuck = stall_s >= TRANSFER_STALL_S or (self._download is not None and self._download.stalled)
        if stuck and self.connected:
            self._link_prober.on_transfer_stalled(now)

    def _cap_rate(self, bytes_per_s: float) -> float:
        """Return the part of this rate that training may use."""
        return min(bytes_per_s, self._policy.max_bytes_per_s or bytes_per_s)

    def _update_payload_limit(self, now: float) -> None:
        """Announce the size of the largest message that the broker delivers, if the probes have found a new one."""
        if (max_payload_bytes := self._link_prober.max_payload_bytes) != self.profile.payload_bytes:
            self.profile = replace(self.profile, payload_bytes=max_payload_bytes)
            self._heartbeats.schedule_announcement(now + COALESCE_S)
            if max_payload_bytes:
                self._effects.append(Log(payload_limit_warning(max_payload_bytes), warning=True))
            else:
                self._effects.append(Log("the broker no longer drops long messages"))

    def on_stop(self, now: float) -> None:
        """Handle SIGTERM: send a `Goodbye`, wait for the coordinator to move the tasks, and then shut down.

        A second SIGTERM skips the wait. If the broker is unreachable but returns before the deadline, the `Goodbye` is
        sent with the next announcement.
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
        """Do the work that is due. Call this when `next_timer` is reached; further calls do no harm."""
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
    def _policy(self) -> Policy:
        return self.enforcer.policy

    @property
    def _active_file_cache(self) -> FileCache | None:
        """The file cache, or None if there is none yet or a daily limit forbids downloads."""
        file_cache = self._supervisor.file_cache
        if file_cache is None or self.enforcer.daily_limit_refusal():
            return None
        return file_cache

    @property
    def _download(self) -> FileFetch | None:
        file_cache = self._active_file_cache
        return None if file_cache is None else file_cache.download

    @property
    def _has_bulk_traffic(self) -> bool:
        """Whether the node is training or downloading, in which case heartbeats add little to its traffic."""
        return self._supervisor.training_worker_count > 0 or self._download is not None

    def _set_download_limits(self, file_cache: FileCache) -> None:
        max_bytes_per_s = self._policy.max_bytes_per_s
        file_cache.rtt_s = self._link_prober.min_rtt_s or 0.0
        if max_bytes_per_s:
            max_bytes_per_s /= self._supervisor.training_worker_count + 1
        file_cache.max_bytes_per_s = max_bytes_per_s

    def _set_link_kind(self, link: LinkKind, now: float) -> None:
        """Apply the coordinator's setting of whether this node's link is metered."""
        was_metered = self.metered
        self._coordinator_link_kind = link
        if self.metered and not was_metered:
            self._link_prober.cancel()
        if self.metered != was_metered or self._can_slow_heartbeats != self.slow_heartbeats:
            self._heartbeats.on_state_changed(now)

    @property
    def _can_slow_heartbeats(self) -> bool:
        return self.metered and not self._has_bulk_traffic and not self.draining

    @property
    def _heartbeats_per_report(self) -> int:
        """The number of heartbeats of which one must be a full report. With 1, none may be empty."""
        running = [supervised for supervised in self.jobs.values() if supervised.running]
        if self.draining or self._download is not None or not all(map(is_serving_steadily, running)):
            return 1
        if self.metered and self.profile.reports_alarms:
            return WATCHING_HEARTBEATS_PER_REPORT
        return SERVING_HEARTBEATS_PER_REPORT if running else IDLE_HEARTBEATS_PER_REPORT

    def _apply_desired(self, desired: Desired, now: float) -> None:
        """Apply the coordinator's desired state, unless the message is outdated.

        Besides the jobs to run, the message has `retained_jobs`, the tables of paused jobs that are only to be stored,
        and `untouched_jobs`, the names of jobs that continue with the tables they have.
        """
        if desired.revoked_operators and self.profile.certificate:
            self.revoked_operators.on_list(desired.revoked_operators)
        if desired.term is not UNSET and desired.term != self._term:
            self._heartbeats.on_state_changed(now)  # the heartbeat tells every coordinator the current term
            if desired.term < self._term:
                return
            self._term = desired.term
            # A coordinator process that was replaced may lead again in a new term.
            self._superseded_nonces = tuple(nonce for nonce in self._superseded_nonces if nonce != desired.nonce)
            self._effects.append(StoreTerm(desired.term))
        out_of_order = desired.nonce == self._coordinator_nonce and desired.number < self._desired_number
        if desired.nonce in self._superseded_nonces or out_of_order:
            return
        if desired.nonce != self._coordinator_nonce:
            if self._coordinator_nonce:
                self._superseded_nonces = (*self._superseded_nonces, self._coordinator_nonce)[-MAX_SUPERSEDED_NONCES:]
            self._coordinator_nonce = desired.nonce
            if self.revoked_operators.knows_more_than(desired.revoked_operators or None):
                self._heartbeats.on_announce_requested(now)  # the coordinator's journal may come from a backup
        if desired.revoked:
            self.on_revoked(REVOKED_REASON, now)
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
        except WireError as error:  # an unconfirmed Desired is sent again, with full tables
            self._effects.append(Log(f"requesting the table again why={printable(str(error), 200)!r}", warning=True))
            return
        untouched_tables = {name: previous_jobs[name] for name in desired.untouched_jobs if name in previous_jobs}
        desired_jobs = {name: self._with_devices(job) for name, job in (untouched_tables | received_tables).items()}
        changed = desired.number != self._desired_number
        self._desired_number = desired.number
        if self.draining and (desired.drain_done or not desired_jobs):
            self._supervisor.shut_down(now, "released")
        self._ensure_file_cache(desired_jobs, now)
        changed |= self._supervisor.on_desired(
            desired_jobs, now, {*desired.paused_jobs, *desired.untouched_jobs}, desired.removed_jobs
        )
        tables_to_store = [desired_jobs[name] for name in received_tables] + retained_tables
        retained_before = self._assignments.retained_jobs(self.jobs)
        self._assignments.on_desired(desired, tables_to_store, self._devices, self.draining)
        if changed or self.draining or self._assignments.retained_jobs(self.jobs) != retained_before:
            self._heartbeats.on_state_changed(now)

    @property
    def _desired_jobs(self) -> dict[str, DesiredJob]:
        return {name: supervised.desired for name, supervised in self.jobs.items() if supervised.desired is not None}

    def _override_desired(self, desired_jobs: dict[str, DesiredJob], now: float) -> None:
        """Run different jobs from those in the last `Desired`.

        The heartbeat stops confirming that message, so a coordinator that is alive sends it again.
        """
        self._desired_number = 0
        self._supervisor.set_desired_jobs(desired_jobs, now)
        self._heartbeats.on_state_changed(now)

    def _with_devices(self, job: DesiredJob) -> DesiredJob:
        """Attach the list of clients that may send inference requests to a job for which this node takes them."""
        return replace(job, devices=self._devices) if is_serving_entry(job) else job

    def _ensure_file_cache(self, desired_jobs: dict[str, DesiredJob], now: float) -> None:
        supervisor = self._supervisor
        if supervisor.file_cache is None and any(job.all_files for job in desired_jobs.values()):
            from fog_agent.daemon.file_cache import FileCache

            store = self._open_store() if self._open_store is not None else None
            supervisor.file_cache = FileCache(
                store,
                self._effects,
                has_identity=bool(self.profile.certificate),
                sealed_only=supervisor.limits.sealed_only,
            )
            supervisor.file_cache.set_suspension(now, supervisor.disk_refusal or supervisor.monthly_limit_refusal)

    def _has_release_files(self, release: Release) -> bool:
        file_cache = self._supervisor.file_cache
        return file_cache is not None and all(map(file_cache.has, release.files))

    def _on_files_changed(self, now: float) -> None:
        self._supervisor.on_files_changed(now)
        self._assignments.on_files_changed()

    def _is_running(self, job: str) -> bool:
        return job in self.jobs and self.jobs[job].running

    def _answer_log_query(self, query: LogQuery) -> Effect:
        if refusal := self._log_refusal(query):
            return SendControl(LogChunk(self.node, query.request_id, refusal=printable(refusal, MAX_REFUSAL_CHARS)))
        return SendLog(query, self._is_running(query.job))

    def _log_refusal(self, query: LogQuery) -> str | None:
        if self._policy.logs is False:
            return "policy.logs is false in its agent's configuration"
        if self._policy.logs is None and self._policy.privacy_budgets:
            return PRIVATE_LOG_REFUSAL
        if query.job:  # the other rules are for the agent's own log
            return None
        if query.reader is UNSET or (self._supervisor.limits.sealed_only and not query.reader.certificate):
            return "it sends its log only sealed, which needs `identity:` in fogctl.yaml"
        if self.link.traffic_counter.refusal:
            return "it has used its monthly limit of bytes; raise `policy.month.bytes` in its agent.yaml"
        if self._policy.operator_refusal(query.reader.user):
            return f"{query.reader.user} is not among `policy.operators` in its agent.yaml"
        return self.revoked_operators.refusal(query.reader.user)

    def _answer_recording_query(self, query: RecordingQuery) -> Effect:
        if refusal := self.revoked_operators.refusal(query.user):
            return SendControl(RecordingAnswer(self.node, query.order.token, refusal=refusal))
        return AnswerRecordingQuery(query)

    def _answer_example_query(self, query: ExampleQuery) -> Effect:
        order = query.order
        refusal = self.revoked_operators.refusal(query.user) or self._policy.labeller_refusal(query.user)
        if not refusal and not self._is_running(order.job):
            refusal = f"it does not serve the model at present; `fogctl job status {order.job}` says why"
        if not refusal and order.action not in ("open", "label", "erase") and self.link.traffic_counter.refusal:
            refusal = "it has used its monthly limit of bytes; raise `policy.month.bytes` in its agent.yaml"
        if refusal:
            return SendControl(ExampleAnswer(self.node, order.ticket, refusal=printable(refusal, 500)))
        return ForwardExampleQuery(query)

    def _stats_refusal(self, query: StatsQuery) -> str | None:
        # The answer is sealed for the holder of the certificate in the request.
        if self._supervisor.limits.sealed_only and not query.request.certificate:
            return "this node sends statistics only sealed, which needs `identity:` in fogctl.yaml"
        return (
            self.revoked_operators.refusal(query.user)
            or self._policy.stats_refusal(query.user, query.request.data)
            or self.enforcer.daily_limit_refusal()
        )

    def _validate_job(self, job: DesiredJob) -> bool:
        """Return whether the job is valid. An invalid one is logged and counted, and does not affect the others."""
        # The job's name must be a valid id, because it becomes a file name.
        if is_id(job.job) and job.placement.job == job.job and 0 <= job.min_incarnation <= MAX_INCARNATION_FLOOR:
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
        """Measure the round trip from the echo of this node's presence, and probe the link if necessary.

        The presence is the retained MQTT message that says whether the node is online.
        """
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
        revoked = self.revoked_operators.stored or UNSET
        announce = Announce(self.node, self.nonce, profile, tables, ended_jobs=self.job_ends, revoked_operators=revoked)
        self._effects.append(SendControl(announce))
        self._heartbeats.slow_heartbeats = self._can_slow_heartbeats
        self._heartbeats.publish_presence(now)
        self._send_heartbeat(now)
        if (file_cache := self._supervisor.file_cache) is not None:
            file_cache.on_connected(now)

    def _send_heartbeat(self, now: float) -> None:
        """Send a full heartbeat, or an empty one if the coordinator needs no report now."""
        if (
            self._heartbeats.can_send_empty_heartbeat(self._heartbeats_per_report)
            and self.slow_heartbeats == self._can_slow_heartbeats
        ):
            self._heartbeats.on_heartbeat_sent(now, repeat_soon=False)
            self._effects.append(SendControl(HeartbeatDelta()))
            return
        self._heartbeats.slow_heartbeats = self._can_slow_heartbeats
        final_states = self._supervisor.take_final_states()
        # After the final states of some workers, a second heartbeat soon reports that they are gone.
        self._heartbeats.on_heartbeat_sent(now, repeat_soon=bool(final_states))
        gauges = dict(self.sample.gauges)
        counters = dict(self.sample.counters)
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
            slow_interval=self.slow_heartbeats or UNSET,
        )
        self._effects.append(SendControl(heartbeat))
