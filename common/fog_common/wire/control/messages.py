"""The control messages that agents, the coordinator and fogctl (the CLI) exchange, as tagged structs in msgpack.

An agent introduces itself with `Announce` and reports its state in each `Heartbeat`. The coordinator sends it
`Desired`, the full description of what should run on the node. fogctl sends a `Request` and gets a `Reply`. Messages
between tasks are not defined here, because they travel in frames (see `fog_common.transfer.frames`).

A *table* is a job's `Placement`, and *job time* is the number of seconds for which a job has run.

Unknown fields are ignored. An unknown tag or a malformed payload raises WireError, and the receiver counts and drops
it. `field(name=…)` gives a field's name on the wire, which must not change.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import cache
from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType, field
from msgspec.structs import replace

from fog_common.errors import TooLarge, WireError
from fog_common.ids import Id
from fog_common.wire.byte_counters import BytesByPlane
from fog_common.wire.control.link_report import LinkKind, LinkReport
from fog_common.wire.control.logs import LogChunk, LogQuery
from fog_common.wire.control.op_failures import OpFailure
from fog_common.wire.control.peers import Peer
from fog_common.wire.control.preflight_findings import BlockReport, ClassSet
from fog_common.wire.control.retained_jobs import MAX_JOB_ENDS, JobEnd, PauseRecord, RetainedJob
from fog_common.wire.control.task_progress import RoundRecord, Waiting
from fog_common.wire.control.usage import Usage
from fog_common.wire.data.consent import RowPolicies, RowTerms
from fog_common.wire.data.contents import DatasetContents
from fog_common.wire.data.data_stats import StatsAnswer, StatsQuery
from fog_common.wire.data.examples import ExampleAnswer, ExampleQuery
from fog_common.wire.data.inputs import ExampleSummary, Inputs
from fog_common.wire.data.recordings import RecordingAnswer, RecordingQuery
from fog_common.wire.facts import NodeFacts
from fog_common.wire.protocol import PROTOCOL, OtherProtocol
from fog_common.wire.security.enrolment import EnrolmentMessage
from fog_common.wire.security.job_key import KeyGrant
from fog_common.wire.security.privacy import NoiseSetting, PrivacyLedgerStates
from fog_common.wire.security.revoked_operators import RevokedOperators
from fog_common.wire.security.signatures import RequestProof, SealedEnvelope
from fog_common.wire.serving.alarms import AlarmReceipt, AlarmReport
from fog_common.wire.serving.deployment import Deployment, FileState, ServingState, StoredFile
from fog_common.wire.serving.devices import DeviceTable
from fog_common.wire.serving.shared_memory import SharedParts
from fog_common.wire.serving.sources import MAX_SOURCES, AnnouncedFilters, SourceKind, SourceState
from fog_common.wire.serving.takeover import NamedSource, RoleStates
from fog_common.wire.types import (
    Builtins,
    CertificateBytes,
    CheckpointLabels,
    CounterValues,
    Finite,
    FleetItems,
    FleetItemsBy,
    GaugeValues,
    HashOrNone,
    IdOrNone,
    Items,
    ItemsBy,
    NonNegativeFloat,
    NonNegativeInt,
    Ratio,
    ShortStr,
    ShortStrs,
    Task,
    TaskOrNone,
    Text,
    Texts,
)

MAX_CONTROL_BYTES: Final = 1_000_000
"""The size limit of one payload. A longer message travels in parts (see `fog_common.wire.control.fragments`)."""
MAX_WARNINGS: Final = 16
MAX_WARNING_LENGTH: Final = 500

_TABLE_NAMES_PATTERN: Final = re.compile(r"([a-z0-9][a-z0-9_-]{0,95}\n|\n)*([a-z0-9][a-z0-9_-]{0,95})?")
"""Matches all names of a table at once, one per line. Matching each string separately would take ten times as long as
the rest of the decoding.
"""


# -- nodes ---------------------------------------------------------------------------------


class Profile(NodeFacts, frozen=True):
    """Everything that an agent announces about its node: the facts for placement, its software and its policies."""

    disk_free_bytes: NonNegativeInt = 0
    arch: ShortStr = ""
    python: ShortStr = ""
    libraries: ItemsBy[ShortStr, ShortStr] = field(default_factory=dict)
    """The installed version of each library that a worker computes with, by name."""
    version: ShortStr = ""
    energy_source: ShortStr = ""
    """Where the node's energy figures come from."""
    contents: Items[DatasetContents] = ()
    """A description of each of the node's data sets, once it has been opened."""
    payload_bytes: NonNegativeInt = 0
    """The longest message that came back from the node's broker, if the broker silently drops longer ones. It is 0 if
    no such limit is known.
    """
    rows: RowPolicies = RowPolicies()
    """The nodes with which this one shares rows of data, according to its agent's configuration."""
    certificate: CertificateBytes = b""
    insecure: bool = False
    """The agent allows connections without TLS, and jobs that are not sealed."""
    warnings: Annotated[
        tuple[Annotated[str, Meta(max_length=MAX_WARNING_LENGTH)], ...], Meta(max_length=MAX_WARNINGS)
    ] = ()
    """Problems that the agent has found on its node, each as a sentence with the remedy. They are only displayed."""
    sd_card: bool = False
    """The agent's state is on flash memory that wears out."""
    privacy: Literal["real", "simulated"] | UnsetType = UNSET
    """Whether the secret randomness for secure aggregation and differential privacy is real, or simulated from a seed."""
    max_row_share: Ratio | UnsetType = UNSET
    """The largest fraction of the training rows in a securely aggregated sum that may come from this node. The node
    enforces this itself.
    """
    sources: Annotated[dict[Id, SourceKind], Meta(max_length=MAX_SOURCES)] | UnsetType = UNSET
    """The node's cameras and sensors, by name. It is unset if there are none."""
    event_brokers: Annotated[tuple[Id, ...], Meta(max_length=MAX_SOURCES)] | UnsetType = UNSET
    """The names of the site's brokers on which the node may publish events. It is unset if there are none."""
    recordings: Items[Id] | UnsetType = UNSET
    """The names of the data sets that the node has recorded or is recording. It is unset if there are none."""
    cas: Annotated[tuple[ShortStr, ...], Meta(max_length=2)] | UnsetType = UNSET
    """The ids of the CAs that the node trusts, the newest first. It is unset without a certificate."""
    disk_id: ShortStr | UnsetType = UNSET
    """A random id of the agent's state folder. It is unset if the agent cannot tell."""
    blind_recordings: Items[Id] | UnsetType = UNSET
    """Those of `recordings` whose source gave nothing usable for most of the time. It is unset if there are none."""
    evidence_viewers: Items[Id] | UnsetType = UNSET
    """The operators who may see the evidence of alarms. It is unset unless the node has `policy.alarms`."""
    source_topics: Annotated[dict[Id, AnnouncedFilters], Meta(max_length=MAX_SOURCES)] | UnsetType = UNSET
    """The topic filters of the node's sensors, by name, except those with very many or long ones."""
    named_sources: Annotated[dict[Id, NamedSource], Meta(max_length=MAX_SOURCES)] | UnsetType = UNSET
    has_read_only_disk: bool | UnsetType = UNSET
    """The node can only go on serving the versions that it has. It is unset while the disk can be written."""

    @property
    def reports_alarms(self) -> bool:
        return self.evidence_viewers is not UNSET


