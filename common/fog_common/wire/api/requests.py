"""The control API: what a person asks of the coordinator, and the type of each reply.

A request is `Request(verb, arguments)` on `ctl/{user}/request~{session}`; the reply goes to the user's inbox, kind `reply~{session}`, as
`Reply(body)` or `Reply(exit_code, error)` with the exit code of the CLI: 1 failed, 2 bad input or unknown name, 4 refused. Unknown
arguments are refused.
"""

from __future__ import annotations

from typing import Annotated, Any, ClassVar, Final, Generic, Literal, TypeVar

from msgspec import UNSET, Meta, Struct, UnsetType

from fog_common.ids import Id
from fog_common.wire.api.access_control import AuditLog, NodeLabels, NodeRevoked, NodeSet, OperatorRole, RevocationList, Right
from fog_common.wire.api.data_stats import RelayedStats
from fog_common.wire.api.devices import DeviceList
from fog_common.wire.api.enrolment import TicketList
from fog_common.wire.api.files import UploadState
from fog_common.wire.api.fleet import Drained, NodeDetails, NodeList, NodeRemoved, Pong, Top, TreeReply
from fog_common.wire.api.inference import InferenceRoute
from fog_common.wire.api.jobs import JobList, JobLog, JobNow, JobRemoved, JobResult, JobStatus, Submitted
from fog_common.wire.api.logs import WorkerLog
from fog_common.wire.api.models import ModelDetails, ModelList, ModelRemoved, ModelTagged, Provenance, Pushed, VersionTag
from fog_common.wire.api.plans import DryRun
from fog_common.wire.api.retraining import LoopList, LoopStatus
from fog_common.wire.api.rollouts import RolloutStatus
from fog_common.wire.control.link_report import LinkKind
from fog_common.wire.control.logs import LineCount, LogCursor
from fog_common.wire.data.data_stats import StatsAsk
from fog_common.wire.files.modules import ShippedModule
from fog_common.wire.serving.deployment import Precision, StoredFile
from fog_common.wire.types import FEW, Hash, IdOrNone, Tier, Whole

Body = TypeVar("Body", bound=Struct)
LONGEST_TICKET_S: Final = 30 * 86_400


class Question(Struct, Generic[Body], frozen=True, forbid_unknown_fields=True):
    """The arguments of a verb. Body: the type of its reply."""

    verb: ClassVar[str]
    body: ClassVar[type[Struct]]
    needs: ClassVar[OperatorRole] = "read"
    """The least role that may ask for it. Whatever needs more changes something, and stands in the audit log."""


class Ping(Question[Pong], frozen=True):
    verb, body = "ping", Pong


class SubmitJob(Question[Submitted], frozen=True):
    verb, body, needs = "job.submit", Submitted, "submit"
    spec: dict[str, Any]
    """The job file as builtins."""
    token: str = ""
    """The same token never submits twice; '' = the request's id."""


class PlanJob(Question[DryRun], frozen=True):
    """A dry run: nothing is done."""

    verb, body = "job.plan", DryRun
    spec: dict[str, Any]


class ListJobs(Question[JobList], frozen=True):
    verb, body = "job.list", JobList
    active: bool = False
    """Only jobs that have not ended."""


class ReadJob(Question[JobStatus], frozen=True):
    verb, body = "job.status", JobStatus
    job: str
    after: int = 0
    """History only of later rounds."""


class StopJob(Question[JobNow], frozen=True):
    """The job finishes with its present model, as at the end of a budget. Refused for a job that has not begun."""

    verb, body, needs = "job.stop", JobNow, "submit"
    job: str


class CancelJob(Question[JobNow], frozen=True):
    """Refused for a job that finished or failed."""

    verb, body, needs = "job.cancel", JobNow, "submit"
    job: str
    keep: bool = False
    """A job that has begun ends once its root has handed in the newest model, see `Rules.cancel_s`; otherwise all jobs end at once."""


class PauseJob(Question[JobNow], frozen=True):
    """The job's workers end, its nodes are free, its Saves stay. Refused for a job that has ended, or is about to."""

    verb, body, needs = "job.pause", JobNow, "submit"
    job: str


