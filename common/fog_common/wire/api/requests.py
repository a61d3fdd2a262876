"""The control API: what a person asks of the coordinator, and the type of each reply.

A request is `Request(verb, arguments)` on `ctl/{user}/request~{session}`; the reply goes to the user's inbox, kind `reply~{session}`, as
`Reply(body)` or `Reply(exit_code, error)` with the exit code of the CLI: 1 failed, 2 bad input or unknown name, 4 refused. Unknown
arguments are refused.
"""

from __future__ import annotations

from typing import Annotated, Any, ClassVar, Final, Generic, Literal, TypeVar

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
from fog_common.wire.api.data_stats import RelayedStats
from fog_common.wire.api.devices import DeviceList
from fog_common.wire.api.enrolment import EnrolmentTokenList
from fog_common.wire.api.files import UploadState
from fog_common.wire.api.fleet import FleetOverview, NodeDetails, NodeDrained, NodeList, NodeRemoved, Pong, TreeReply
from fog_common.wire.api.inference import InferenceRoute
from fog_common.wire.api.jobs import JobList, JobLog, JobRemoved, JobResult, JobStateReply, JobStatus, JobSubmitted
from fog_common.wire.api.logs import WorkerLog
from fog_common.wire.api.models import (
    ModelDetails,
    ModelList,
    ModelPushed,
    ModelRemoved,
    ModelTagged,
    Provenance,
    VersionTag,
)
from fog_common.wire.api.plans import DryRun
from fog_common.wire.api.retraining import LoopList, LoopStatus
from fog_common.wire.api.rollouts import RolloutStatus
from fog_common.wire.control.link_report import LinkKind
from fog_common.wire.control.logs import LineCount, LogCursor
from fog_common.wire.data.data_stats import StatsRequest
from fog_common.wire.files.modules import ShippedModule
from fog_common.wire.serving.deployment import Precision, StoredFile
from fog_common.wire.types import MAX_ITEMS, Hash, IdOrNone, NonNegativeInt, Tier

ReplyBody = TypeVar("ReplyBody", bound=Struct)
MAX_TOKEN_LIFETIME_S: Final = 30 * 86_400


class ApiRequest(Struct, Generic[ReplyBody], frozen=True, forbid_unknown_fields=True):
    """The arguments of a verb. Body: the type of its reply."""

    command: ClassVar[str]
    reply_type: ClassVar[type[Struct]]
    required_role: ClassVar[OperatorRole] = "read"
    """The least role that may ask for it. Whatever needs more changes something, and stands in the audit log."""


class Ping(ApiRequest[Pong], frozen=True):
    command, reply_type = "ping", Pong


class SubmitJob(ApiRequest[JobSubmitted], frozen=True):
    command, reply_type, required_role = "job.submit", JobSubmitted, "submit"
    spec: dict[str, Any]
    """The job file as builtins."""
    token: str = ""
    """The same token never submits twice; '' = the request's id."""


class PlanJob(ApiRequest[DryRun], frozen=True):
    """A dry run: nothing is done."""

    command, reply_type = "job.plan", DryRun
    spec: dict[str, Any]


class ListJobs(ApiRequest[JobList], frozen=True):
    command, reply_type = "job.list", JobList
    active: bool = False
    """Only jobs that have not ended."""


class ReadJob(ApiRequest[JobStatus], frozen=True):
    command, reply_type = "job.status", JobStatus
    job: str
    after: int = 0
    """History only of later rounds."""


class StopJob(ApiRequest[JobStateReply], frozen=True):
    """The job finishes with its present model, as at the end of a budget. Refused for a job that has not begun."""

    command, reply_type, required_role = "job.stop", JobStateReply, "submit"
    job: str


class CancelJob(ApiRequest[JobStateReply], frozen=True):
    """Refused for a job that finished or failed."""

    command, reply_type, required_role = "job.cancel", JobStateReply, "submit"
    job: str
    keep: bool = False
    """A job that has begun ends once its root has handed in the newest model, see `Rules.cancel_s`; otherwise all jobs end at once."""


class PauseJob(ApiRequest[JobStateReply], frozen=True):
    """The job's workers end, its nodes are free, its Saves stay. Refused for a job that has ended, or is about to."""

    command, reply_type, required_role = "job.pause", JobStateReply, "submit"
    job: str


class ResumeJob(ApiRequest[JobStateReply], frozen=True):
    """A paused job goes on as soon as its nodes are free. Refused for a job that has ended."""

    command, reply_type, required_role = "job.resume", JobStateReply, "submit"
    job: str


class RemoveJob(ApiRequest[JobRemoved], frozen=True):
    """Delete an ended job with its history, log and result, and its files on the nodes."""

    command, reply_type, required_role = "job.rm", JobRemoved, "submit"
    job: str
    discard: str = ""
    """Digest of the model that may be lost. Refused if the job has another one."""


