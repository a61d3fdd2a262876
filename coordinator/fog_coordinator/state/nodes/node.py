"""One of the machines that run jobs' tasks, as the coordinator knows it.

A node is *online* while its connection, which a nonce identifies, is known and a message has arrived recently. After a
restart of the coordinator it is *unknown* until its first message or a long silence, and its tasks count as running
meanwhile. Otherwise it is *offline*.

A node's agent announces a *profile* of its hardware and software, which includes its tier and its site. An operator's
*record* of the node overrides those two.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import msgspec
from msgspec import Struct, field
from msgspec.structs import replace

from fog_common.identity.interfaces import CertificateHolder
from fog_common.ids import Id
from fog_common.telemetry.node_speed import speed_facts
from fog_common.wire.api.access_control import NodeRecord, Right
from fog_common.wire.api.states import OFFLINE, ONLINE, UNKNOWN
from fog_common.wire.control.fragments import payload_limit_warning
from fog_common.wire.control.link_report import LinkReport
from fog_common.wire.control.messages import Profile, WorkerState
from fog_common.wire.facts import NodeFacts
from fog_common.wire.protocol import PROTOCOL
from fog_common.wire.security.privacy import PrivacyLedgerStates
from fog_common.wire.serving.shared_memory import MemoryNeed, joint_bytes
from fog_common.wire.text import printable
from fog_common.wire.types import MAX_ITEMS, Finite, ItemsBy, NonNegativeFloat, NonNegativeInt
from fog_coordinator.state.counters import CounterTotals, EnergyReading
from fog_coordinator.state.effects import JournalRow
from fog_coordinator.state.nodes.outages import OutageTracker
from fog_coordinator.state.nodes.plausibility import clamp_to_plausible

MAX_RECENT_RESTARTS: Final = 20.0
"""The `restart_score` from which a node counts as flapping."""
RESTART_DECAY_S: Final = 10.0
STOPPED: Final = "its agent was stopped"
AWAITS_ADMISSION: Final = (
    "gets nothing to run: it has a certificate of this fleet, but no operator has admitted it (`fogctl node admit`)"
)
REVOKED: Final = "revoked"
REVOKED_ABSENCE_S: Final = 2 * 86_400.0
"""How long a revoked node counts as having been gone. This is longer than every wait for an absent node."""
DUPLICATE_ID_WARNING_S: Final = 1500.0
"""How long the warning about a duplicate id lasts.

