"""The control API: the requests that operators send to the coordinator, and the type of each reply.

They manage jobs, nodes, and the registry of models, to which versions (`NAME:N`) are pushed.

A request travels as `Request(command, arguments)` on the MQTT topic `ctl/{user}/request~{session}`, where the session
identifies one client of that user. Unknown arguments are refused. The reply goes to the user's topic that ends in
`reply~{session}`, as `Reply(body)` or `Reply(exit_code, error)`. The exit code is that of the CLI: 1 for a failure, 2
for bad input or an unknown name, and 4 for a refusal.

The docstrings of the request classes also describe the operations of the HTTP API.
"""

from __future__ import annotations

from typing import Annotated, Any, ClassVar, Final, Generic, Literal, TypeVar, get_args

from msgspec import UNSET, Meta, Struct, UnsetType

from fog_common.ids import Id
from fog_common.wire.api.access_control import (
    AuditLog,
    NodeLabels,
    NodeRevoked,
    NodeUpdated,
    OperatorRole,
    RevocationList,
    Right,
)
from fog_common.wire.api.alarms import (
    MAX_LISTED_ALARMS,
    MAX_NOTE_CHARS,
    MAX_SILENCE_S,
    Alarm,
    AlarmList,
    Deliveries,
    ForgottenMachines,
    MachineList,
    Verdict,
    WatchList,
    WatchStatus,
)
from fog_common.wire.api.attention import AttentionList
from fog_common.wire.api.authority import CaStatus
from fog_common.wire.api.data_stats import RelayedStats
from fog_common.wire.api.datasets import AnnouncedContents
from fog_common.wire.api.devices import DeviceList
from fog_common.wire.api.enrolment import EnrolmentTokenList
from fog_common.wire.api.files import UploadState
from fog_common.wire.api.fleet import FleetOverview, NodeDetails, NodeDrained, NodeList, NodeRemoved, Pong, TreeReply
from fog_common.wire.api.inference import InferenceRoute
from fog_common.wire.api.jobs import JobList, JobLog, JobRemoved, JobResult, JobStateReply, JobStatus, JobSubmitted
from fog_common.wire.api.logs import RelayedLog, WorkerLog
from fog_common.wire.api.models import (
    ModelDetails,
    ModelList,
    ModelPushed,
    ModelRemoved,
    ModelTagged,
    Provenance,
    VersionTag,
)
from fog_common.wire.api.operators import OperatorList, OperatorsRevoked
from fog_common.wire.api.plans import DryRun
from fog_common.wire.api.recordings import RecordingReport
from fog_common.wire.api.retraining import LoopList, LoopStatus
from fog_common.wire.api.rollouts import RolloutStatus
from fog_common.wire.api.serving import DriftAccepted
from fog_common.wire.api.serving_history import HistorySpan, ServingHistory
from fog_common.wire.control.link_report import LinkKind
from fog_common.wire.control.logs import LineCount, LogCursor
from fog_common.wire.control.preflight_findings import BlockReport
from fog_common.wire.data.data_stats import StatsRequest
from fog_common.wire.data.examples import ExampleOrder, RelayedExamples
from fog_common.wire.data.recordings import RecordingDuration, RecordingOrder
from fog_common.wire.files.modules import ShippedModule
from fog_common.wire.serving.alarms import HoldTime, ThresholdFactor
from fog_common.wire.serving.deployment import Precision, StoredFile
from fog_common.wire.serving.verdicts import GivenVerdict
from fog_common.wire.types import (
    MAX_ITEMS,
    CertificateBytes,
    Hash,
    IdOrNone,
    Items,
    NonNegativeInt,
    ShortBytes,
    ShortStr,
    Tier,
)

ReplyBody = TypeVar("ReplyBody", bound=Struct)
MAX_TOKEN_LIFETIME_S: Final = 30 * 86_400


class ApiRequest(Struct, Generic[ReplyBody], frozen=True, forbid_unknown_fields=True):
    """The base class of requests. Its fields are the command's arguments, and `ReplyBody` is the type of the reply."""

    command: ClassVar[str]
    reply_type: ClassVar[type[Struct]]
    required_role: ClassVar[OperatorRole] = "read"
    """The lowest role that may send the request. A request that needs more than `read` changes something, and is
    recorded in the audit log.
    """

    def __init_subclass__(cls) -> None:
        (cls.reply_type,) = get_args(cls.__orig_bases__[0])  # type: ignore[attr-defined]