class ReadLog(ApiRequest[JobLog], frozen=True):
    command, reply_type = "job.logs", JobLog
    job: str
    lines: int = 100
    """1 to 500."""
    after: int = -1
    """Only events with a higher number."""


class ReadWorkerLog(ApiRequest[WorkerLog], frozen=True):
    """Only for the job's owner and admins, because a worker may print values of its node's data."""

    command, reply_type = "job.worker_log", WorkerLog
    job: str
    node: str
    lines: LineCount = 100
    after: LogCursor | None = None
    """The `end` of the last reply; None: the last `lines` lines."""


class ReadDataStats(ApiRequest[RelayedStats], frozen=True):
    """One query to one node. It changes nothing, but needs the role `submit`, as a job on the node's data does."""

    command, reply_type = "data.stats", RelayedStats
    node: str
    ask: StatsRequest


class FetchResult(ApiRequest[JobResult], frozen=True):
    command, reply_type = "job.result", JobResult
    job: str
    round: str = ""
    """'best' or a number: the model of an earlier round, if the job kept it; '' = the last one."""


class OpenFile(ApiRequest[StoredFile], frozen=True):
    """The user's session may fetch this file (fog_common.files)."""

    command, reply_type = "file.open", StoredFile
    digest: Hash
    session: Id


class PutFile(ApiRequest[UploadState], frozen=True):
    """The coordinator fetches this file from the user's session, as long as that keeps asking ReadUpload."""

    command, reply_type, required_role = "file.put", UploadState, "submit"
    digest: Hash
    size_bytes: NonNegativeInt
    session: Id


class ReadUpload(ApiRequest[UploadState], frozen=True):
    command, reply_type = "file.upload", UploadState
    digest: Hash
    session: Id


class ListModels(ApiRequest[ModelList], frozen=True):
    command, reply_type = "model.list", ModelList
    model: str = ""
    """'': all."""


class ReadModel(ApiRequest[ModelDetails], frozen=True):
    command, reply_type = "model.show", ModelDetails
    model: str
    """`NAME[:N|:TAG]`."""
    wanted: Precision | None = None
    """An export that is to be there or pending; an error if it cannot be."""


class PushModel(ApiRequest[ModelPushed], frozen=True):
    """An uploaded file is checked, and then becomes a version."""

    command, reply_type, required_role = "model.push", ModelPushed, "submit"
    model: Id
    file: StoredFile


class PushModule(ApiRequest[ModelPushed], frozen=True):
    """An uploaded Python file becomes a version."""

    command, reply_type, required_role = "module.push", ModelPushed, "submit"
    model: Id
    module: ShippedModule


class PushWeights(ApiRequest[ModelPushed], frozen=True):
    """An uploaded safetensors file becomes a version that jobs can name as `weights`. The nodes that load it check it."""

    command, reply_type, required_role = "weights.push", ModelPushed, "submit"
    model: Id
    file: StoredFile
    provenance: Provenance | UnsetType = UNSET


class ReadPush(ApiRequest[ModelPushed], frozen=True):
    """An error with the reason if the file has failed its check."""

    command, reply_type = "model.pushed", ModelPushed
    model: Id
    file: StoredFile


class TagModel(ApiRequest[ModelTagged], frozen=True):
    """A tag names one version of its model: it moves."""

    command, reply_type, required_role = "model.tag", ModelTagged, "submit"
    model: str
    tag: VersionTag
    remove: bool = False


class RemoveModel(ApiRequest[ModelRemoved], frozen=True):
    """Only by number. Refused for a version that is tagged, or that a job needs."""

    command, reply_type, required_role = "model.rm", ModelRemoved, "submit"
    model: str


class OpenInference(ApiRequest[InferenceRoute], frozen=True):
    """The nodes that serve a model, which take this user's requests from now on. Whoever may pull a model may ask it."""

    command, reply_type = "infer.open", InferenceRoute
    model: str
    """NAME[:N|:TAG]; a name alone: whichever version answers."""
    node: str = ""


class ReadRollout(ApiRequest[RolloutStatus], frozen=True):
    """Of the job, or of the one that serves the model; with neither, of the only one that serves."""

    command, reply_type = "rollout.status", RolloutStatus
    job: str = ""
    model: str = ""


class StartRollout(ApiRequest[RolloutStatus], frozen=True):
    """Refused during the rollout of another version. For the one under way it changes the policy; for the one that is served, nodes that
    have failed to catch up try again."""

    command, reply_type, required_role = "rollout.start", RolloutStatus, "submit"
    job: str
    model: str
    """NAME:N or NAME:TAG."""
    policy: dict[str, Any] = {}
    """Fields of RolloutPolicy."""