class Presence(Struct, frozen=True, tag="Presence"):
    """A retained message that says whether a node is online. With `online=False` it is also the MQTT last will.

    The nonce identifies the connection, so that the will of an earlier connection is ignored.
    """

    node: Id
    nonce: ShortStr
    online: bool
    site: IdOrNone = ""
    """The site (the local network, which is part of a node's topics) at which a coordinator that does not know the node
    can reach it. It is empty if unknown.
    """
    stopped: bool = False
    """The agent was asked to stop, and has shut down cleanly."""


class Announce(Struct, frozen=True, tag="Announce"):
    """An agent's introduction to the coordinator, sent on every connect and in answer to `Identify`."""

    node: Id
    nonce: ShortStr
    profile: Profile
    jobs: Items[DesiredJob] = ()
    """The agent's stored copies of the jobs that an `Identify` has asked for."""
    ended_jobs: Annotated[tuple[JobEnd, ...], Meta(max_length=MAX_JOB_ENDS)] = field(default=(), name="ended")
    """The most recent notices of ended jobs that the agent has received."""
    revoked_operators: RevokedOperators | UnsetType = UNSET
    """The list that the agent has stored."""
    protocol: NonNegativeInt = PROTOCOL


class TaskState(Struct, frozen=True):
    """The state of one task, as reported by the worker that runs it."""

    task: Task
    since_view: NonNegativeInt = field(name="since")
    """The view in which this instance of the task was placed."""
    checkpoint_labels: CheckpointLabels = field(default=(), name="labels")
    """The numbers that identify the task's durable checkpoints on this node, oldest first."""
    round: NonNegativeInt = 0
    waiting: Waiting | None = None
    now: Finite = 0.0
    """The job time at which this state was recorded."""
    history: FleetItems[RoundRecord] = ()
    """The closed rounds that the coordinator has not confirmed yet. Only the root task reports them."""
    finished: bool = False
    reason: Text = field(default="", name="why")
    """Why the task failed. It is empty if it has not failed."""
    status_note: Text = field(default="", name="note")
    """The task's own description, for the user, of how it operates."""
    busy: bool = False
    """The task has a computation, a checkpoint or a message in progress."""
    op_failure: OpFailure | None = field(default=None, name="fault")
    """The op whose failures have cost the task the most rounds in this worker, or None if no round was lost."""
    refusing_holders: Items[Id] = field(default=(), name="refusers")
    """The nodes that should hold replicas of the task's checkpoints, but have refused them."""
    serving: ServingState | None = None