class Ping(ApiRequest[Pong], frozen=True):
    command = "ping"


class SubmitJob(ApiRequest[JobSubmitted], frozen=True):
    command, required_role = "job.submit", "submit"
    spec: dict[str, Any]
    """The contents of the job file."""
    token: str = ""
    """An idempotency key: the same token never submits a job twice. It defaults to the request's id."""
    blocks: Items[BlockReport] | UnsetType = UNSET
    """As in `PlanJob`."""


class PlanJob(ApiRequest[DryRun], frozen=True):
    """Plan a job as a dry run, without submitting it."""

    command = "job.plan"
    spec: dict[str, Any]
    blocks: Items[BlockReport] | UnsetType = UNSET
    """The measured blocks of the job's module, without which its costs are not known. This is internal."""


class ListJobs(ApiRequest[JobList], frozen=True):
    command = "job.list"
    active: bool = False
    """Only jobs that have not ended."""


class ReadJob(ApiRequest[JobStatus], frozen=True):
    command = "job.status"
    job: str
    after: int = 0
    """Return the history only for rounds after this one."""


class StopJob(ApiRequest[JobStateReply], frozen=True):
    """Finish a job with its current model, as if it had reached one of its limits. Refused if it has not begun."""

    command, required_role = "job.stop", "submit"
    job: str


class CancelJob(ApiRequest[JobStateReply], frozen=True):
    """Cancel a job. Refused for a job that has finished or failed."""

    command, required_role = "job.cancel", "submit"
    job: str
    keep: bool = False
    """Keep the newest model. A job that has begun then ends once its top aggregator has delivered the model, or
    has failed to stop in time. Otherwise it ends at once.
    """


class PauseJob(ApiRequest[JobStateReply], frozen=True):
    """Pause a job, which ends its workers and frees its nodes but keeps its checkpoints.

    Refused for a job that has ended, or is about to.
    """

    command, required_role = "job.pause", "submit"
    job: str


class ResumeJob(ApiRequest[JobStateReply], frozen=True):
    """Resume a paused job as soon as its nodes are free. Refused for a job that has ended."""

    command, required_role = "job.resume", "submit"
    job: str


class RemoveJob(ApiRequest[JobRemoved], frozen=True):
    """Delete an ended job with its history, log and result, and its files on the nodes."""

    command, required_role = "job.rm", "submit"
    job: str
    discard: str = ""
    """If the job has a trained model, this must be its digest, to confirm that the model may be deleted."""


class ReadLog(ApiRequest[JobLog], frozen=True):
    command = "job.logs"
    job: str
    lines: int = 100
    """The number of events, from 1 to 500."""
    after: int = -1
    """Only events with a higher number."""


class ReadWorkerLog(ApiRequest[WorkerLog], frozen=True):
    """Read a worker's log. Only the job's owner and admins may, because a worker can print its node's data."""

    command = "job.worker_log"
    job: str
    node: str
    lines: LineCount = 100
    after: LogCursor | None = None
    """The `end` of the previous reply. Without it, the last `lines` lines are returned."""


class ReadAgentLog(ApiRequest[RelayedLog], frozen=True):
    """Read the log of a node's agent, encrypted for the caller. This changes nothing, but needs the role `admin`."""

    command = "node.logs"
    node: str
    one_time_key: ShortBytes
    """As in `LogReader`."""
    certificate: CertificateBytes = b""
    lines: LineCount = 100
    after: LogCursor | None = None


class ReadDataStats(ApiRequest[RelayedStats], frozen=True):
    """Ask one node for statistics of a data set.

    This changes nothing, but needs the role `submit`, as a job on the node's data does.
    """

    command = "data.stats"
    node: str
    ask: StatsRequest
    """What the node is to measure."""


class ReadContents(ApiRequest[AnnouncedContents], frozen=True):
    """Read what all nodes have announced about their data sets."""

    command = "data.contents"
    name: str = ""
    """Only this data set."""


class RelayExamples(ApiRequest[RelayedExamples], frozen=True):
    """Pass an encrypted order for examples, labels or events to one node. Repeat the request until it is answered.

    It needs only the role `read`, because the node's policy decides who may see and label its examples.
    """

    command = "examples.relay"
    node: str
    order: ExampleOrder


