"""Effects of the agent's core, performed in order by the daemon or the simulator."""

from __future__ import annotations

from msgspec import Struct, field

from fog_common.wire.control.logs import LogQuery
from fog_common.wire.control.messages import ControlMessage, DesiredJob, Presence, Probe
from fog_common.wire.control.retained_jobs import JobEnd
from fog_common.wire.data.data_stats import StatsQuery


class SaveIncarnation(Struct, frozen=True, tag=True):
    """Make a job's incarnation and its time of submission durable before the next effect."""

    job: str
    incarnation: int
    submitted_at: float = 0.0
    required: bool = field(default=True, name="needed")
    """False: the worker starts even if the disk refuses."""


class StoreTable(Struct, frozen=True, tag=True):
    """Replace the stored table of a job; the outcome comes as on_stored(job, …)."""

    job: str
    table: DesiredJob | None
    """None: delete it."""


class StoreJobEnds(Struct, frozen=True, tag=True):
    """Replace the stored ends of jobs; the outcome comes as on_stored('', …)."""

    ends: tuple[JobEnd, ...]


class StoreTerm(Struct, frozen=True, tag=True):
    """Store the highest term of a coordinator, if the disk allows."""

    term: int


class StartWorker(Struct, frozen=True, tag=True):
    """Start a worker; its end, or the failed start, comes as on_worker_exited(job, incarnation, …)."""

    job: str
    incarnation: int
    torch_free: bool = field(default=False, name="light")
    """It needs no torch."""


class AssignWorker(Struct, frozen=True, tag=True):
    """Give a worker the job as the coordinator wants it on this node."""

    job: str
    desired: DesiredJob


class StopWorker(Struct, frozen=True, tag=True):
    """Ask a worker to end."""

    job: str


class KillWorker(Struct, frozen=True, tag=True):
    """Kill a worker that did not end in time, or takes more memory than allowed."""

    job: str


class DeleteJobFiles(Struct, frozen=True, tag=True):
    """Remove the Saves, blobs and log of a job, and write down the core's incarnations."""

    job: str


class SendControl(Struct, frozen=True, tag=True):
    """A control message to the coordinator."""

    message: ControlMessage


class PublishPresence(Struct, frozen=True, tag=True):
    """Publish the presence, retained, on the node's topic."""

    presence: Presence


class ProbeLink(Struct, frozen=True, tag=True):
    """Publish a probe to this node's own inbox, to measure the link's rate."""

    probe: Probe


class SendFileFrame(Struct, frozen=True, tag=True):
    """A payload of the transfer of a stored file, for the coordinator."""

    payload: bytes


class UnsealChunks(Struct, frozen=True, tag=True):
    """Have the spool of a stored file opened; the end comes as on_unsealed(digest, …)."""

    digest: str


class SendLog(Struct, frozen=True, tag=True):
    """Answer a query with a piece of the job's log. running: a worker of the job runs."""

    query: LogQuery
    running: bool


class MeasureDataset(Struct, frozen=True, tag=True):
    """Have a data set measured; the answer comes as stats.on_measured(…)."""

    query: StatsQuery


class RenewCertificate(Struct, frozen=True, tag=True):
    """Check a certificate that the coordinator has sent, and use it from the next connection on."""

    certificate: bytes


class Log(Struct, frozen=True, tag=True):
    """One fact for the log."""

    text: str
    warning: bool = False


class Exit(Struct, frozen=True, tag=True):
    """End the daemon in order; all workers are gone."""


Effect = (
    SaveIncarnation
    | StoreTable
    | StoreJobEnds
    | StoreTerm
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
    | RenewCertificate
    | Log
    | Exit
)