class ReplicaState(Struct, frozen=True):
    """The checkpoints that this node holds as replicas for a task on another node."""

    task: Task
    checkpoint_labels: CheckpointLabels = field(default=(), name="labels")


class WorkerState(Struct, frozen=True):
    """The state of one worker process, as its agent reports it.

    `phase` is `queued`, `starting`, `ready` (the checks of data, code and resources have passed), `refused` (see
    `problems`) or `exited`.
    """

    job: Id
    incarnation: NonNegativeInt
    phase: ShortStr
    view: NonNegativeInt = 0
    problems: Texts = ()
    tasks: FleetItems[TaskState] = ()
    replicas: FleetItems[ReplicaState] = ()
    sent: BytesByPlane = BytesByPlane()
    received: BytesByPlane = BytesByPlane()
    """`sent` and `received` count payload bytes by route: up, down, within a site, broadcast or control."""
    ideal_bytes: NonNegativeInt = 0
    """The bytes of the tensors sent, counted once per message or broadcast, without headers and retransmissions."""
    usage: Usage = Usage()
    counters: CounterValues = {}
    """Totals since the worker started, such as `op_seconds`, `rejected_*`, `repaired_chunks` and `cpu_seconds`."""
    gauges: GaugeValues = {}
    """The latest values of gauges such as `rss_bytes`, `loss`, `accuracy` and `queue`."""
    waited_s: NonNegativeFloat | None = None
    """How long the worker has been blocked by `problems`: since it exited, was queued or failed to write a checkpoint.
    It is None if the worker is not waiting.
    """
    retry_s: NonNegativeFloat | None = None
    """The seconds until the next attempt, or None if something else must happen first."""
    classes: ClassSet | None = None
    """The classes in the worker's data. It is None if the worker has no data, or has not read it yet."""
    examples: ExampleSummary | None = None
    """A summary of the worker's examples. It is None in the same cases as `classes`, and once the coordinator has it.
    """
    blocks: FleetItems[BlockReport] = ()
    """The blocks of a custom model, which are the runs of layers between which placement may split it. A worker without
    data reports them.
    """
    weights_digest: ShortStr = field(default="", name="weights")
    """The digest of the job's initial weights (`model.weights`). It is empty if they come from the seed, or have not
    been read yet.
    """
    layout: HashOrNone = ""
    """The digest of the names, types and shapes of the model's tensors (see `fog_common.wire.tensors.layout`). It is
    empty if there are none, or they have not been read yet.
    """
    age_s: NonNegativeFloat = 0.0
    """The seconds since the worker reported this state."""
    start_s: NonNegativeFloat | None = None
    """The seconds from the start of the process until the job was prepared, or None if it is not prepared yet."""
    made_progress: bool = field(default=False, name="advanced")
    """The worker has written a new checkpoint since it started, or has run ops in two rounds of one task."""
    given_up: bool = False
    """The job's workers have exited too often without progress, so the agent starts no more. The phase is `refused`."""
    submitted_at: NonNegativeFloat = 0.0
    """The job's `DesiredJob.submitted_at`, or 0 if it is unknown."""
    partial_table: bool = field(default=False, name="partial")
    """`Placement.partial` of the agent's table."""
    fetching: Items[FileState] = ()
    """The job's files that the node still lacks. The agent sets this."""
    challenge: ShortStr = ""
    """A random value. The worker of a sealed job accepts its first key only if the coordinator's `KeyGrant` repeats the
    value, which proves that the grant is not older than the worker.
    """
    frozen_digest: ShortStr | UnsetType = field(default=UNSET, name="frozen")
    """The digest of the model's frozen weights, which the worker can leave out of messages and checkpoints."""
    error_details: SealedEnvelope | UnsetType = UNSET
    """The full texts of the latest errors that quote data, encrypted for the coordinator (see
    `fog_common.sealing.error_details`).
    """
    epsilon_spent: NonNegativeFloat | UnsetType = UNSET
    """The differential-privacy budget that this job has spent on this node."""
    dp_noise: Items[NoiseSetting] | UnsetType = UNSET
    """The noise settings that the job uses on this node for differential privacy. They are known before it trains."""
    warnings: Annotated[tuple[Text, ...], Meta(max_length=MAX_WARNINGS)] | UnsetType = UNSET
    """What the user should know although the job continues. These texts are only displayed."""
    sources: Annotated[tuple[SourceState, ...], Meta(max_length=MAX_SOURCES)] | UnsetType = UNSET
    """The cameras and sensors that feed the job's model on this node."""
    has_own_process: bool | UnsetType = UNSET
    """Set by a serving worker outside the shared process, for which `DesiredJob.shared_memory` saves nothing."""
    role_states: RoleStates | UnsetType = UNSET
    """For each source in `Deployment.machine_roles`. One that only stands by is not among `sources`."""

    def with_serving(self, change: Callable[[ServingState], ServingState]) -> WorkerState:
        """Return the state with `change` applied to the report of each task that serves a model."""
        tasks = (replace(task, serving=change(task.serving)) if task.serving else task for task in self.tasks)
        return replace(self, tasks=tuple(tasks))