class ReadRecordings(ApiRequest[RecordingReport], frozen=True):
    """Ask the nodes for their recordings. Repeat the request with the same `token` while nodes are `pending`."""

    command = "data.recordings"
    token: Id
    """A random id for this question."""
    name: IdOrNone = ""
    """Only the recordings of this data set."""
    nodes: tuple[Id, ...] = ()
    """Only these nodes. `tiers`, `sites` and `labels` select nodes too, and all conditions must hold."""
    tiers: tuple[Tier, ...] = ()
    sites: tuple[Id, ...] = ()
    labels: NodeLabels = {}

    def order(self) -> RecordingOrder:
        return RecordingOrder(self.token, "list", self.name)


class ChangeRecording(ApiRequest[RecordingReport], frozen=True):
    """Start to record a source into a data set on each node that has the source, stop that, or delete the recording.

    Repeat the request with the same `token` while nodes are `pending`. It is carried out once.
    """

    command, required_role = "data.record", "submit"
    token: Id
    """A random id for this change."""
    action: Literal["start", "stop", "delete"]
    name: Id
    """The data set."""
    source: IdOrNone = ""
    """For `start`: the camera or sensor."""
    class_name: ShortStr = ""
    """For `start`: the class of all that is recorded."""
    duration_s: RecordingDuration = 0.0
    """For `start`: how long to record."""
    number: NonNegativeInt = 0
    """For `delete`: only this recording of the data set."""
    nodes: tuple[Id, ...] = ()
    """Only these nodes. `tiers`, `sites` and `labels` select nodes too, and all conditions must hold."""
    tiers: tuple[Tier, ...] = ()
    sites: tuple[Id, ...] = ()
    labels: NodeLabels = {}

    def __post_init__(self) -> None:
        self.order()  # checks the fields

    def order(self) -> RecordingOrder:
        return RecordingOrder(
            self.token, self.action, self.name, self.source, self.class_name, self.duration_s, self.number
        )


class FetchResult(ApiRequest[JobResult], frozen=True):
    command = "job.result"
    job: str
    round: str = ""
    """`best` or a number selects the model of an earlier round, if the job kept it. The default is the last round."""


class OpenFile(ApiRequest[StoredFile], frozen=True):
    """Allow the user's session to download a stored file (see `fog_common.files`)."""

    command = "file.open"
    digest: Hash
    session: Id


class PutFile(ApiRequest[UploadState], frozen=True):
    """Start an upload.

    The coordinator fetches the file from the user's session, as long as that keeps polling `file.upload`.
    """

    command, required_role = "file.put", "submit"
    digest: Hash
    size_bytes: NonNegativeInt
    session: Id


class ReadUpload(ApiRequest[UploadState], frozen=True):
    command = "file.upload"
    digest: Hash
    session: Id


class ListModels(ApiRequest[ModelList], frozen=True):
    command = "model.list"
    model: str = ""
    """The name of one model. By default all are listed."""


class ReadModel(ApiRequest[ModelDetails], frozen=True):
    command = "model.show"
    model: str
    """`NAME[:N|:TAG]`."""
    wanted: Precision | None = None
    """The precision of an export to ONNX that must exist or be pending. The request fails if that is impossible."""


class PushModel(ApiRequest[ModelPushed], frozen=True):
    """Check an uploaded model file, and register it as a version."""

    command, required_role = "model.push", "submit"
    model: Id
    file: StoredFile


class PushModule(ApiRequest[ModelPushed], frozen=True):
    """Register an uploaded Python file as a version."""

    command, required_role = "module.push", "submit"
    model: Id
    module: ShippedModule


class PushWeights(ApiRequest[ModelPushed], frozen=True):
    """Register an uploaded safetensors file as a version that jobs can name as `weights`.

    The nodes check the file when they load it.
    """

    command, required_role = "weights.push", "submit"
    model: Id
    file: StoredFile
    provenance: Provenance | UnsetType = UNSET


class ReadPush(ApiRequest[ModelPushed], frozen=True):
    """Read the state of a push. The request fails with the reason if the file has failed its check."""

    command = "model.pushed"
    model: Id
    file: StoredFile


class TagModel(ApiRequest[ModelTagged], frozen=True):
    """Set or remove a tag. A tag names one version of its model, so setting it moves it from any other."""

    command, required_role = "model.tag", "submit"
    model: str
    tag: VersionTag
    remove: bool = False


class RemoveModel(ApiRequest[ModelRemoved], frozen=True):
    """Remove a version, which must be given by number. Refused if it is tagged, or a job needs it."""

    command, required_role = "model.rm", "submit"
    model: str