class ResumeJob(Question[JobNow], frozen=True):
    """A paused job goes on as soon as its nodes are free. Refused for a job that has ended."""

    verb, body, needs = "job.resume", JobNow, "submit"
    job: str


class RemoveJob(Question[JobRemoved], frozen=True):
    """Delete an ended job with its history, log and result, and its files on the nodes."""

    verb, body, needs = "job.rm", JobRemoved, "submit"
    job: str
    discard: str = ""
    """Digest of the model that may be lost. Refused if the job has another one."""


class ReadLog(Question[JobLog], frozen=True):
    verb, body = "job.logs", JobLog
    job: str
    lines: int = 100
    """1 to 500."""
    after: int = -1
    """Only events with a higher number."""


class ReadWorkerLog(Question[WorkerLog], frozen=True):
    """Only for the job's owner and admins, because a worker may print values of its node's data."""

    verb, body = "job.worker_log", WorkerLog
    job: str
    node: str
    lines: LineCount = 100
    after: LogCursor | None = None
    """The `end` of the last reply; None: the last `lines` lines."""


class ReadDataStats(Question[RelayedStats], frozen=True):
    """One query to one node. It changes nothing, but needs the role `submit`, as a job on the node's data does."""

    verb, body = "data.stats", RelayedStats
    node: str
    ask: StatsAsk


class FetchResult(Question[JobResult], frozen=True):
    verb, body = "job.result", JobResult
    job: str
    round: str = ""
    """'best' or a number: the model of an earlier round, if the job kept it; '' = the last one."""


class OpenFile(Question[StoredFile], frozen=True):
    """The user's session may fetch this file (fog_common.files)."""

    verb, body = "file.open", StoredFile
    digest: Hash
    session: Id


class PutFile(Question[UploadState], frozen=True):
    """The coordinator fetches this file from the user's session, as long as that keeps asking ReadUpload."""

    verb, body, needs = "file.put", UploadState, "submit"
    digest: Hash
    size_bytes: Whole
    session: Id


class ReadUpload(Question[UploadState], frozen=True):
    verb, body = "file.upload", UploadState
    digest: Hash
    session: Id


class ListModels(Question[ModelList], frozen=True):
    verb, body = "model.list", ModelList
    model: str = ""
    """'': all."""


class ReadModel(Question[ModelDetails], frozen=True):
    verb, body = "model.show", ModelDetails
    model: str
    """`NAME[:N|:TAG]`."""
    wanted: Precision | None = None
    """An export that is to be there or pending; an error if it cannot be."""


class PushModel(Question[Pushed], frozen=True):
    """An uploaded file is checked, and then becomes a version."""

    verb, body, needs = "model.push", Pushed, "submit"
    model: Id
    file: StoredFile


class PushModule(Question[Pushed], frozen=True):
    """An uploaded Python file becomes a version."""

    verb, body, needs = "module.push", Pushed, "submit"
    model: Id
    module: ShippedModule


class PushWeights(Question[Pushed], frozen=True):
    """An uploaded safetensors file becomes a version that jobs can name as `weights`. The nodes that load it check it."""

    verb, body, needs = "weights.push", Pushed, "submit"
    model: Id
    file: StoredFile
    provenance: Provenance | UnsetType = UNSET


class ReadPush(Question[Pushed], frozen=True):
    """An error with the reason if the file has failed its check."""

    verb, body = "model.pushed", Pushed
    model: Id
    file: StoredFile


class TagModel(Question[ModelTagged], frozen=True):
    """A tag names one version of its model: it moves."""

    verb, body, needs = "model.tag", ModelTagged, "submit"
    model: str
    tag: VersionTag
    remove: bool = False


class RemoveModel(Question[ModelRemoved], frozen=True):
    """Only by number. Refused for a version that is tagged, or that a job needs."""

    verb, body, needs = "model.rm", ModelRemoved, "submit"
    model: str


class OpenInference(Question[InferenceRoute], frozen=True):
    """The nodes that serve a model, which take this user's requests from now on. Whoever may pull a model may ask it."""

    verb, body = "infer.open", InferenceRoute
    model: str
    """NAME[:N|:TAG]; a name alone: whichever version answers."""
    node: str = ""


class ReadRollout(Question[RolloutStatus], frozen=True):
    """Of the job, or of the one that serves the model; with neither, of the only one that serves."""

    verb, body = "rollout.status", RolloutStatus
    job: str = ""
    model: str = ""