class Heartbeat(Struct, frozen=True, tag="Heartbeat"):
    """An agent's report to the coordinator, sent periodically and immediately after a change.

    `desired_number` is the number of the last `Desired` that the agent has applied, and so acknowledges it.
    """

    node: Id
    nonce: ShortStr
    desired_number: NonNegativeInt = field(default=0, name="desired")
    workers: Items[WorkerState] = ()
    draining: bool = False
    """The node is being drained: its tasks are moving to other nodes."""
    uptime_s: NonNegativeFloat = 0.0
    gauges: GaugeValues = {}
    counters: CounterValues = {}
    energy_j: CounterValues = {}
    """Joules since the agent began, by source: measured, fitted (a corrected sensor) or modelled. Absent if unknown.
    """
    site: IdOrNone = ""
    """As in Presence."""
    clock: NonNegativeFloat | UnsetType = UNSET
    """Unix time by the node's wall clock. It is only shown, and decides nothing."""
    retained_jobs: Items[RetainedJob] = field(default=(), name="held")
    """The jobs that have a table on the node's disk, but are not among `workers`."""
    privacy_ledgers: PrivacyLedgerStates | UnsetType = field(default=UNSET, name="ledgers")
    """The differential-privacy budget that each of the node's data sets has spent."""
    term: NonNegativeInt | UnsetType = UNSET
    """The highest coordinator term that the agent has obeyed (see `Desired.term`)."""
    link: LinkReport | UnsetType = UNSET
    slow_interval: bool | UnsetType = field(default=UNSET, name="slow")
    """If true, the next heartbeat may take as long as `SLOW_HEARTBEAT_S`."""


class HeartbeatDelta(Struct, frozen=True, tag="Delta", omit_defaults=True):
    """A compressed heartbeat (see `fog_common.wire.control.heartbeat_delta`).

    If the coordinator cannot expand it, it answers with `Identify`.
    """

    data: Annotated[bytes, Meta(max_length=MAX_CONTROL_BYTES)] = b""
    """The compressed heartbeat. It is empty if the node is alive but has nothing to report."""
    site: IdOrNone = ""
    """As in Presence."""


