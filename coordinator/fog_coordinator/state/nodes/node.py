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

from fog_common.identity.interfaces import Holder
from fog_common.ids import Id
from fog_common.telemetry.node_speed import speed_facts
from fog_common.wire.api.access_control import NodeRecord, Right
from fog_common.wire.api.states import ONLINE, UNKNOWN
from fog_common.wire.control.fragments import dropping
from fog_common.wire.control.link_report import LinkReport
from fog_common.wire.control.messages import Profile, WorkerState
from fog_common.wire.facts import NodeFacts
from fog_common.wire.security.privacy import LedgerStates
from fog_common.wire.text import printable
from fog_common.wire.types import FEW, Amount, Finite
from fog_common.wire.versions import mismatch
from fog_coordinator.state.counters import Reading, Totals
from fog_coordinator.state.effects import Row
from fog_coordinator.state.nodes.outages import Outages
from fog_coordinator.state.nodes.plausibility import plausible

MOST_RETURNS: Final = 20.0
CALM_S: Final = 10.0
STOPPED: Final = "its agent was stopped"
REVOKED: Final = "revoked"
LONG_AGO_S: Final = 2 * 86_400.0
"""Longer than every wait for a node that is gone."""
DOUBLED_S: Final = 1500.0
"""Two agents with one id take turns; each waits for at most 600 s (fog_common.bus.backoff)."""


class NodeRow(Struct, frozen=True):
    """Row of a node in the journal."""

    node: Id
    profile: Profile
    drain: bool = False
    totals: Totals = field(default_factory=Totals)
    spoke_at: Finite = 0.0
    removed: Annotated[dict[Id, Amount], Meta(max_length=FEW)] = {}
    metered: bool = False