class OpenInference(ApiRequest[InferenceRoute], frozen=True):
    """Find the nodes that serve a model, and let them take this user's requests from now on.

    Anyone who may pull a model may also send it requests.
    """

    command = "infer.open"
    model: str
    """`NAME[:N|:TAG]`. A bare name selects whichever version is being served."""
    node: str = ""


class ReadServingHistory(ApiRequest[ServingHistory], frozen=True):
    """Read a serving job's rate of requests, latency and classes over the last hour, day or week."""

    command = "serving.history"
    job: str
    span: HistorySpan = "hour"


class ReadRollout(ApiRequest[RolloutStatus], frozen=True):
    """Read the rollout of a job, or of the job that serves a model. With neither, read that of the only serving job."""

    command = "rollout.status"
    job: str = ""
    model: str = ""


class StartRollout(ApiRequest[RolloutStatus], frozen=True):
    """Start the rollout of a version. Refused while another version is being rolled out.

    If this version is being rolled out, the request changes the policy. If it is already served, nodes that have failed
    to load it try again.
    """

    command, required_role = "rollout.start", "submit"
    job: str
    model: str
    """NAME:N, NAME:TAG, or NAME for the newest version that is not set aside."""
    policy: dict[str, Any] = {}
    """Fields of RolloutPolicy."""


class ControlRollout(ApiRequest[RolloutStatus], frozen=True):
    """Promote, abort or roll back a rollout.

    A completed rollout can be rolled back but not aborted. Neither action goes further back than the last rollout.
    """

    command, required_role = "rollout.steer", "submit"
    job: str
    action: Literal["promote", "abort", "rollback"]


class AcceptDrift(ApiRequest[DriftAccepted], frozen=True):
    """Tell nodes of a serving job that what they see now is normal, which ends their drift alarms.

    The job's status shows when a node has carried it out. A node that does not get it within two minutes never does.
    """

    command, required_role = "drift.accept", "submit"
    job: str
    nodes: Items[str] = ()
    """The request is refused unless all of them can carry it out. The default is the nodes that report changed inputs,
    without those that report a black or frozen camera or a stuck sensor.
    """
    forget: bool = False
    """The nodes learn anew what is normal, instead of adding the present inputs to it."""


class StartLoop(ApiRequest[LoopStatus], frozen=True):
    """Start a retraining loop. If the model already has one, the new file applies from the next cycle on."""

    command, required_role = "loop.start", "submit"
    model: str
    spec: dict[str, Any]
    """The contents of the YAML file that configures the loop."""


class ReadLoops(ApiRequest[LoopList], frozen=True):
    command = "loop.status"
    model: str = ""
    """The name of one model. By default all loops are listed."""


class StopLoop(ApiRequest[LoopStatus], frozen=True):
    """Stop a retraining loop. This also ends the job or the rollout of a cycle that is under way."""

    command, required_role = "loop.stop", "submit"
    model: str


class ListNodes(ApiRequest[NodeList], frozen=True):
    command = "node.list"


class ReadTop(ApiRequest[FleetOverview], frozen=True):
    command = "top"  # for the live overview `fogctl top`


class ReadAttention(ApiRequest[AttentionList], frozen=True):
    """List what needs a person's attention, such as drift, a dead camera or a version that waits, with the next steps."""

    command = "attention"


class ReadNode(ApiRequest[NodeDetails], frozen=True):
    command = "node.show"
    node: str


class DrainNode(ApiRequest[NodeDrained], frozen=True):
    command, required_role = "node.drain", "admin"
    node: str
    undo: bool = False
    """End the drain, which moves tasks away from the node, so that it takes tasks again."""
    others: tuple[str, ...] | UnsetType = UNSET
    """Further nodes to change in the same step, so that no task moves from one of them to another."""


class SetNode(ApiRequest[NodeUpdated], frozen=True):
    """Change the settings of a node, even before it has connected. Whatever is not given stays as it is."""

    command, required_role = "node.set", "admin"
    node: str
    tier: str = ""
    """The kind of node: `thing`, `edge`, `fog` or `cloud`."""
    site: str = ""
    """The name of the node's local network."""
    rights: tuple[Right, ...] = ()
    """The rights to grant."""
    without: tuple[Right, ...] = ()
    """The rights to withdraw."""
    labels: NodeLabels | UnsetType = UNSET
    """Labels to set. They win over those in the agent's configuration."""
    without_labels: tuple[Id, ...] | UnsetType = UNSET
    """Keys of labels to remove."""
    link: LinkKind | UnsetType = UNSET
    """The kind of network link, `normal` or `metered`. With `normal`, the agent's configuration decides. The node must
    have connected before.
    """


