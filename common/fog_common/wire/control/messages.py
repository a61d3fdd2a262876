"""Control messages: what daemons, coordinator and fogctl say to each other. msgpack of tagged structs.

Unknown fields are ignored; unknown tags and malformed payloads raise WireError: counted and dropped by the receiver.
What tasks say to each other travels in frames (fog_common.transfer.frames); the tables of both are the contract.
"""

from __future__ import annotations

import re
from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType, field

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
from fog_common.wire.data.inputs import ExampleSummary, Inputs
from fog_common.wire.facts import NodeFacts
from fog_common.wire.security.enrolment import EnrolmentMessage
from fog_common.wire.security.job_key import KeyGrant
from fog_common.wire.security.privacy import NoiseSetting, PrivacyLedgerStates
from fog_common.wire.security.signatures import RequestProof, SealedEnvelope
from fog_common.wire.serving.deployment import Deployment, FileState, ServingState, StoredFile
from fog_common.wire.serving.devices import DeviceTable
from fog_common.wire.types import (
    MAX_FLEET_ITEMS,
    MAX_ITEMS,
    Builtins,
    CertificateBytes,
    CheckpointLabels,
    CounterValues,
    Finite,
    GaugeValues,
    HashOrNone,
    IdOrNone,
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
"""Of a payload; a longer message travels in parts (fog_common.wire.control.fragments)."""
MAX_WARNINGS: Final = 16
MAX_WARNING_LENGTH: Final = 500
"""Characters of one of a node's warnings."""

_TABLE_NAMES_PATTERN: Final = re.compile(r"([a-z0-9][a-z0-9_-]{0,95}\n|\n)*([a-z0-9][a-z0-9_-]{0,95})?")
"""Names of a table, one a line: a pattern for each string would cost ten times as long as the rest of the decoding."""


# -- nodes ---------------------------------------------------------------------------------


class Profile(NodeFacts, frozen=True):
    """The facts of a node as its agent announces them, and what people and the record of refusals read besides."""

    disk_free_bytes: NonNegativeInt = 0
    arch: ShortStr = ""
    python: ShortStr = ""
    libraries: Annotated[dict[ShortStr, ShortStr], Meta(max_length=MAX_ITEMS)] = field(default_factory=dict)
    """Name -> installed version of what a worker computes with."""
    version: ShortStr = ""
    oldest_peer: ShortStr = ""
    """Oldest version of a coordinator with which the agent works."""
    energy_source: ShortStr = ""
    contents: Annotated[tuple[DatasetContents, ...], Meta(max_length=MAX_ITEMS)] = ()
    """Of the data sets here, once they were opened."""
    payload_bytes: NonNegativeInt = 0
    """Longest message that came back from the node's broker, if that silently drops longer ones; 0 = it drops none, as far as is known."""
    rows: RowPolicies = RowPolicies()
    """With whom the node shares rows, by its agent's configuration."""
    certificate: CertificateBytes = b""
    insecure: bool = False
    warnings: Annotated[
        tuple[Annotated[str, Meta(max_length=MAX_WARNING_LENGTH)], ...], Meta(max_length=MAX_WARNINGS)
    ] = ()
    """What the agent finds wrong with its node, each as a sentence with the remedy. They are shown to people, and decide nothing."""
    sd_card: bool = False
    """Its state is on flash memory that wears out."""
    privacy: Literal["real", "simulated"] | UnsetType = UNSET
    """Where its secrets come from. UNSET: the agent is too old for secure aggregation and differential privacy."""
    max_row_share: Ratio | UnsetType = UNSET
    """Its `policy.secure_aggregation.max_row_share`, which the node enforces itself."""


class Presence(Struct, frozen=True, tag="Presence"):
    """Retained; also the will (online=False). The nonce names the connection, so that a stale will is ignored."""

    node: Id
    nonce: ShortStr
    online: bool
    site: IdOrNone = ""
    """Where it can be asked who it is, should the coordinator not know; '' = unknown."""
    stopped: bool = False
    """The agent was asked to stop, and has ended in order."""


class Announce(Struct, frozen=True, tag="Announce"):
    """Agent -> coordinator on every connect and when asked: who I am."""

    node: Id
    nonce: ShortStr
    profile: Profile
    jobs: Annotated[tuple[DesiredJob, ...], Meta(max_length=MAX_ITEMS)] = ()
    """What the agent was told of the jobs that an Identify names."""
    ended_jobs: Annotated[tuple[JobEnd, ...], Meta(max_length=MAX_JOB_ENDS)] = field(default=(), name="ended")
    """The last ends of jobs that the agent was told."""


class TaskState(Struct, frozen=True):
    """One task as its host sees it."""

    task: Task
    since_view: NonNegativeInt = field(name="since")
    """View in which the instance that reports was placed."""
    checkpoint_labels: CheckpointLabels = field(default=(), name="labels")
    """Durable Saves here, oldest first."""
    round: NonNegativeInt = 0
    waiting: Waiting | None = None
    now: Finite = 0.0
    """Job time of this state."""
    history: Annotated[tuple[RoundRecord, ...], Meta(max_length=MAX_FLEET_ITEMS)] = ()
    """Closed rounds newer than the coordinator has confirmed (root only)."""
    finished: bool = False
    reason: Text = field(default="", name="why")
    """Not '' if the task failed."""
    status_note: Text = field(default="", name="note")
    """How it works, for a person: Machine.status_note()."""
    busy: bool = False
    """Something of it is being computed, saved or sent."""
    op_failure: OpFailure | None = field(default=None, name="fault")
    """The op for which it could do nothing in most rounds of this worker; None: all went well."""
    refusing_holders: Annotated[tuple[Id, ...], Meta(max_length=MAX_ITEMS)] = field(default=(), name="refusers")
    """Nodes that were to keep copies of its Saves and did not."""
    serving: ServingState | None = None


class ReplicaState(Struct, frozen=True):
    """Saves of a task of another node that are kept here."""

    task: Task
    checkpoint_labels: CheckpointLabels = field(default=(), name="labels")


class WorkerState(Struct, frozen=True):
    """One worker process as its daemon sees it. phase: queued, starting, ready (preflight passed), refused (problems), exited."""

    job: Id
    incarnation: NonNegativeInt
    phase: ShortStr
    view: NonNegativeInt = 0
    """Placement that the worker has applied."""
    problems: Texts = ()
    tasks: Annotated[tuple[TaskState, ...], Meta(max_length=MAX_FLEET_ITEMS)] = ()
    replicas: Annotated[tuple[ReplicaState, ...], Meta(max_length=MAX_FLEET_ITEMS)] = ()
    sent: BytesByPlane = BytesByPlane()
    received: BytesByPlane = BytesByPlane()
    ideal_bytes: NonNegativeInt = 0
    """Payload of the tensors sent, each counted once per Send or Cast, without headers and repairs."""
    usage: Usage = Usage()
    counters: CounterValues = {}
    """Measured sums since the worker began: op_seconds, rejected_*, repaired_chunks, cpu_seconds …"""
    gauges: GaugeValues = {}
    """Last values: rss_bytes, loss, accuracy, spool_bytes, queue …"""
    waited_s: NonNegativeFloat | None = None
    """For how long it has waited for what `problems` say: since it ended, is queued, cannot save. None: it does not wait."""
    retry_s: NonNegativeFloat | None = None
    """In how many seconds that is tried again; None: something else must happen first."""
    classes: ClassSet | None = None
    """None: it has no data (or has not looked yet)."""
    examples: ExampleSummary | None = None
    """None: as for `classes`, or the coordinator knows."""
    blocks: Annotated[tuple[BlockReport, ...], Meta(max_length=MAX_FLEET_ITEMS)] = ()
    """Of a user's own module, from a worker that owns no data: placement needs them."""
    weights_digest: ShortStr = field(default="", name="weights")
    """Digest of the file that the job begins with (`model.weights`); '' = drawn from the seed, or not looked yet."""
    layout: HashOrNone = ""
    """Digest of names, types and shapes of the model's tensors (fog_common.wire.tensors.layout); '' = not looked yet, or no tensors."""
    age_s: NonNegativeFloat = 0.0
    """Seconds since the worker said all this."""
    start_s: NonNegativeFloat | None = None
    """Seconds from the start of its process until the job was prepared; None: it is not."""
    made_progress: bool = field(default=False, name="advanced")
    """It has done lasting work since it began: a new Save, or ops of two rounds of a task."""
    given_up: bool = False
    """refused: its workers ended too often without lasting work, and the agent starts none any more."""
    submitted_at: NonNegativeFloat = 0.0
    """Of its job, as in DesiredJob; 0 = unknown."""
    partial_table: bool = field(default=False, name="partial")
    """Of its agent's table, as in Placement."""
    fetching: Annotated[tuple[FileState, ...], Meta(max_length=MAX_ITEMS)] = ()
    """Files of the job that the node lacks; set by the agent."""
    challenge: ShortStr = ""
    """Random; the worker of a sealed job takes its first key only from a grant that repeats it, and so is not older than the worker."""
    frozen_digest: ShortStr | UnsetType = field(default=UNSET, name="frozen")
    """Digest of the frozen base that the worker can leave out of the job's weights; see Inputs.frozen."""
    error_details: SealedEnvelope | UnsetType = UNSET
    """The full texts of its newest errors that quote values, for the coordinator alone (fog_common.sealing.error_details)."""
    epsilon_spent: NonNegativeFloat | UnsetType = UNSET
    """By this job on this node, under differential privacy."""
    dp_noise: Annotated[tuple[NoiseSetting, ...], Meta(max_length=MAX_ITEMS)] | UnsetType = UNSET
    """The kinds of noise that the job uses on this node, under differential privacy. They are known before its first training."""
    warnings: Annotated[tuple[Text, ...], Meta(max_length=MAX_WARNINGS)] | UnsetType = UNSET
    """What the user should know although the job goes on. They are shown to people, and decide nothing."""


class Heartbeat(Struct, frozen=True, tag="Heartbeat"):
    """Agent -> coordinator, periodically and at once on a change. desired: number of the last Desired that was applied."""

    node: Id
    nonce: ShortStr
    desired_number: NonNegativeInt = field(default=0, name="desired")
    workers: Annotated[tuple[WorkerState, ...], Meta(max_length=MAX_ITEMS)] = ()
    draining: bool = False
    uptime_s: NonNegativeFloat = 0.0
    gauges: GaugeValues = {}
    counters: CounterValues = {}
    energy_j: CounterValues = {}
    """Joules since the agent began, by source (measured, fitted, modelled). Absent if unknown."""
    site: IdOrNone = ""
    """As in Presence."""
    clock: NonNegativeFloat | UnsetType = UNSET
    """Unix time by the node's wall clock. It is only shown, and decides nothing."""
    retained_jobs: Annotated[tuple[RetainedJob, ...], Meta(max_length=MAX_ITEMS)] = field(default=(), name="held")
    """Tables on the node's disk whose jobs are not among `workers`."""
    privacy_ledgers: PrivacyLedgerStates | UnsetType = field(default=UNSET, name="ledgers")
    term: NonNegativeInt | UnsetType = UNSET
    """The highest that the agent has obeyed."""
    link: LinkReport | UnsetType = UNSET
    slow_interval: bool | UnsetType = field(default=UNSET, name="slow")
    """True: the next heartbeat may take SLOW_HEARTBEAT_S."""


class HeartbeatDelta(Struct, frozen=True, tag="Delta", omit_defaults=True):
    """Agent -> coordinator in place of a Heartbeat (fog_common.wire.control.heartbeat_delta). One that cannot be used is answered with Identify."""

    data: Annotated[bytes, Meta(max_length=MAX_CONTROL_BYTES)] = b""
    """Empty: the node is alive, and has nothing to report."""
    site: IdOrNone = ""
    """As in Presence."""


class Goodbye(Struct, frozen=True, tag="Goodbye"):
    """Agent -> coordinator on SIGTERM or drain: move my tasks, then I go."""

    node: Id
    nonce: ShortStr


# -- jobs ----------------------------------------------------------------------------------


class Placement(Struct, frozen=True):
    """The table of a job's tasks under one view, or the part of it that a node needs (ADR 23). root: task id whose Saves free the spools."""

    job: Id
    view: NonNegativeInt
    root: TaskOrNone
    tasks: Annotated[tuple[Peer, ...], Meta(max_length=MAX_FLEET_ITEMS)]
    buddies: Annotated[dict[ShortStr, ShortStr], Meta(max_length=MAX_FLEET_ITEMS)] = {}
    """task -> node that keeps a copy of its Saves."""
    fetch: Annotated[dict[ShortStr, ShortStr], Meta(max_length=MAX_FLEET_ITEMS)] = {}
    """task -> node to ask for the task's newest Save, when the task was moved there."""
    places: Annotated[dict[ShortStr, tuple[ShortStr, ShortStr]], Meta(max_length=MAX_FLEET_ITEMS)] = {}
    """node -> (site, tier) of nodes named in buddies, fetch and ingress that have no task in the table."""
    stop: Text = ""
    """Not '': the root is to end now with the model as it is (Machine.stop); the reason."""
    ingress: Annotated[dict[ShortStr, ShortStrs], Meta(max_length=MAX_ITEMS)] = {}
    """Peer that has no task in the table -> roles whose tasks it may ask. A peer is named by its user at the broker; tasks answer to that name."""
    terms: Annotated[dict[ShortStr, RowTerms], Meta(max_length=MAX_FLEET_ITEMS)] = {}
    """Node -> on what terms rows move from and to it, where not on any; for a job whose rows move between its nodes with data."""
    partial: bool = False
    """The job may have tasks that this table leaves out."""
    slots: NonNegativeInt = 0
    """Data slots of the whole job; 0: those of `tasks`."""
    base_view: NonNegativeInt | None = None
    """Newest view that all nodes of the job are told; None: `view`."""
    views: Annotated[dict[ShortStr, NonNegativeInt], Meta(max_length=MAX_FLEET_ITEMS)] = {}
    """Node -> view of its table, where that is newer than `base_view`."""
    tree: NonNegativeInt | UnsetType = UNSET
    """In a job whose tree may change while it runs: the view in which the present one was formed."""

    def __post_init__(self) -> None:
        names = {
            name for peer in self.tasks for name in (peer.task, peer.role, peer.node, peer.site, peer.tier, peer.parent)
        }
        names.update(*self.buddies.items(), *self.fetch.items(), *self.places.values())
        if _TABLE_NAMES_PATTERN.fullmatch("\n".join(names)) is None:
            raise ValueError("a name in the table is no id: it would become a topic or a folder")


class DesiredJob(Struct, frozen=True):
    """The part of a job that one node is to run. spec: the job file as builtins (fog_learning.job.sections decodes it)."""

    job: Id
    spec: Builtins
    placement: Placement
    min_incarnation: NonNegativeInt = field(default=0, name="floor")
    """The next worker's incarnation is at least this."""
    stale_incarnation: NonNegativeInt = field(default=0, name="stale")
    """A worker of this incarnation, or of an earlier one, is to be replaced."""
    stored_rounds: NonNegativeInt = field(default=0, name="history_seen")
    """Rounds of the history that the coordinator has durably."""
    age_s: NonNegativeFloat = 0.0
    """Job time already used, for a task that starts without a Save."""
    inputs: Inputs | None = None
    """None: the job has not begun, or has no data."""
    submitted_at: NonNegativeFloat = 0.0
    """Seconds of the coordinator's clock. It tells apart jobs that had the same name one after the other."""
    mac: HashOrNone = field(default="", name="seal")
    """By which the coordinator knows that spec, submitted_at, placement and user are its own, should it have to ask for them."""
    torch_free: bool = field(default=False, name="light")
    """The tasks for which the node's worker starts need no torch."""
    max_payload_bytes: NonNegativeInt = field(default=0, name="payload_bytes")
    """Longest message that the brokers of the job's nodes pass on; 0 = of any length, as far as is known."""
    user: ShortStr = ""
    """Who submitted the job, as the coordinator says; a node's policy may ask for it."""
    delta: Annotated[bytes, Meta(max_length=16 * MAX_CONTROL_BYTES)] = b""
    """Not empty: `placement` has the node's own rows only, and the agent makes the table out of this (fog_common.wire.control.table_delta)."""
    base_mac: HashOrNone = field(default="", name="base")
    """Seal of the table that `delta` changes; '' = it has all rows."""
    files: Annotated[tuple[StoredFile, ...], Meta(max_length=MAX_ITEMS)] = ()
    """Files that the agent fetches before it starts the worker."""
    deployment: Deployment | None = None
    """Of a job that serves. The agent fetches its files while the worker runs."""
    memory_bytes: NonNegativeInt = 0
    """Estimate for the node's worker; 0 = unknown."""
    devices: DeviceTable | None = None
    """Set by the agent for a job that serves."""
    grant: KeyGrant | None = None
    """None: the job is not sealed."""
    pause: PauseRecord | UnsetType = UNSET
    """Set in the table of a paused job, for which no worker starts."""

    @property
    def all_files(self) -> tuple[StoredFile, ...]:
        """The files that the node needs, and may read, for this job; the most urgent first."""
        releases = self.deployment.releases if self.deployment is not None else ()
        return (*self.files, *(file for release in releases for file in release.files))


class Desired(Struct, frozen=True, tag="Desired"):
    """Coordinator -> agent: all that should run there; what is not named stops. Level-triggered: repeated until confirmed."""

    number: NonNegativeInt
    nonce: ShortStr
    """Of the coordinator's process; numbers compare only within one."""
    jobs: Annotated[tuple[DesiredJob, ...], Meta(max_length=MAX_ITEMS)] = ()
    drain_done: bool = field(default=False, name="release")
    """The drain is done: the agent may go."""
    untouched_jobs: ShortStrs = field(default=(), name="untouched")
    """Jobs of which this node knows more than the coordinator: they go on as they are."""
    paused_jobs: ShortStrs = field(default=(), name="paused")
    """Jobs whose Saves stay on the node's disk, however long they have no worker."""
    removed_jobs: Annotated[dict[Id, NonNegativeFloat], Meta(max_length=MAX_ITEMS)] = field(default={}, name="removed")
    """Job -> its `submitted_at`: the node deletes its Saves and logs, but not those of a later job of this name."""
    devices: DeviceTable | None = None
    """For a node that serves; None: the node keeps the table that it has."""
    retained_jobs: Annotated[tuple[DesiredJob, ...], Meta(max_length=MAX_ITEMS)] = field(default=(), name="held")
    """Tables of jobs in `paused_jobs` that the node does not hold yet. It stores them, and starts no worker."""
    ended_jobs: Annotated[tuple[JobEnd, ...], Meta(max_length=MAX_JOB_ENDS)] = field(default=(), name="ended")
    """Ends of jobs of which the node has a worker or a table. It stores them."""
    revoked: bool = False
    """The node is revoked, and stops serving."""
    term: NonNegativeInt | UnsetType = UNSET
    """An agent ignores a lower term than it has obeyed. UNSET: the coordinator is older than terms, and only the nonce counts."""
    link: LinkKind | UnsetType = UNSET
    """As an operator has set it. UNSET: the coordinator is older than this, and needs full heartbeats at the fleet's interval."""


class Probe(Struct, frozen=True, tag="Probe"):
    """Agent -> itself, over the broker: how long so many bytes take."""

    number: NonNegativeInt
    padding: Annotated[bytes, Meta(max_length=MAX_CONTROL_BYTES)] = field(name="filler")


class Identify(Struct, frozen=True, tag="Identify"):
    """Coordinator -> agent: announce yourself again: I do not know you, or these jobs of yours."""

    jobs: ShortStrs = ()


# -- people --------------------------------------------------------------------------------


class Request(Struct, frozen=True, tag="Request"):
    """fogctl -> coordinator. verb and arguments: see fog_common.wire.api.requests; the coordinator checks them."""

    id: ShortStr
    command: ShortStr = field(name="verb")
    arguments: Builtins = {}
    proof: RequestProof | None = None


class Reply(Struct, frozen=True, tag="Reply"):
    """Coordinator -> fogctl. Either body or (exit_code, error); to a signed request, a parcel with such a reply."""

    id: ShortStr
    body: Any = None
    """At the sender the struct that the question names (ApiRequest.reply_type), after decoding its builtins; None with an error."""
    exit_code: NonNegativeInt = 0
    error: Text = ""
    envelope: SealedEnvelope | None = field(default=None, name="parcel")


# -- what no broker takes whole ----------------------------------------------------------------


class MessagePart(Struct, frozen=True, tag="Part"):
    """A piece of the encoding of a longer message; all pieces travel on the topic of the message, in order."""

    id: ShortStr
    """Of the message; unique per sender."""
    index: NonNegativeInt
    """0 to count - 1."""
    count: NonNegativeInt
    """Parts of the message, at least 2."""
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
    | Request
    | Reply
    | MessagePart
    | EnrolmentMessage
)

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[ControlMessage] = msgspec.msgpack.Decoder(ControlMessage)


def encode(message: ControlMessage) -> bytes:
    return _encoder.encode(message)


def decode(payload: bytes | bytearray | memoryview, limit_bytes: int = MAX_CONTROL_BYTES) -> ControlMessage:
    """The message in `payload`; WireError (malformed, unknown_tag) or TooLarge for anything else."""
    if len(payload) > limit_bytes:
        raise TooLarge(len(payload), limit_bytes, "control message")
    try:
        return _decoder.decode(payload)
    except msgspec.ValidationError as error:
        raise WireError(f"control message: {error}", _classify_validation_error(str(error))) from None
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise WireError(f"control message: {error}") from None


def _classify_validation_error(text: str) -> str:
    """Kind of a ValidationError: a message of another version, a value outside its type's alphabet or range, or anything else."""
    if text.endswith("`$.type`") and "Invalid value" in text:
        return "unknown_tag"
    return (
        "bad_value"
        if any(phrase in text for phrase in ("matching regex", "of length", "` >= ", "` <= ", "` > "))
        else "malformed"
    )