class Node(Struct):
    """All that the coordinator knows of one node. Only the fields of NodeRow survive a restart."""

    node: str
    profile: Profile
    """What the agent announced, as far as it counts: tier and site are those of the record, figures are plausible."""
    record: NodeRecord | None = None
    """What an operator says of the node; None: nothing."""
    given_labels: dict[str, str] = {}
    """Labels that operators have set."""
    holder: Holder | None = None
    """Of the certificate that the node has announced; None unless the fleet's CA has issued it to this node, for the key that was enrolled last."""
    renew_at: float = 0.0
    """Time before which the node is not sent another certificate."""
    announced: tuple[str, str] = ("", "")
    """(tier, site) in the words of the agent; ('', ''): not heard since the coordinator's start."""
    shut: str | None = None
    """Why the node gets nothing to run, whatever it offers: for a person, with the remedy. None if it may run tasks."""
    drain: bool = False
    """An operator drains the node, until the drain is undone."""
    goodbye: bool = False
    """The agent wants to leave, until it announces itself on another connection."""
    leaving_since: float = 0.0
    """Time of the drain or goodbye; 0: unknown."""
    nonce: str = ""
    nonces: tuple[str, ...] = ()
    """The last few connections, each once, the newest last."""
    doubled_at: float | None = None
    """Time at which a former connection last took the place of a newer one, which only happens if two machines have this node's id."""
    state: str = UNKNOWN
    since: float = 0.0
    """Time at which the node entered its state."""
    why: str = ""
    """Reason of being offline."""
    gone_at: float = 0.0
    """Offline: time of the last sign of the node."""
    heard_at: float = 0.0
    """Start of its silence: the last message, or the moment from which the coordinator could hear one."""
    spoke_at: float = 0.0
    """Time of the last message of the node itself; 0: none is known."""
    kept_at: float = 0.0
    """`spoke_at` in the journal."""
    kept: dict[str, float] = {}
    """Sums of `totals` in the journal."""
    reported_at: float = 0.0
    """Time of the last heartbeat."""
    uptime_s: float = 0.0
    clock_offset_s: float | None = None
    """The node's wall clock minus `now`, at its last heartbeat; None: it did not say."""
    returns: float = 0.0
    """Times that tasks went live here again, less one for each CALM_S since."""
    returned_at: float = 0.0
    held: bool = True
    """This connection has sent no heartbeat yet: `workers` are those of an earlier connection."""
    workers: dict[str, WorkerState] = {}
    """job -> its worker on this node, from the last heartbeat."""
    reserved: dict[str, int] = {}
    """Serving job that runs here -> bytes of memory that are kept for it."""
    desired_heard: int = 0
    """Number of the last Desired that the node has applied."""
    number: int = 0
    """Number of the last Desired sent; 0: none by this process."""
    told: tuple[object, ...] | None = None
    """Content of the last Desired, to compare the next one with."""
    removed: dict[str, float] = {}
    """As in Desired, until the node has confirmed it."""
    told_at: float = 0.0
    """Time of the last Desired."""
    unsent: str | None = None
    """Reason for which the last Desired could not be sent; None if it was sent."""
    gauges: dict[str, float] = {}
    counters: dict[str, float] = {}
    energy_j: dict[str, float] = {}
    reading: Reading | None = None
    """Reading of the last heartbeat (see fog_coordinator.telemetry.energy)."""
    totals: Totals = field(default_factory=Totals)
    """Sums of the counters of all its successive agents."""
    ledgers: LedgerStates = ()
    metered: bool = False
    """An operator has declared its link metered."""
    link: LinkReport | None = None
    """From the last heartbeat; None: its agent reports none."""
    outages: Outages = field(default_factory=Outages)
    slow: bool = False
    """The last heartbeat has announced a long pause."""
    keyframe: bytes = b""
    """Its last full heartbeat, to which its deltas refer."""

    @property
    def online(self) -> bool:
        return self.state == ONLINE

    @property
    def labels(self) -> dict[str, str]:
        return self.profile.labels | self.given_labels

    @property
    def stopped(self) -> bool:
        """Whether the node is offline because its agent has ended in order."""
        return self.why == STOPPED

    @property
    def revoked(self) -> bool:
        return self.why == REVOKED

    @property
    def lost_since(self) -> float:
        """Offline: time from which waits for the node count. Nothing waits for a revoked one."""
        return self.since - LONG_AGO_S if self.revoked else self.since

    @property
    def free_bytes(self) -> int | None:
        """Memory that a new worker could have; None = unknown. The heartbeat's figure is newer than the profile's."""
        told = self.gauges.get("memory_free_bytes", 0)
        free = int(told) if 0 < told < float("inf") else self.profile.memory_free_bytes
        if not free:
            return None
        free -= sum(self.unused(job, need) for job, need in self.reserved.items())
        return max(1, min(free, self.profile.memory_bytes - sum(self.reserved.values())) if self.profile.memory_bytes else free)

    def unused(self, job: str, need: int) -> int:
        """Those of the bytes that a job needs here which its worker has not taken yet."""
        taken = self.workers[job].gauges.get("rss_bytes", 0.0) if job in self.workers else 0.0
        return max(0, need - max(0, int(taken)))

    @property
    def facts(self) -> NodeFacts:
        """Facts that the agent announced, with newer figures of its workers and heartbeats."""
        speed = {name: figure for worker in self.workers.values() for name, figure in speed_facts(worker.gauges).items()}
        return plausible(replace(self.profile, memory_free_bytes=self.free_bytes or 0, **speed))

    @property
    def measured(self) -> dict[str, float]:
        """The node's gauges and the link's bandwidth, as its agent probed it or otherwise as its workers saw it."""
        bandwidth = self.profile.bandwidth_bytes_s
        if bandwidth is None:
            name = "bandwidth_bytes_per_second"
            bandwidth = max((worker.gauges[name] for worker in self.workers.values() if name in worker.gauges), default=None)
        return self.gauges if bandwidth is None else {**self.gauges, "bandwidth_bytes_per_second": bandwidth}

    def troubles(self, now: float) -> list[str]:
        """What is wrong with the node, its configuration or its broker, each as a sentence for a person."""
        if self.revoked:
            return []
        found, profile, record, tier = [], self.profile, self.record, self.announced[0]
        if self.shut:
            unknown = record is None and self.shut != mismatch(profile.version, profile.oldest_peer)
            remedy = f"; if it is yours: fogctl node set {self.node} --tier {tier or profile.tier} --site {profile.site}" if unknown else ""
            found.append(f"gets nothing to run: {self.shut}{remedy}")
        if record is not None and tier not in ("", record.tier):
            remedy = "correct the wrong one (agent.yaml, `fogctl node set`)"
            found.append(f"its agent announces tier {tier}, but its record has {record.tier}, which applies: {remedy}")
        if self.doubled_at is not None and now - self.doubled_at < DOUBLED_S:
            found.append("two machines have this id and take the connection from each other; give each its own (node: in agent.yaml)")
        if profile.payload_bytes:
            found.append(dropping(profile.payload_bytes))
        return [*found, *(f"its agent warns: {printable(text)}" for text in profile.warnings if text)]

    def lacks(self, rights: Iterable[Right]) -> list[Right]:
        """Those of the rights that the node's record does not give it; a node without a record in an open fleet has all."""
        return [right for right in rights if self.record is not None and right not in self.record.allowed]

    def returned(self, now: float) -> None:
        """A task of a running job went live here again."""
        self.returns, self.returned_at = self._returns(now) + 1.0, now

    def is_restless(self, now: float) -> bool:
        """Whether its tasks went live so often that the next time has to wait: each time all nodes of the job get a new table."""
        return self._returns(now) >= MOST_RETURNS

    def _returns(self, now: float) -> float:
        return max(0.0, self.returns - (now - self.returned_at) / CALM_S)

    @property
    def leaving(self) -> bool:
        return self.drain or self.goodbye

    def note_removed(self, job: str, submitted_at: float) -> None:
        """The node is to delete the files of a job; beyond FEW the oldest are left to its own time limit."""
        self.removed = dict([*self.removed.items(), (job, submitted_at)][-FEW:])
        if job in self.workers and self.workers[job].submitted_at <= submitted_at:
            del self.workers[job]
        self.told = None

    def row(self) -> Row:
        self.kept_at, self.kept = self.spoke_at, dict(self.totals.sums())
        row = NodeRow(self.node, self.profile, self.drain, self.totals, self.spoke_at, self.removed, self.metered)
        return Row("nodes", (self.node,), msgspec.msgpack.encode(row))


decode_node = msgspec.msgpack.Decoder(NodeRow).decode