class RemoveNode(ApiRequest[NodeRemoved], frozen=True):
    """Forget a node and its settings. Refused unless it is offline, and no job needs it."""

    command, required_role = "node.rm", "admin"
    node: str


class RevokeNode(ApiRequest[NodeRevoked], frozen=True):
    command, required_role = "node.revoke", "admin"
    node: Id


class ListOperators(ApiRequest[OperatorList], frozen=True):
    command = "operator.list"


class RevokeOperators(ApiRequest[OperatorsRevoked], frozen=True):
    """Lock out operators for good. A repetition changes nothing, and reports who has confirmed it since."""

    command, required_role = "operator.revoke", "admin"
    operators: Annotated[tuple[Id, ...], Meta(min_length=1, max_length=MAX_ITEMS)]
    force: bool = False
    """Also revoke a name that the coordinator has never seen."""


class ReadRevocationList(ApiRequest[RevocationList], frozen=True):
    command = "broker.crl"


class ReadCaStatus(ApiRequest[CaStatus], frozen=True):
    """Tell which nodes and operators have yet to move to the fleet's new certificate authority."""

    command = "ca.status"


class EnrolNodes(ApiRequest[EnrolmentTokenList], frozen=True):
    """Issue a one-time key for each node, replacing any that it has.

    Repeating the request with the same `token` returns the same keys. The request must be signed, because only then is
    the reply encrypted.
    """

    command, required_role = "node.enroll", "admin"
    nodes: Annotated[tuple[Id, ...], Meta(min_length=1, max_length=MAX_ITEMS)]
    token: Id
    tier: Tier | None = None
    site: IdOrNone = ""
    expires_s: Annotated[float, Meta(gt=0, le=MAX_TOKEN_LIFETIME_S)] = 3600.0
    replace: bool = False
    """Also enrol a node that has a key pair already. That becomes invalid once the new one-time key is used."""


class ListDevices(ApiRequest[DeviceList], frozen=True):
    command = "device.list"


class AddDevices(ApiRequest[DeviceList], frozen=True):
    """Register devices, which are users that run no agent and have only the right `infer`."""

    command, required_role = "device.add", "admin"
    devices: tuple[Id, ...]
    site: Id


class RevokeDevices(ApiRequest[DeviceList], frozen=True):
    command, required_role = "device.revoke", "admin"
    devices: tuple[Id, ...]


AlarmNumbers = Annotated[tuple[NonNegativeInt, ...], Meta(min_length=1, max_length=MAX_LISTED_ALARMS)]
Note = Annotated[str, Meta(max_length=MAX_NOTE_CHARS)]
MachineName = Annotated[str, Meta(max_length=400)]
"""A machine's whole name, such as `hall/pump-2`, or a part of it that fits no other."""


class ListAlarms(ApiRequest[AlarmList], frozen=True):
    """List alarms, the newest first."""

    command = "alarms.list"
    state: Literal["open", "past", "all"] = "open"
    machine: MachineName = ""
    limit: Annotated[int, Meta(ge=0, le=MAX_LISTED_ALARMS)] = 100
    offset: NonNegativeInt = 0


class ReadAlarm(ApiRequest[Alarm], frozen=True):
    """Read one alarm."""

    command = "alarms.show"
    alarm: NonNegativeInt


class AcknowledgeAlarms(ApiRequest[AlarmList], frozen=True):
    """Record who has seen these alarms. They stay open."""

    command, required_role = "alarms.ack", "submit"
    alarms: AlarmNumbers
    note: Note | None = None
    """It replaces the alarms' note."""


class CloseAlarms(ApiRequest[AlarmList], frozen=True):
    """Close alarms with a verdict, or correct their verdict."""

    command, required_role = "alarms.close", "submit"
    alarms: AlarmNumbers
    verdict: Verdict
    fault: ShortStr = ""
    """What the fault was, such as `clog`."""
    note: Note = ""
    force: bool = False
    """Learn from it although tests of the machine have expired or are out of reach."""
    signed: Annotated[tuple[GivenVerdict, ...], Meta(max_length=MAX_LISTED_ALARMS)] = ()
    """The verdicts with the operator's signature, which a node with a certificate asks for. This field is internal."""