class ControlRollout(ApiRequest[RolloutStatus], frozen=True):
    """abort is refused for a rollout that is done, rollback is not; neither goes further back than the last rollout."""

    command, reply_type, required_role = "rollout.steer", RolloutStatus, "submit"
    job: str
    action: Literal["promote", "abort", "rollback"]


class StartLoop(ApiRequest[LoopStatus], frozen=True):
    """For a model that has a loop, it replaces the file from the next cycle on."""

    command, reply_type, required_role = "loop.start", LoopStatus, "submit"
    model: str
    spec: dict[str, Any]
    """The other keys of the loop file, as builtins."""


class ReadLoops(ApiRequest[LoopList], frozen=True):
    command, reply_type = "loop.status", LoopList
    model: str = ""
    """'' = all."""


class StopLoop(ApiRequest[LoopStatus], frozen=True):
    """It also ends the job or the rollout of a cycle that is under way."""

    command, reply_type, required_role = "loop.stop", LoopStatus, "submit"
    model: str


class ListNodes(ApiRequest[NodeList], frozen=True):
    command, reply_type = "node.list", NodeList


class ReadTop(ApiRequest[FleetOverview], frozen=True):
    command, reply_type = "top", FleetOverview


class ReadNode(ApiRequest[NodeDetails], frozen=True):
    command, reply_type = "node.show", NodeDetails
    node: str


class DrainNode(ApiRequest[NodeDrained], frozen=True):
    command, reply_type, required_role = "node.drain", NodeDrained, "admin"
    node: str
    undo: bool = False


class SetNode(ApiRequest[NodeUpdated], frozen=True):
    """The operators' record of a node, which may not have been seen yet. What is not named stays as it is."""

    command, reply_type, required_role = "node.set", NodeUpdated, "admin"
    node: str
    tier: str = ""
    site: str = ""
    rights: tuple[Right, ...] = ()
    """To add …"""
    without: tuple[Right, ...] = ()
    """… and to take away."""
    labels: NodeLabels | UnsetType = UNSET
    """Labels to set. They win over those in the agent's configuration."""
    without_labels: tuple[Id, ...] | UnsetType = UNSET
    """Keys of labels to remove."""
    link: LinkKind | UnsetType = UNSET
    """`normal` leaves it to the agent's configuration. The node must have been seen."""


class RemoveNode(ApiRequest[NodeRemoved], frozen=True):
    """Forget a node and its record. Refused unless it is offline, and no job needs it."""

    command, reply_type, required_role = "node.rm", NodeRemoved, "admin"
    node: str


class RevokeNode(ApiRequest[NodeRevoked], frozen=True):
    command, reply_type, required_role = "node.revoke", NodeRevoked, "admin"
    node: Id


class ReadRevocationList(ApiRequest[RevocationList], frozen=True):
    command, reply_type = "broker.crl", RevocationList


class EnrolNodes(ApiRequest[EnrolmentTokenList], frozen=True):
    """A one-time key for each node, in place of the one that it has. The same token gets the same keys again. Refused unless the request
    is signed, because only then is the reply sealed."""

    command, reply_type, required_role = "node.enroll", EnrolmentTokenList, "admin"
    nodes: Annotated[tuple[Id, ...], Meta(min_length=1, max_length=MAX_ITEMS)]
    token: Id
    tier: Tier | None = None
    site: IdOrNone = ""
    expires_s: Annotated[float, Meta(gt=0, le=MAX_TOKEN_LIFETIME_S)] = 3600.0
    replace: bool = False


class ListDevices(ApiRequest[DeviceList], frozen=True):
    command, reply_type = "device.list", DeviceList


class AddDevices(ApiRequest[DeviceList], frozen=True):
    """Records with the right `infer` alone, of users that run no agent."""

    command, reply_type, required_role = "device.add", DeviceList, "admin"
    devices: tuple[Id, ...]
    site: Id


class RevokeDevices(ApiRequest[DeviceList], frozen=True):
    command, reply_type, required_role = "device.revoke", DeviceList, "admin"
    devices: tuple[Id, ...]


class ReadAudit(ApiRequest[AuditLog], frozen=True):
    """Requests that changed something or were refused."""

    command, reply_type = "audit", AuditLog
    lines: int = 100
    """1 to 5000."""


class ReadTree(ApiRequest[TreeReply], frozen=True):
    """Of a job, of a job file (spec), or of the fleet."""

    command, reply_type = "topology", TreeReply
    job: str = ""
    spec: dict[str, Any] | None = None


API_REQUESTS: Final[dict[str, type[ApiRequest[Any]]]] = {each.command: each for each in ApiRequest.__subclasses__()}
"""verb -> its question."""
