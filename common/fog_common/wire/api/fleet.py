"""Replies about nodes and about the whole fleet. Times are seconds of the coordinator's clock."""

from __future__ import annotations

from msgspec import Struct

from fog_common.wire.api.jobs import BudgetUse, Energy, JobSummary, SourceInfo
from fog_common.wire.control.link_report import LinkReport
from fog_common.wire.control.messages import Profile
from fog_common.wire.security.privacy import PrivacyLedgerStates


class Pong(Struct, frozen=True, kw_only=True):
    now: float
    nonce: str
    version: str
    started_at: float | None
    nodes: int
    nodes_online: int
    jobs_active: int
    denied: tuple[str, ...]
    """Subscriptions that the broker refuses the coordinator."""
    unknown: tuple[str, ...] = ()
    """'pi-1 runs digits, which this coordinator does not know: …'."""
    open: tuple[str, ...] = ()
    """Sections that the coordinator's configuration lacks, so that nodes, or operators, are believed whatever they say."""
    troubles: tuple[str, ...] = ()
    """What nodes found out about their configuration and their brokers, one line each."""
    clocks: dict[str, float] = {}
    """Online node -> seconds by which its wall clock is ahead of the coordinator's."""
    disk: str = ""
    """What the coordinator cannot store, and what to do; `troubles` has it too."""
    role: str = ""
    """The role of the operator who asks."""


class NodeSummary(Struct, frozen=True, kw_only=True):
    node: str
    state: str
    """One of `online`, `offline` and `unknown`."""
    since: float
    tier: str
    site: str
    draining: bool
    stopped: bool = False
    """The node is offline because its agent was shut down cleanly."""
    revoked: bool = False
    jobs: tuple[str, ...]
    cores: int
    memory_bytes: int
    memory_free_bytes: int
    torch: bool
    onnx: bool = False
    datasets: tuple[str, ...]
    version: str
    note: str
    """A line for a person, such as what a drain is waiting for or what is wrong with the node."""
    labels: dict[str, str] = {}
    """Those of its agent, and those of `fogctl node set --label` over them."""
    disk_free_bytes: int | None = None
    """In the agent's state folder; null if it is unknown."""
    certificate_ends_at: float | None = None
    """Null: the node has announced no certificate that counts."""


class NodeList(Struct, frozen=True, kw_only=True):
    now: float
    nodes: tuple[NodeSummary, ...]
    """By name."""


class WorkerInfo(Struct, frozen=True, kw_only=True):
    job: str
    phase: str
    incarnation: int
    view: int
    problems: tuple[str, ...]
    tasks: tuple[str, ...]
    gauges: dict[str, float]
    counters: dict[str, float]
    provider: str = ""
    provider_note: str = ""
    """Of a worker that serves, as in ServingNodeInfo."""


class NodeDetails(NodeSummary, frozen=True, kw_only=True):
    now: float
    profile: Profile
    workers: tuple[WorkerInfo, ...]
    gauges: dict[str, float]
    counters: dict[str, float]
    energy_j: dict[str, float]
    rights: tuple[str, ...] | None = None
    """Of its record (fog_common.wire.api.access_control.Right); null: it has none."""
    ledgers: PrivacyLedgerStates = ()
    """The privacy that its data sets have spent, by its last heartbeat."""
    link: LinkReport | None = None
    """By its last heartbeat; null if none has come, or the agent is too old to report it."""


class NodeRemoved(Struct, frozen=True, kw_only=True):
    node: str
    admitted: bool
    """It may still join: the fleet is open, or the coordinator's configuration lists it."""


class NodeDrained(Struct, frozen=True, kw_only=True):
    node: str
    state: str
    moving: tuple[str, ...]
    """'server of digits': tasks that move away."""


class TreeEntry(Struct, frozen=True, kw_only=True):
    """A task of a job, or a node of the fleet."""

    id: str
    parent: str | None
    """Null for the root."""
    role: str
    node: str
    site: str
    tier: str
    state: str
    slot: int = -1
    live: bool = False
    note: str = ""


class NodeUsage(Struct, frozen=True, kw_only=True):
    """What all tasks of one job have cost on one node."""

    sent_bytes: int
    received_bytes: int
    up_bytes: int
    """Of those sent, on the plane `up`."""
    down_bytes: int
    """Of those received, on the planes `down` and `cast`."""
    joules: float | None
    """With idle power and preparation."""


class TreeReply(Struct, frozen=True, kw_only=True):
    """Of a job's tasks, of a job file as it would be placed now, or of the fleet (job '')."""

    now: float
    job: str
    nodes: tuple[TreeEntry, ...]
    """Parents before children."""
    usage: dict[str, NodeUsage] = {}
    """By node, for a job."""
    explanation: tuple[str, ...] = ()
    """With `topology: auto`: sentences that explain the tree, by the links as they are now."""


class OverviewNode(Struct, frozen=True, kw_only=True):
    """Figures are null where unknown."""

    node: str
    state: str
    tier: str
    site: str
    since: float
    draining: bool
    stopped: bool = False
    """Offline, because its agent was stopped in order."""
    revoked: bool = False
    jobs: tuple[str, ...]
    cpu_ratio: float | None = None
    memory_used_bytes: float | None = None
    temperature_celsius: float | None = None
    battery_ratio: float | None = None
    power_watts: float | None = None
    rtt_seconds: float | None = None
    bandwidth_bytes_per_second: float | None = None


class PlaneBytes(Struct, frozen=True, kw_only=True):
    """Payload bytes by plane."""

    up: int = 0
    down: int = 0
    d2d: int = 0
    cast: int = 0


class OverviewJob(JobSummary, frozen=True, kw_only=True):
    recent: dict[str, tuple[float | None, ...]]
    """Headline number -> its values in the last rounds, null where it was not evaluated."""
    bytes: PlaneBytes
    energy_j: Energy
    budgets: tuple[BudgetUse, ...]
    sources: tuple[SourceInfo, ...] = ()
    """The one that adds most and the one that adds least; () where fewer than two are measured."""


class FleetOverview(Struct, frozen=True, kw_only=True):
    now: float
    nodes: tuple[OverviewNode, ...]
    jobs: tuple[OverviewJob, ...]
    jobs_hidden: int