class Goodbye(Struct, frozen=True, tag="Goodbye"):
    """An agent's request, on SIGTERM or a drain, that the coordinator move its tasks away so that it can exit."""

    node: Id
    nonce: ShortStr


# -- jobs ----------------------------------------------------------------------------------


class Placement(Struct, frozen=True):
    """The table that says where a job's tasks run in one view, or the part of it that one node needs (ADR 23)."""

    job: Id
    view: NonNegativeInt
    root: TaskOrNone
    tasks: FleetItems[Peer]
    buddies: FleetItemsBy[ShortStr, ShortStr] = {}
    """Maps a task to its replica holder, the node that keeps a copy of the task's checkpoints."""
    fetch: FleetItemsBy[ShortStr, ShortStr] = {}
    """Maps a task that has moved to the node from which it fetches its newest checkpoint."""
    places: FleetItemsBy[ShortStr, tuple[ShortStr, ShortStr]] = {}
    """The (site, tier) of each node that `buddies`, `fetch` or `ingress` names, but that has no task in the table."""
    stop: Text = ""
    """If not empty, the reason for which the root must finish now with the current model."""
    ingress: ItemsBy[ShortStr, ShortStrs] = {}
    """Maps a client that has no task in the table to the roles to which it may send requests. A client is named by its
    user at the broker, and tasks reply to that name.
    """
    terms: FleetItemsBy[ShortStr, RowTerms] = {}
    """The restrictions on moving training examples from and to a node, for each node that has any. Only a job that
    moves examples between nodes has them.
    """
    partial: bool = False
    """The job may have tasks that this table leaves out."""
    slots: NonNegativeInt = 0
    """The number of slots (numbered parts of the training data) in the entire job. 0 means that `tasks` has them all.
    """
    base_view: NonNegativeInt | None = None
    """The newest view that is sent to all nodes of the job. None means `view`."""
    views: FleetItemsBy[ShortStr, NonNegativeInt] = {}
    """The view of each node's table, where that is newer than `base_view`."""
    tree: NonNegativeInt | UnsetType = UNSET
    """The view in which the current aggregation tree was formed, in a job whose tree may change while it runs."""

    def __post_init__(self) -> None:
        names = {
            name for peer in self.tasks for name in (peer.task, peer.role, peer.node, peer.site, peer.tier, peer.parent)
        }
        names.update(*self.buddies.items(), *self.fetch.items(), *self.places.values())
        if _TABLE_NAMES_PATTERN.fullmatch("\n".join(names)) is None:
            raise ValueError("a name in the table is no id: it would become a topic or a folder")