class ReopenAlarms(ApiRequest[AlarmList], frozen=True):
    """Take verdicts back, with what the model has learned from them."""

    command, required_role = "alarms.reopen", "submit"
    alarms: AlarmNumbers
    signed: Annotated[tuple[GivenVerdict, ...], Meta(max_length=MAX_LISTED_ALARMS)] = ()
    """As in `alarms.close`."""


class ReleaseAlarms(ApiRequest[AlarmList], frozen=True):
    """End alarms that stand, without teaching them. Only the owner of their serving job or an admin may."""

    command, required_role = "alarms.release", "submit"
    alarms: AlarmNumbers
    note: Note = ""


class SilenceAlarms(ApiRequest[MachineList], frozen=True):
    """Hold back the messages for a machine or a site. Its alarms are still recorded."""

    command, required_role = "alarms.silence", "submit"
    duration_s: Annotated[float, Meta(ge=0, le=MAX_SILENCE_S)]
    """0 ends the silence."""
    machine: MachineName = ""
    site: IdOrNone = ""
    note: Note = ""


class TryNotifications(ApiRequest[Deliveries], frozen=True):
    """Send a message to each address of the coordinator. Repeat the request with its token until none is pending."""

    command, required_role = "alarms.test", "submit"
    token: Id


class ListMachines(ApiRequest[MachineList], frozen=True):
    """List the machines that served models watch, or should watch."""

    command = "machines.list"
    machine: MachineName = ""


class TuneMachine(ApiRequest[MachineList], frozen=True):
    """Change how readily a machine alarms. Only the owner of its serving job or an admin may."""

    command, required_role = "machines.set", "submit"
    machine: MachineName
    threshold: ThresholdFactor | None = None
    """As a multiple of the one that was learned. Null leaves it as it is."""
    hold_s: HoldTime | None = None
    reset: bool = False
    """Return to the learned threshold and the job's hold time first."""


LearningTime = Annotated[float, Meta(ge=1, le=90 * 86_400)]


class StartWatch(ApiRequest[WatchStatus], frozen=True):
    """Record a source, train on it, serve the model and go on learning. A watch that was stopped goes on."""

    command, required_role = "watch.start", "submit"
    model: Id
    training: dict[str, Any]
    """The job file of `baseline`. The coordinator adds the nodes, and a sensor's quantities and windows if it lacks them."""
    serving: dict[str, Any]
    """The job file that serves the model from one source. Its selection of nodes is that of the watch."""
    learning_s: LearningTime | None = None
    """The learning period. By default it stays as it is, and is a week at first."""
    notify_provisional: bool = False
    """Whether provisional alarms send messages too."""


class ListWatches(ApiRequest[WatchList], frozen=True):
    """List the watches, or the one with this model or source."""

    command = "watch.list"
    model: ShortStr = ""


class StopWatch(ApiRequest[WatchStatus], frozen=True):
    """Stop the watch with this model or source. The model and the alarms stay."""

    command, required_role = "watch.stop", "submit"
    model: ShortStr


class RelearnMachine(ApiRequest[MachineList], frozen=True):
    """Begin a machine's learning period anew. Only the owner of its watch or an admin may."""

    command, required_role = "machines.relearn", "submit"
    machine: MachineName
    learning_s: LearningTime | None = None
    """By default that of its watch."""


class ForgetMachine(ApiRequest[ForgottenMachines], frozen=True):
    """Drop a machine that is gone, also on its nodes. Only the owner of its serving job or an admin may."""

    command, required_role = "machines.forget", "submit"
    machine: MachineName
    """A name, or a pattern such as `stray-*`, which leaves the watched machines alone."""


class ReadAudit(ApiRequest[AuditLog], frozen=True):
    """Read the audit log of requests that changed something or were refused."""

    command = "audit"
    lines: int = 100
    """The number of entries, from 1 to 5000."""


class ReadTree(ApiRequest[TreeReply], frozen=True):
    """Read the aggregation tree of a job, of a job file (`spec`), or of the fleet."""

    command = "topology"
    job: str = ""
    spec: dict[str, Any] | None = None


API_REQUESTS: Final[dict[str, type[ApiRequest[Any]]]] = {
    request_type.command: request_type for request_type in ApiRequest.__subclasses__()
}
"""Maps each command to its request class."""
