"""The coordinator's replies to operators about single nodes and about the fleet.

Times are seconds of the coordinator's clock. `now` is the time of a reply, and `since` the time at which a node entered
its state. A node that is draining hands its tasks to other nodes, and one that is revoked is banned from the fleet.
"""

from __future__ import annotations

from msgspec import UNSET, Struct, UnsetType

from fog_common.wire.api.jobs import BudgetUse, Energy, JobSummary, SourceInfo
from fog_common.wire.control.link_report import LinkReport
from fog_common.wire.control.messages import Profile
from fog_common.wire.security.privacy import PrivacyLedgerStates
from fog_common.wire.serving.sources import SourceState


class Pong(Struct, frozen=True, kw_only=True):
    """The reply to `ping`, which summarises the health of the coordinator and its fleet."""

    now: float
    nonce: str
    """Identifies the coordinator's process, and changes when it restarts."""
    version: str
    started_at: float | None
    nodes: int
    nodes_online: int
    jobs_active: int
    denied: tuple[str, ...]
    """The coordinator's subscriptions that the broker has refused."""
    unknown: tuple[str, ...] = ()
    """Warnings about unknown jobs, such as 'pi-1 runs digits, which this coordinator does not know: …'."""
    open: tuple[str, ...] = ()
    """Who is let in without a check: `nodes`, `operators` or both. That happens if the coordinator's configuration has
    no section of that name.
    """
    troubles: tuple[str, ...] = ()
    """The problems that nodes have found with their configuration and their brokers, one line each."""
    clocks: dict[str, float] = {}
    """The seconds by which each online node's wall clock is ahead of the coordinator's."""
    disk: str = ""
    """What the coordinator cannot store, and the remedy. It also appears in `troubles`."""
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
    """The agent's labels, overridden by those of `fogctl node set --label`."""
    disk_free_bytes: int | None = None
    """The free space in the agent's state folder, or null if it is unknown."""
    certificate_ends_at: float | None = None
    """When the node's certificate expires, or null if it has announced no valid one."""
    admitted: bool = True
    """False if the node gets no work until an operator admits it."""
    exclusion_reason: str | None = None
    """Why the node gets no work even while it is online, such as that it needs an upgrade, or null."""


class NodeList(Struct, frozen=True, kw_only=True):
    now: float
    nodes: tuple[NodeSummary, ...]
    """The nodes, sorted by name."""
    blocked: tuple[str, ...] | UnsetType = UNSET
    """The names that the broker blocks although the journal does not say so, because they were revoked in one that is
    lost. It is absent if the coordinator cannot read the broker's users.
    """


class WorkerInfo(Struct, frozen=True, kw_only=True):
    """The process that runs one job's tasks on a node."""

    job: str
    phase: str
    """One of `queued`, `starting`, `ready` (its checks have passed), `refused` (see `problems`) and `exited`, or
    `offline` while its node is.
    """
    incarnation: int
    """The sequence number of the process, which rises with each restart."""
    view: int
    """The version of the job's placement of tasks on nodes that the worker has applied."""
    problems: tuple[str, ...]
    tasks: tuple[str, ...]
    gauges: dict[str, float]
    counters: dict[str, float]
    provider: str = ""
    """For a serving worker, the execution provider of ONNX Runtime, such as 'cuda'."""
    provider_note: str = ""
    """For a serving worker, why a preferred execution provider is not used."""
    sources: tuple[SourceState, ...] = ()
    """For a serving worker, the present state of the cameras and sensors that feed its model."""


class NodeDetails(NodeSummary, frozen=True, kw_only=True):
    now: float
    profile: Profile
    """The hardware, software and policies that the node's agent has announced."""
    workers: tuple[WorkerInfo, ...]
    gauges: dict[str, float]
    counters: dict[str, float]
    energy_j: dict[str, float]
    """The node's joules by how they were obtained: `measured`, `fitted` (a sensor with a correction) or `modelled`."""
    rights: tuple[str, ...] | None = None
    """What operators allow the node to do, such as `aggregate`. It is null if they have made no record of it."""
    ledgers: PrivacyLedgerStates = ()
    """The differential-privacy budget that each of its data sets has spent, as of its last heartbeat."""
    link: LinkReport | None = None
    """The node's link to its broker, as of the last heartbeat. It is null if none has arrived."""
    memory_reserved_bytes: int = 0
    """What its serving jobs reserve together."""


class NodeRemoved(Struct, frozen=True, kw_only=True):
    node: str
    admitted: bool
    """It may still join: the fleet is open to any node, or the coordinator's configuration lists it."""
    on_disk: tuple[str, ...] = ()
    """What is gone with its disk, in words: tests of confirmed faults, recordings, and other evidence."""


class NodeDrained(Struct, frozen=True, kw_only=True):
    node: str
    state: str
    moving: tuple[str, ...]
    """The tasks that move away, such as 'server of digits'."""


class TreeEntry(Struct, frozen=True, kw_only=True):
    """A task of a job, or a node of the fleet."""

    id: str
    parent: str | None
    """Null for the root."""
    role: str
    """What the task does in its job, such as `server` or `trainer`."""
    node: str
    site: str
    tier: str
    state: str
    slot: int = -1
    """The number of the task's part of the training data, or -1 for none."""
    live: bool = False
    """The task's worker is ready."""
    note: str = ""


class NodeUsage(Struct, frozen=True, kw_only=True):
    """What all tasks of one job have cost on one node."""

    sent_bytes: int
    received_bytes: int
    up_bytes: int
    """The part of the sent bytes that went up to a higher tier."""
    down_bytes: int
    """The part of the received bytes that came down from a higher tier or as a broadcast."""
    joules: float | None
    """The energy, including idle power and preparation."""


class TreeReply(Struct, frozen=True, kw_only=True):
    """The tree of a job's tasks, of a job file as it would be placed now, or of the fleet if `job` is empty."""

    now: float
    job: str
    nodes: tuple[TreeEntry, ...]
    """Parents before children."""
    usage: dict[str, NodeUsage] = {}
    """For a job, the costs on each node."""
    explanation: tuple[str, ...] = ()
    """With `topology: auto`: sentences that explain the tree, based on the current state of the network links."""


class OverviewNode(Struct, frozen=True, kw_only=True):
    """One node in the fleet's overview. A measurement is null if it is unknown."""

    node: str
    state: str
    tier: str
    site: str
    since: float
    draining: bool
    stopped: bool = False
    """The node is offline because its agent was shut down cleanly."""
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
    """Payload bytes by route: `up` and `down` between tiers, `d2d` within a site, and `cast` for broadcasts."""

    up: int = 0
    down: int = 0
    d2d: int = 0
    cast: int = 0


class OverviewJob(JobSummary, frozen=True, kw_only=True):
    recent: dict[str, tuple[float | None, ...]]
    """The values of each of the job's primary metrics in the last rounds, with null for a round that was not evaluated.
    """
    bytes: PlaneBytes
    energy_j: Energy
    budgets: tuple[BudgetUse, ...]
    sources: tuple[SourceInfo, ...] = ()
    """For a model that combines the features of several nodes, the data sources that contribute most and least. It is
    empty if fewer than two have been measured.
    """


class FleetOverview(Struct, frozen=True, kw_only=True):
    now: float
    nodes: tuple[OverviewNode, ...]
    jobs: tuple[OverviewJob, ...]
    jobs_hidden: int
    """The number of further jobs that `jobs` leaves out."""