Two agents with one id disconnect each other in turn, and each reconnects within 600 s (`fog_common.bus.backoff`).
"""


class NodeRow(Struct, frozen=True):
    """The part of a node that the journal stores. See `Node` for the fields."""

    node: Id
    profile: Profile
    drain: bool = False
    totals: CounterTotals = field(default_factory=CounterTotals)
    last_message_at: Finite = field(default=0.0, name="spoke_at")
    removed_jobs: ItemsBy[Id, NonNegativeFloat] = field(default={}, name="removed")
    metered: bool = False
    protocol: NonNegativeInt = 0


class Node(Struct):
    """All that the coordinator knows of one node. Only the fields of NodeRow survive a restart."""

    node: str
    profile: Profile
    """What the agent has announced, with the tier and site of the record, and with implausible values corrected."""
    protocol: int = PROTOCOL
    """The last one announced. A node with another protocol is never ONLINE: while it is connected, its state stays
    UNKNOWN, so that it keeps its tasks and machines and gets no new ones.
    """
    record: NodeRecord | None = None
    """The tier, site and rights (such as to aggregate updates) that an operator has given the node, if any."""
    operator_labels: dict[str, str] = {}
    """Labels that operators have set."""
    certificate_holder: CertificateHolder | None = None
    """The holder of the certificate that the node has announced.

    It is None unless the coordinator's CA has issued the certificate to this node, for the key that was enrolled last.
    """
    renew_at: float = 0.0
    """The earliest time at which the node is sent another certificate."""
    announced_location: tuple[str, str] = ("", "")
    """The (tier, site) that the agent has announced. Both are empty until it has done so to this coordinator
    process.
    """
    exclusion_reason: str | None = None
    """Why the node gets nothing to run, with the remedy, as text for an operator. It is None if it may run tasks."""
    drain: bool = False
    """Whether an operator has drained the node, so that its tasks leave it. This lasts until the drain is undone."""
    said_goodbye: bool = False
    """Whether the agent wants to leave. This lasts until it announces itself on another connection."""
    leaving_since: float = 0.0
    """The time of the drain or goodbye, or 0 if it is unknown."""
    nonce: str = ""
    nonces: tuple[str, ...] = ()
    """The nonces of the last few connections, each once, with the newest last."""
    duplicate_id_at: float | None = None
    """When an earlier connection last replaced a newer one, which happens only if two machines have this id."""
    state: str = UNKNOWN
    since: float = 0.0
    reason: str = ""
    """Why the node is offline."""
    gone_at: float = 0.0
    """For an offline node, the time of its last sign of life."""
    silent_since: float = 0.0
    """The time of the last message or, if that is later, the moment from which the coordinator could receive one."""
    last_message_at: float = 0.0
    """The time of the last message from the node itself, or 0 if none is known."""
    persisted_message_at: float = 0.0
    """`last_message_at` as the journal has it."""
    persisted_totals: dict[str, float] = {}
    """The sums of `totals` as the journal has them."""
    last_heartbeat_at: float = 0.0
    uptime_s: float = 0.0
    clock_offset_s: float | None = None
    """The node's wall clock minus the coordinator's time at the last heartbeat, or None if it was not reported."""
    restart_score: float = 0.0
    """How often tasks have restarted here. It decays by one every `RESTART_DECAY_S`."""
    last_restart_at: float = 0.0
    awaits_heartbeat: bool = True
    """Whether this connection has yet to send a heartbeat, so that `workers` are those of an earlier one."""
    workers: dict[str, WorkerState] = {}
    """The state of each job's worker process on the node, from the last heartbeat."""
    reserved_bytes: dict[str, int] = {}
    """What each serving job on this node would need alone."""
    shared_parts: dict[str, dict[str, int]] = {}
    """By job, the parts of `reserved_bytes` that count only once in the node's shared process."""
    confirmed_desired_number: int = 0
    """The number of the last Desired that the node has applied."""
    desired_number: int = 0
    """The number of the last Desired that was sent, or 0 if none was since the coordinator started."""
    last_desired_content: tuple[object, ...] | None = None
    """A summary of the last Desired, with which the next one is compared."""
    removed_jobs: dict[str, float] = {}
    """The submission times of the removed jobs whose files the node must delete, until it has confirmed that."""
    namesakes: frozenset[str] = frozenset()
    """The ids of known jobs under which the node has a different job, one that was lost with the journal."""
    desired_sent_at: float = 0.0
    unsent_reason: str | None = None
    """Why the last Desired could not be sent, or None if it was sent."""
    gauges: dict[str, float] = {}
    counters: dict[str, float] = {}
    energy_j: dict[str, float] = {}
    """Joules by how they were obtained: measured, fitted (by a sensor, with a correction) or modelled."""
    energy_reading: EnergyReading | None = None
    """The reading of the last heartbeat. See `fog_coordinator.telemetry.energy`."""
    totals: CounterTotals = field(default_factory=CounterTotals)
    """The totals of the counters of all of the node's successive agents."""
    privacy_ledgers: PrivacyLedgerStates = ()
    """The differential privacy budget that the node has spent on its data sets."""
    metered: bool = False
    """Whether an operator has declared the node's link metered."""
    link: LinkReport | None = None
    """The last heartbeat's report on the connection to the broker, or None if the agent sends none."""
    outages: OutageTracker = field(default_factory=OutageTracker)
    slow_heartbeats: bool = False
    """Whether the last heartbeat has announced a long pause before the next one."""
    max_silence_s: float = 0.0
    """The silence after which the node counts as offline, which each heartbeat sets anew."""
    late_until: float = 0.0
    """Until when the node does not count as steady, because one of its heartbeats came late."""
    keyframe: bytes = b""
    """The last full heartbeat, to which the node's heartbeat deltas refer."""

    @property
    def online(self) -> bool:
        return self.state == ONLINE

    @property
    def needs_upgrade(self) -> bool:
        """Whether the node is connected, and has announced another protocol to this process."""
        return self.protocol != PROTOCOL and self.state == UNKNOWN and any(self.announced_location)

    @property
    def shown_state(self) -> str:
        return ONLINE if self.needs_upgrade else self.state

    @property
    def upgrade_advice(self) -> str:
        """What is wrong with a node of another protocol, worded to follow its name."""
        older = "its agent" if self.protocol < PROTOCOL else "the coordinator"
        return f"speaks another protocol than the coordinator; upgrade {older}"

    @property
    def no_work_reason(self) -> str | None:
        """Why the node gets no new task. Only `exclusion_reason` also costs it those that it has."""
        return self.exclusion_reason or (f"it {self.upgrade_advice}" if self.needs_upgrade else None)

    @property
    def absence(self) -> str:
        """Why the node cannot be asked anything, worded to follow its name, or ''."""
        if self.state == OFFLINE:
            return f"is offline: {self.reason}"
        return self.upgrade_advice if self.needs_upgrade else ""

    @property
    def labels(self) -> dict[str, str]:
        return self.profile.labels | self.operator_labels

    @property
    def stopped(self) -> bool:
        """Whether the node is offline because its agent has shut down cleanly."""
        return self.reason == STOPPED

    @property
    def revoked(self) -> bool:
        return self.reason == REVOKED

    @property
    def lost_since(self) -> float:
        """For an offline node, the time from which waits for it count. Nothing waits for a revoked node."""
        return self.since - REVOKED_ABSENCE_S if self.revoked else self.since

    @property
    def free_bytes(self) -> int | None:
        """The memory that a new worker could have, or None if unknown.

        The heartbeat's value overrides the profile's.
        """
        reported_bytes = self.gauges.get("memory_free_bytes", 0)
        free = int(reported_bytes) if 0 < reported_bytes < float("inf") else self.profile.memory_free_bytes
        if not free:
            return None
        needs = self._serving_needs()
        sharing = {job: need for job, need in needs.items() if need.shared}
        free -= sum(self.unused_reserved_bytes(job, needs[job].alone_bytes) for job in needs.keys() - sharing)
        free -= max(0, joint_bytes(sharing.values()) - sum(map(self._used_bytes, sharing)))
        if self.profile.memory_bytes:
            free = min(free, self.profile.memory_bytes - joint_bytes(needs.values()))
        return max(1, free)  # in a profile, 0 would mean unknown

    @property
    def serving_bytes(self) -> int:
        """The memory that is reserved for all serving jobs together."""
        return joint_bytes(self._serving_needs().values())

    @property
    def training_jobs(self) -> list[str]:
        """The jobs whose workers will end, and free their memory."""
        return [
            job for job, worker in self.workers.items() if job not in self.reserved_bytes and worker.phase != "exited"
        ]

    def added_bytes(self, job: str, need: MemoryNeed) -> int:
        """Return by how much `serving_bytes` would grow if this were the job's need."""
        return joint_bytes((self._serving_needs() | {job: self._as_it_runs(job, need)}).values()) - self.serving_bytes

    def _serving_needs(self) -> dict[str, MemoryNeed]:
        return {
            job: self._as_it_runs(job, MemoryNeed(size_bytes, self.shared_parts.get(job, {})))
            for job, size_bytes in self.reserved_bytes.items()
        }

    def _as_it_runs(self, job: str, need: MemoryNeed) -> MemoryNeed:
        """A job that may share can still have a process of its own, as after crashes. It then shares nothing."""
        return MemoryNeed(need.alone_bytes) if job in self.workers and self.workers[job].has_own_process else need

    def unused_reserved_bytes(self, job: str, needed_bytes: int) -> int:
        """Return how many of the bytes that a job needs here its worker has not allocated yet."""
        return max(0, needed_bytes - self._used_bytes(job))

    def _used_bytes(self, job: str) -> int:
        """The workers in the shared process each report a part of its memory."""
        return max(0, int(self.workers[job].gauges.get("rss_bytes", 0.0))) if job in self.workers else 0

    @property
    def facts(self) -> NodeFacts:
        """The profile's facts that matter for placement, with newer measurements from workers and heartbeats."""
        speed = {name: value for worker in self.workers.values() for name, value in speed_facts(worker.gauges).items()}
        return clamp_to_plausible(replace(self.profile, memory_free_bytes=self.free_bytes or 0, **speed))

    @property
    def measurements(self) -> dict[str, float]:
        """The node's gauges and the link's bandwidth, as its agent probed it or otherwise as its workers saw it."""
        bandwidth = self.profile.bandwidth_bytes_s
        if bandwidth is None:
            name = "bandwidth_bytes_per_second"
            bandwidth = max(
                (worker.gauges[name] for worker in self.workers.values() if name in worker.gauges), default=None
            )
        return self.gauges if bandwidth is None else {**self.gauges, "bandwidth_bytes_per_second": bandwidth}

    def problems(self, now: float) -> list[str]:
        """Return a sentence for an operator about each problem of the node, its configuration or its broker."""
        if self.revoked:
            return []
        problems = [self.upgrade_advice] if self.needs_upgrade else []
        profile = self.profile
        record = self.record
        tier, _ = self.announced_location
        if self.exclusion_reason:
            problem = f"gets nothing to run: {self.exclusion_reason}"
            if record is None and self.certificate_holder is not None:
                problem = AWAITS_ADMISSION
            elif record is None:
                command = f"fogctl node set {self.node} --tier {tier or profile.tier} --site {profile.site}"
                problem += f"; if it is yours: {command}"
            problems.append(problem)
        if record is not None and tier not in ("", record.tier):
            remedy = "correct the wrong one (agent.yaml, `fogctl node set`)"
            problems.append(
                f"its agent announces tier {tier}, but its record has {record.tier}, which applies: {remedy}"
            )
        if self.duplicate_id_at is not None and now - self.duplicate_id_at < DUPLICATE_ID_WARNING_S:
            problems.append(
                "two machines have this id and take the connection from each other; "
                "give each its own (node: in agent.yaml)"
            )
        if profile.payload_bytes:  # set only if the broker was found to drop longer messages
            problems.append(payload_limit_warning(profile.payload_bytes))
        return [*problems, *(f"its agent warns: {printable(text)}" for text in profile.warnings if text)]

    def missing_rights(self, rights: Iterable[Right]) -> list[Right]:
        """Return those of the rights that the node's record withholds. A node without a record lacks none."""
        return [right for right in rights if self.record is not None and right not in self.record.effective_rights]

    def record_restart(self, now: float) -> None:
        """Record that a task of a running job has restarted here."""
        self.restart_score = self._decayed_restart_score(now) + 1.0
        self.last_restart_at = now

    def is_flapping(self, now: float) -> bool:
        """Whether the node's tasks have restarted so often that the next restart must wait.

        After each restart, all nodes of the job are sent a new table of where its tasks run.
        """
        return self._decayed_restart_score(now) >= MAX_RECENT_RESTARTS

    def _decayed_restart_score(self, now: float) -> float:
        return max(0.0, self.restart_score - (now - self.last_restart_at) / RESTART_DECAY_S)

    @property
    def has_metered_link(self) -> bool:
        return self.metered or (self.link is not None and self.link.metered)

    def may_fall_silent(self, now: float) -> bool:
        """Whether the node's link or its load would explain a silence."""
        link = self.link or LinkReport()
        has_broken = link.recent_outage_s is not None and self.outages.node_at_fault
        return has_broken or now < self.late_until or any(each.is_slow for each in link.transfers)

    @property
    def has_confirmed_desired(self) -> bool:
        """Whether the node has been sent a Desired on this connection, and has confirmed the last one."""
        return self.last_desired_content is not None and self.confirmed_desired_number == self.desired_number

    @property
    def leaving(self) -> bool:
        return self.drain or self.said_goodbye

    def record_removed_job(self, job: str, submitted_at: float) -> None:
        """Record that the node must delete a job's files.

        Beyond `MAX_ITEMS` jobs, the oldest are forgotten, and the node deletes their files after its own time limit.
        """
        self.removed_jobs = dict([*self.removed_jobs.items(), (job, submitted_at)][-MAX_ITEMS:])
        if job in self.workers and self.workers[job].submitted_at in (0.0, submitted_at):
            del self.workers[job]
        self.last_desired_content = None

    def row(self) -> JournalRow:
        """Return the node's journal row, and remember its counters as persisted."""
        self.persisted_message_at = self.last_message_at
        self.persisted_totals = dict(self.totals.sums())
        row = NodeRow(
            self.node,
            self.profile,
            self.drain,
            self.totals,
            self.last_message_at,
            self.removed_jobs,
            self.metered,
            self.protocol,
        )
        return JournalRow("nodes", (self.node,), msgspec.msgpack.encode(row))
