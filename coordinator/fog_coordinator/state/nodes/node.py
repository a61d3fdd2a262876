"""A node of the fleet and its state. Pure.

A node is *online* while its connection (named by a nonce) is known and a message came lately; *unknown* after a restart of the
coordinator, until its first message or a long silence: tasks on an unknown node count as running.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct, field
from msgspec.structs import replace

from fog_common.identity.interfaces import CertificateHolder
from fog_common.ids import Id
from fog_common.telemetry.node_speed import speed_facts
from fog_common.wire.api.access_control import NodeRecord, Right
from fog_common.wire.api.states import ONLINE, UNKNOWN
from fog_common.wire.control.fragments import payload_limit_warning
from fog_common.wire.control.link_report import LinkReport
from fog_common.wire.control.messages import Profile, WorkerState
from fog_common.wire.facts import NodeFacts
from fog_common.wire.security.privacy import PrivacyLedgerStates
from fog_common.wire.text import printable
from fog_common.wire.types import MAX_ITEMS, Finite, NonNegativeFloat
from fog_common.wire.versions import version_mismatch
from fog_coordinator.state.counters import CounterTotals, EnergyReading
from fog_coordinator.state.effects import JournalRow
from fog_coordinator.state.nodes.outages import OutageTracker
from fog_coordinator.state.nodes.plausibility import clamp_to_plausible

MAX_RECENT_RESTARTS: Final = 20.0
RESTART_DECAY_S: Final = 10.0
STOPPED: Final = "its agent was stopped"
REVOKED: Final = "revoked"
REVOKED_ABSENCE_S: Final = 2 * 86_400.0
"""Longer than every wait for a node that is gone."""
DUPLICATE_ID_WARNING_S: Final = 1500.0
"""Two agents with one id take turns; each waits for at most 600 s (fog_common.bus.backoff)."""


class NodeRow(Struct, frozen=True):
    """Row of a node in the journal."""

    node: Id
    profile: Profile
    drain: bool = False
    totals: CounterTotals = field(default_factory=CounterTotals)
    last_message_at: Finite = field(default=0.0, name="spoke_at")
    removed_jobs: Annotated[dict[Id, NonNegativeFloat], Meta(max_length=MAX_ITEMS)] = field(default={}, name="removed")
    metered: bool = False


class Node(Struct):
    """All that the coordinator knows of one node. Only the fields of NodeRow survive a restart."""

    node: str
    profile: Profile
    """What the agent announced, as far as it counts: tier and site are those of the record, figures are plausible."""
    record: NodeRecord | None = None
    """What an operator says of the node; None: nothing."""
    operator_labels: dict[str, str] = field(default={}, name="given_labels")
    """Labels that operators have set."""
    certificate_holder: CertificateHolder | None = field(default=None, name="holder")
    """Of the certificate that the node has announced; None unless the fleet's CA has issued it to this node, for the key that was enrolled last."""
    renew_at: float = 0.0
    """Time before which the node is not sent another certificate."""
    announced_location: tuple[str, str] = field(default=("", ""), name="announced")
    """(tier, site) in the words of the agent; ('', ''): not heard since the coordinator's start."""
    exclusion_reason: str | None = field(default=None, name="shut")
    """Why the node gets nothing to run, whatever it offers: for a person, with the remedy. None if it may run tasks."""
    drain: bool = False
    """An operator drains the node, until the drain is undone."""
    said_goodbye: bool = field(default=False, name="goodbye")
    """The agent wants to leave, until it announces itself on another connection."""
    leaving_since: float = 0.0
    """Time of the drain or goodbye; 0: unknown."""
    nonce: str = ""
    nonces: tuple[str, ...] = ()
    """The last few connections, each once, the newest last."""
    duplicate_id_at: float | None = field(default=None, name="doubled_at")
    """Time at which a former connection last took the place of a newer one, which only happens if two machines have this node's id."""
    state: str = UNKNOWN
    since: float = 0.0
    """Time at which the node entered its state."""
    reason: str = field(default="", name="why")
    """Reason of being offline."""
    gone_at: float = 0.0
    """Offline: time of the last sign of the node."""
    silent_since: float = field(default=0.0, name="heard_at")
    """Start of its silence: the last message, or the moment from which the coordinator could hear one."""
    last_message_at: float = field(default=0.0, name="spoke_at")
    """Time of the last message of the node itself; 0: none is known."""
    persisted_message_at: float = field(default=0.0, name="kept_at")
    """`last_message_at` in the journal."""
    persisted_totals: dict[str, float] = field(default={}, name="kept")
    """Sums of `totals` in the journal."""
    last_heartbeat_at: float = field(default=0.0, name="reported_at")
    """Time of the last heartbeat."""
    uptime_s: float = 0.0
    clock_offset_s: float | None = None
    """The node's wall clock minus `now`, at its last heartbeat; None: it did not say."""
    restart_score: float = field(default=0.0, name="returns")
    """Times that tasks went live here again, less one for each RESTART_DECAY_S since."""
    last_restart_at: float = field(default=0.0, name="returned_at")
    awaits_heartbeat: bool = field(default=True, name="held")
    """This connection has sent no heartbeat yet: `workers` are those of an earlier connection."""
    workers: dict[str, WorkerState] = {}
    """job -> its worker on this node, from the last heartbeat."""
    reserved_bytes: dict[str, int] = field(default={}, name="reserved")
    """Serving job that runs here -> bytes of memory that are kept for it."""
    confirmed_desired_number: int = field(default=0, name="desired_heard")
    """Number of the last Desired that the node has applied."""
    desired_number: int = field(default=0, name="number")
    """Number of the last Desired sent; 0: none by this process."""
    last_desired_content: tuple[object, ...] | None = field(default=None, name="told")
    """Content of the last Desired, to compare the next one with."""
    removed_jobs: dict[str, float] = field(default={}, name="removed")
    """As in Desired, until the node has confirmed it."""
    desired_sent_at: float = field(default=0.0, name="told_at")
    """Time of the last Desired."""
    unsent_reason: str | None = field(default=None, name="unsent")
    """Reason for which the last Desired could not be sent; None if it was sent."""
    gauges: dict[str, float] = {}
    counters: dict[str, float] = {}
    energy_j: dict[str, float] = {}
    energy_reading: EnergyReading | None = field(default=None, name="reading")
    """Reading of the last heartbeat (see fog_coordinator.telemetry.energy)."""
    totals: CounterTotals = field(default_factory=CounterTotals)
    """Sums of the counters of all its successive agents."""
    privacy_ledgers: PrivacyLedgerStates = field(default=(), name="ledgers")
    metered: bool = False
    """An operator has declared its link metered."""
    link: LinkReport | None = None
    """From the last heartbeat; None: its agent reports none."""
    outages: OutageTracker = field(default_factory=OutageTracker)
    slow_heartbeats: bool = field(default=False, name="slow")
    """The last heartbeat has announced a long pause."""
    keyframe: bytes = b""
    """Its last full heartbeat, to which its deltas refer."""

    @property
    def online(self) -> bool:
        return self.state == ONLINE

    @property
    def labels(self) -> dict[str, str]:
        return self.profile.labels | self.operator_labels

    @property
    def stopped(self) -> bool:
        """Whether the node is offline because its agent has ended in order."""
        return self.reason == STOPPED

    @property
    def revoked(self) -> bool:
        return self.reason == REVOKED

    @property
    def lost_since(self) -> float:
        """Offline: time from which waits for the node count. Nothing waits for a revoked one."""
        return self.since - REVOKED_ABSENCE_S if self.revoked else self.since

    @property
    def free_bytes(self) -> int | None:
        """Memory that a new worker could have; None = unknown. The heartbeat's figure is newer than the profile's."""
        reported_bytes = self.gauges.get("memory_free_bytes", 0)
        free = int(reported_bytes) if 0 < reported_bytes < float("inf") else self.profile.memory_free_bytes
        if not free:
            return None
        free -= sum(self.unused_reserved_bytes(job, needed_bytes) for job, needed_bytes in self.reserved_bytes.items())
        return max(
            1,
            min(free, self.profile.memory_bytes - sum(self.reserved_bytes.values()))
            if self.profile.memory_bytes
            else free,
        )

    def unused_reserved_bytes(self, job: str, needed_bytes: int) -> int:
        """Those of the bytes that a job needs here which its worker has not taken yet."""
        used_bytes = self.workers[job].gauges.get("rss_bytes", 0.0) if job in self.workers else 0.0
        return max(0, needed_bytes - max(0, int(used_bytes)))

    @property
    def facts(self) -> NodeFacts:
        """Facts that the agent announced, with newer figures of its workers and heartbeats."""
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
        """What is wrong with the node, its configuration or its broker, each as a sentence for a person."""
        if self.revoked:
            return []
        problems, profile, record, tier = [], self.profile, self.record, self.announced_location[0]
        if self.exclusion_reason:
            lacks_record = record is None and self.exclusion_reason != version_mismatch(
                profile.version, profile.oldest_peer
            )
            remedy = (
                f"; if it is yours: fogctl node set {self.node} --tier {tier or profile.tier} --site {profile.site}"
                if lacks_record
                else ""
            )
            problems.append(f"gets nothing to run: {self.exclusion_reason}{remedy}")
        if record is not None and tier not in ("", record.tier):
            remedy = "correct the wrong one (agent.yaml, `fogctl node set`)"
            problems.append(
                f"its agent announces tier {tier}, but its record has {record.tier}, which applies: {remedy}"
            )
        if self.duplicate_id_at is not None and now - self.duplicate_id_at < DUPLICATE_ID_WARNING_S:
            problems.append(
                "two machines have this id and take the connection from each other; give each its own (node: in agent.yaml)"
            )
        if profile.payload_bytes:
            problems.append(payload_limit_warning(profile.payload_bytes))
        return [*problems, *(f"its agent warns: {printable(text)}" for text in profile.warnings if text)]

    def missing_rights(self, rights: Iterable[Right]) -> list[Right]:
        """Those of the rights that the node's record does not give it; a node without a record in an open fleet has all."""
        return [right for right in rights if self.record is not None and right not in self.record.effective_rights]

    def record_restart(self, now: float) -> None:
        """A task of a running job went live here again."""
        self.restart_score, self.last_restart_at = self._decayed_restart_score(now) + 1.0, now

    def is_flapping(self, now: float) -> bool:
        """Whether its tasks went live so often that the next time has to wait: each time all nodes of the job get a new table."""
        return self._decayed_restart_score(now) >= MAX_RECENT_RESTARTS

    def _decayed_restart_score(self, now: float) -> float:
        return max(0.0, self.restart_score - (now - self.last_restart_at) / RESTART_DECAY_S)

    @property
    def leaving(self) -> bool:
        return self.drain or self.said_goodbye

    def record_removed_job(self, job: str, submitted_at: float) -> None:
        """The node is to delete the files of a job; beyond FEW the oldest are left to its own time limit."""
        self.removed_jobs = dict([*self.removed_jobs.items(), (job, submitted_at)][-MAX_ITEMS:])
        if job in self.workers and self.workers[job].submitted_at <= submitted_at:
            del self.workers[job]
        self.last_desired_content = None

    def row(self) -> JournalRow:
        self.persisted_message_at, self.persisted_totals = self.last_message_at, dict(self.totals.sums())
        row = NodeRow(
            self.node, self.profile, self.drain, self.totals, self.last_message_at, self.removed_jobs, self.metered
        )
        return JournalRow("nodes", (self.node,), msgspec.msgpack.encode(row))


decode_node = msgspec.msgpack.Decoder(NodeRow).decode