class DesiredJob(Struct, frozen=True):
    """The part of a job that one node must run.

    `spec` is the job file as built-in types, which `fog_learning.job.sections` decodes.
    """

    job: Id
    spec: Builtins
    placement: Placement
    min_incarnation: NonNegativeInt = field(default=0, name="floor")
    """The next worker's incarnation is at least this."""
    stale_incarnation: NonNegativeInt = field(default=0, name="stale")
    """A worker of this incarnation, or of an earlier one, is to be replaced."""
    stored_rounds: NonNegativeInt = field(default=0, name="history_seen")
    """The number of rounds of the history that the coordinator has stored durably."""
    age_s: NonNegativeFloat = 0.0
    """The job time that has already passed, for a task that starts without a checkpoint."""
    inputs: Inputs | None = None
    """The model's inputs and outputs. It is None if the job has not begun, or has no data."""
    submitted_at: NonNegativeFloat = 0.0
    """The time of submission by the coordinator's clock. It distinguishes successive jobs with the same name."""
    mac: HashOrNone = field(default="", name="seal")
    """Authenticates `spec`, `submitted_at`, `placement` and `user`, so that the coordinator can trust them if it has to
    recover them from the node.
    """
    torch_free: bool = field(default=False, name="light")
    """The tasks for which the node's worker starts need no torch."""
    max_payload_bytes: NonNegativeInt = field(default=0, name="payload_bytes")
    """The longest message that the brokers of the job's nodes pass on, or 0 if no limit is known."""
    user: ShortStr = ""
    """The user who submitted the job, according to the coordinator. A node's policy may check it."""
    delta: Annotated[bytes, Meta(max_length=16 * MAX_CONTROL_BYTES)] = b""
    """If not empty, the table encoded as its difference from an earlier one (see
    `fog_common.wire.control.table_delta`). `placement` then has only the node's own tasks.
    """
    base_mac: HashOrNone = field(default="", name="base")
    """The MAC of the table to which `delta` applies. It is empty if the delta has all tasks."""
    files: Items[StoredFile] = ()
    """Files that the agent fetches before it starts the worker."""
    deployment: Deployment | None = None
    """What a serving job must serve. The agent fetches its files while the worker runs."""
    memory_bytes: NonNegativeInt = 0
    """The estimated memory of the node's worker, or 0 if it is unknown."""
    devices: DeviceTable | None = None
    """The devices (MQTT clients without an agent) that may send requests to a serving job. The agent sets this."""
    grant: KeyGrant | None = None
    """The job's encryption key for this node, or None if the job is not sealed."""
    pause: PauseRecord | UnsetType = UNSET
    """Set if the job is paused, so that no worker starts."""
    shared_memory: SharedParts | UnsetType = UNSET
    """Set if the job serves only models that foglearn built, so that it runs in the node's shared process. These parts
    of `memory_bytes` then count once for all such jobs. It is outside a grant's signature.
    """

    @property
    def entry_deployment(self) -> Deployment | None:
        """The deployment, if the node takes requests for it. A helper only computes some layers for other nodes."""
        return None if self.deployment is None or self.deployment.is_helper else self.deployment

    @property
    def all_files(self) -> tuple[StoredFile, ...]:
        """The files that the node needs, and may read, for this job; the most urgent first."""
        releases = self.deployment.releases if self.deployment is not None else ()
        return (*self.files, *(file for release in releases for file in release.files))


class Desired(Struct, frozen=True, tag="Desired"):
    """The coordinator's full description of what should run on a node. Any job that it does not name stops.

    It describes a state and not a change, and is repeated until a heartbeat confirms its `number`.
    """

    number: NonNegativeInt
    nonce: ShortStr
    """Identifies the coordinator's process. Values of `number` are comparable only within one process."""
    jobs: Items[DesiredJob] = ()
    drain_done: bool = field(default=False, name="release")
    """The drain is complete, so the agent may exit."""
    untouched_jobs: ShortStrs = field(default=(), name="untouched")
    """The jobs about which this node knows more than the coordinator. They continue unchanged."""
    paused_jobs: ShortStrs = field(default=(), name="paused")
    """The jobs whose checkpoints stay on the node's disk, however long they have no worker."""
    removed_jobs: ItemsBy[Id, NonNegativeFloat] = field(default={}, name="removed")
    """Maps each removed job to its `submitted_at`. The node deletes its checkpoints and logs, but not those of a later
    job with the same name.
    """
    devices: DeviceTable | None = None
    """The devices that may send requests to a serving node. With None, the node keeps its current list."""
    retained_jobs: Items[DesiredJob] = field(default=(), name="held")
    """The jobs in `paused_jobs` whose tables the node does not hold yet. It stores them, and starts no worker."""
    ended_jobs: Annotated[tuple[JobEnd, ...], Meta(max_length=MAX_JOB_ENDS)] = field(default=(), name="ended")
    """Notices of ended jobs for which the node has a worker or a table. The node stores them."""
    revoked: bool = False
    """The node is banned from working for this coordinator, and stops serving."""
    term: NonNegativeInt | UnsetType = UNSET
    """A counter that rises with each start or takeover of a coordinator. An agent ignores a lower term than it has
    obeyed.
    """
    link: LinkKind = "normal"
    """The kind of link, normal or metered, that an operator has set."""
    revoked_operators: RevokedOperators | UnsetType = UNSET
    """It is unset if no operator is revoked, and once the node has confirmed a Desired with this list."""
    protocol: NonNegativeInt = PROTOCOL


class Probe(Struct, frozen=True, tag="Probe"):
    """A message that an agent sends to itself through the broker, to time a payload of a given size."""

    number: NonNegativeInt
    padding: Annotated[bytes, Meta(max_length=MAX_CONTROL_BYTES)]


