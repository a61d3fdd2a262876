"""The effects: requests for I/O that `AgentCore`, the state machine of a node's agent, returns instead of doing it.

The daemon performs them in order, or the simulator does.
"""

from __future__ import annotations

from msgspec import Struct

from fog_common.wire.control.logs import LogQuery
from fog_common.wire.control.messages import ControlMessage, DesiredJob, Presence, Probe
from fog_common.wire.control.retained_jobs import JobEnd
from fog_common.wire.data.data_stats import StatsQuery
from fog_common.wire.data.examples import ExampleQuery
from fog_common.wire.data.recordings import RecordingQuery
from fog_common.wire.security.revoked_operators import RevokedOperators
from fog_common.wire.serving.alarms import AlarmReceipt


class SaveIncarnation(Struct, frozen=True):
    """Durably store a job's incarnation and submission time before the next effect."""

    job: str
    incarnation: int
    submitted_at: float = 0.0
    """When the job was submitted, which tells apart jobs of the same name."""
    required: bool = True


class StoreTable(Struct, frozen=True):
    """Replace the stored copy of a job's `DesiredJob`, which is also called its table.

    It holds the job's settings and the placement of its tasks on nodes. The outcome goes to `AgentCore.on_stored`.
    """

    job: str
    table: DesiredJob | None
    """The new table, or None to delete the stored one."""


class StoreJobEnds(Struct, frozen=True):
    """Replace the stored records of ended jobs. The outcome goes to `AgentCore.on_stored` with an empty job name."""

    ends: tuple[JobEnd, ...]


class StoreTerm(Struct, frozen=True):
    """Store the highest coordinator term (leadership number) seen so far. A failed write is not retried."""

    term: int


class CheckRevocations(Struct, frozen=True):
    """Check the signature of a list of revoked operators. The outcome goes to `RevokedOperatorTracker.on_checked`."""

    revoked: RevokedOperators


class StoreRevocations(Struct, frozen=True):
    """Replace the stored list of revoked operators. A failed write is not retried."""

    revoked: RevokedOperators


class StartWorker(Struct, frozen=True):
    """Start a worker. Its exit, or a failure to start it, goes to `AgentCore.on_worker_exited`."""

    job: str
    incarnation: int
    torch_free: bool = False
    may_share: bool = False


class AssignWorker(Struct, frozen=True):
    """Give a worker the job as the coordinator wants it on this node."""

    job: str
    desired: DesiredJob


class StopWorker(Struct, frozen=True):
    """Ask a worker to end."""

    job: str


class KillWorker(Struct, frozen=True):
    """Kill a worker that did not end in time, or takes more memory than allowed."""

    job: str


class DeleteJobFiles(Struct, frozen=True):
    """Delete a job's checkpoints, stored tensors and log, and then save the incarnations that `AgentCore` now has."""

    job: str


class SendControl(Struct, frozen=True):
    """Send a control message to the coordinator."""

    message: ControlMessage


class PublishPresence(Struct, frozen=True):
    """Publish the retained message that says whether this node is online."""

    presence: Presence


class ProbeLink(Struct, frozen=True):
    """Send a probe message through the broker to this node itself, to measure the link's rate."""

    probe: Probe


class SendFileFrame(Struct, frozen=True):
    """Send a frame of the file download protocol to the coordinator."""

    payload: bytes


class UnsealChunks(Struct, frozen=True):
    """Decrypt the sealed (end-to-end encrypted) chunks of a download. The outcome goes to `AgentCore.on_unsealed`."""

    digest: str


class SendLog(Struct, frozen=True):
    """Answer a query with a chunk of a job's log. `running` says whether the job has a worker now."""

    query: LogQuery
    running: bool


class MeasureDataset(Struct, frozen=True):
    """Compute statistics of a data set. The result goes to `StatsQueryHandler.on_measured`."""

    query: StatsQuery


class AnswerRecordingQuery(Struct, frozen=True):
    """Start, stop, delete or list recordings as far as the policy allows, and send the coordinator the answer."""

    query: RecordingQuery


class ForwardExampleQuery(Struct, frozen=True):
    """Pass a query for examples or events to the worker that serves the model, and its answer to the coordinator."""

    query: ExampleQuery


class HandleAlarmReceipt(Struct, frozen=True):
    """Pass a receipt to the `AlarmSender`, and its settings to the workers."""

    receipt: AlarmReceipt


class RenewCertificate(Struct, frozen=True):
    """Check a certificate that the coordinator has sent, and use it from the next connection on."""

    certificate: bytes


class TrustCas(Struct, frozen=True):
    """Check a list of CAs that the coordinator has sent, and trust those from now on."""

    trust_list: bytes
    table_signers: tuple[bytes, ...]
    """The coordinator's certificates in the tables that the node works with. The list must keep them valid."""


class Log(Struct, frozen=True):
    """Write one line to the agent's log."""

    text: str
    warning: bool = False


class Exit(Struct, frozen=True):
    """Shut the daemon down cleanly. All workers have already exited."""


Effect = (
    SaveIncarnation
    | StoreTable
    | StoreJobEnds
    | StoreTerm
    | CheckRevocations
    | StoreRevocations
    | StartWorker
    | AssignWorker
    | StopWorker
    | KillWorker
    | DeleteJobFiles
    | SendControl
    | PublishPresence
    | ProbeLink
    | SendFileFrame
    | UnsealChunks
    | SendLog
    | MeasureDataset
    | AnswerRecordingQuery
    | ForwardExampleQuery
    | HandleAlarmReceipt
    | RenewCertificate
    | TrustCas
    | Log
    | Exit
)