class StartRollout(Question[RolloutStatus], frozen=True):
    """Refused during the rollout of another version. For the one under way it changes the policy; for the one that is served, nodes that
    have failed to catch up try again."""

    verb, body, needs = "rollout.start", RolloutStatus, "submit"
    job: str
    model: str
    """NAME:N or NAME:TAG."""
    policy: dict[str, Any] = {}
    """Fields of RolloutPolicy."""


class SteerRollout(Question[RolloutStatus], frozen=True):
    """abort is refused for a rollout that is done, rollback is not; neither goes further back than the last rollout."""

    verb, body, needs = "rollout.steer", RolloutStatus, "submit"
    job: str
    action: Literal["promote", "abort", "rollback"]


class StartLoop(Question[LoopStatus], frozen=True):
    """For a model that has a loop, it replaces the file from the next cycle on."""

    verb, body, needs = "loop.start", LoopStatus, "submit"
    model: str
    spec: dict[str, Any]
    """The other keys of the loop file, as builtins."""


class ReadLoops(Question[LoopList], frozen=True):
    verb, body = "loop.status", LoopList
    model: str = ""
    """'' = all."""


class StopLoop(Question[LoopStatus], frozen=True):
    """It also ends the job or the rollout of a cycle that is under way."""

    verb, body, needs = "loop.stop", LoopStatus, "submit"
    model: str


class ListNodes(Question[NodeList], frozen=True):
    verb, body = "node.list", NodeList


class ReadTop(Question[Top], frozen=True):
    verb, body = "top", Top


class ReadNode(Question[NodeDetails], frozen=True):
    verb, body = "node.show", NodeDetails
    node: str


class DrainNode(Question[Drained], frozen=True):
    verb, body, needs = "node.drain", Drained, "admin"
    node: str
    undo: bool = False


class SetNode(Question[NodeSet], frozen=True):
    """The operators' record of a node, which may not have been seen yet. What is not named stays as it is."""

    verb, body, needs = "node.set", NodeSet, "admin"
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


class RemoveNode(Question[NodeRemoved], frozen=True):
    """Forget a node and its record. Refused unless it is offline, and no job needs it."""

    verb, body, needs = "node.rm", NodeRemoved, "admin"
    node: str


class RevokeNode(Question[NodeRevoked], frozen=True):
    verb, body, needs = "node.revoke", NodeRevoked, "admin"
    node: Id


class ReadRevoked(Question[RevocationList], frozen=True):
    verb, body = "broker.crl", RevocationList


class EnrolNodes(Question[TicketList], frozen=True):
    """A one-time key for each node, in place of the one that it has. The same token gets the same keys again. Refused unless the request
    is signed, because only then is the reply sealed."""

    verb, body, needs = "node.enroll", TicketList, "admin"
    nodes: Annotated[tuple[Id, ...], Meta(min_length=1, max_length=FEW)]
    token: Id
    tier: Tier | None = None
    site: IdOrNone = ""
    expires_s: Annotated[float, Meta(gt=0, le=LONGEST_TICKET_S)] = 3600.0
    replace: bool = False


class ListDevices(Question[DeviceList], frozen=True):
    verb, body = "device.list", DeviceList


class AddDevices(Question[DeviceList], frozen=True):
    """Records with the right `infer` alone, of users that run no agent."""

    verb, body, needs = "device.add", DeviceList, "admin"
    devices: tuple[Id, ...]
    site: Id


class RevokeDevices(Question[DeviceList], frozen=True):
    verb, body, needs = "device.revoke", DeviceList, "admin"
    devices: tuple[Id, ...]


class ReadAudit(Question[AuditLog], frozen=True):
    """Requests that changed something or were refused."""

    verb, body = "audit", AuditLog
    lines: int = 100
    """1 to 5000."""


class ReadTree(Question[TreeReply], frozen=True):
    """Of a job, of a job file (spec), or of the fleet."""

    verb, body = "topology", TreeReply
    job: str = ""
    spec: dict[str, Any] | None = None


QUESTIONS: Final[dict[str, type[Question[Any]]]] = {each.verb: each for each in Question.__subclasses__()}
"""verb -> its question."""