class Identify(Struct, frozen=True, tag="Identify"):
    """The coordinator's request that an agent announce itself again, because the node or these jobs are unknown."""

    jobs: ShortStrs = ()


# -- operators -----------------------------------------------------------------------------


class Request(Struct, frozen=True, tag="Request"):
    """A request from fogctl to the coordinator, which validates it against `fog_common.wire.api.requests`."""

    id: ShortStr
    command: ShortStr = field(name="verb")
    arguments: Builtins = {}
    proof: RequestProof | None = None
    """The operator's signature."""
    protocol: NonNegativeInt = PROTOCOL


class Reply(Struct, frozen=True, tag="Reply"):
    """The coordinator's reply to fogctl, with either a `body`, or an `exit_code` and an `error`.

    The reply to a signed request is encrypted, and travels in the `envelope` of an outer reply.
    """

    id: ShortStr
    body: Any = None
    """The sender sets an instance of `ApiRequest.reply_type`, and the receiver gets it as built-in types. It is None
    after an error.
    """
    exit_code: NonNegativeInt = 0
    error: Text = ""
    envelope: SealedEnvelope | None = None
    protocol: NonNegativeInt = PROTOCOL


# -- messages in parts ---------------------------------------------------------------------


class MessagePart(Struct, frozen=True, tag="Part"):
    """One part of a message that is too long for a broker. The parts travel in order on the message's topic."""

    id: ShortStr
    """The id of the message, which is unique per sender."""
    index: NonNegativeInt
    """The position of this part, from 0 to `count - 1`."""
    count: NonNegativeInt
    """The number of parts of the message, which is at least 2."""
    data: Annotated[bytes, Meta(max_length=MAX_CONTROL_BYTES)]


ControlMessage = (
    Presence
    | Announce
    | Heartbeat
    | HeartbeatDelta
    | Goodbye
    | Desired
    | Identify
    | Probe
    | LogQuery
    | LogChunk
    | StatsQuery
    | StatsAnswer
    | RecordingQuery
    | RecordingAnswer
    | ExampleQuery
    | ExampleAnswer
    | AlarmReport
    | AlarmReceipt
    | Request
    | Reply
    | MessagePart
    | EnrolmentMessage
)

_NUMBERED_TAGS: Final = frozenset({"Announce", "Desired", "Request", "Reply"})


class _Header(Struct):
    type: str = ""
    protocol: int = 0


_encoder = msgspec.msgpack.Encoder()
_decode_header = msgspec.msgpack.Decoder(_Header).decode


@cache
def _decoder(replies_only: bool) -> msgspec.msgpack.Decoder[ControlMessage]:
    """Make a decoder on first use, since that of all messages takes longer than a short command of fogctl."""
    return msgspec.msgpack.Decoder(Reply | MessagePart if replies_only else ControlMessage)


def encode(message: ControlMessage) -> bytes:
    return _encoder.encode(message)


def decode(
    payload: bytes | bytearray | memoryview, limit_bytes: int = MAX_CONTROL_BYTES, replies_only: bool = False
) -> ControlMessage | OtherProtocol:
    """Decode a control message. With `replies_only`, only a `Reply` and its parts are known.

    Raises:
        WireError: The payload is malformed, has an unknown tag, or is longer than `limit_bytes`.
    """
    if len(payload) > limit_bytes:
        raise TooLarge(len(payload), limit_bytes, "control message")
    try:
        header = _decode_header(payload)
        if header.protocol != PROTOCOL and header.type in _NUMBERED_TAGS:
            return msgspec.msgpack.decode(payload, type=OtherProtocol)
        return _decoder(replies_only).decode(payload)
    except msgspec.ValidationError as error:
        raise WireError(f"control message: {error}", _classify_validation_error(str(error))) from None
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise WireError(f"control message: {error}") from None


def _classify_validation_error(text: str) -> str:
    """Return the reason under which a ValidationError is counted.

    `unknown_tag` suggests another version of foglearn, and `bad_value` is a value outside its range or pattern.
    """
    if text.endswith("`$.type`") and "Invalid value" in text:
        return "unknown_tag"
    if any(phrase in text for phrase in ("matching regex", "of length", "` >= ", "` <= ", "` > ")):
        return "bad_value"
    return "malformed"
