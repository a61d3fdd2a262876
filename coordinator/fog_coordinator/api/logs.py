"""The coordinator's handlers for reading a job's event log, and the logs of a node's agent and workers.

The coordinator keeps the event log itself. The others stay on their node, and are relayed to the reader in chunks.
An agent's log is sealed for the operator who asks. A worker's log is sealed for the coordinator, which opens it and
seals its reply.
"""

from __future__ import annotations

from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from fog_common.errors import ConfigError, Refused, WireError
from fog_common.identity.interfaces import CertificateHolder
from fog_common.identity.sealed_logs import open_sealed_text, text_lines
from fog_common.ids import COORDINATOR
from fog_common.wire.api.jobs import JobEvent, JobLog
from fog_common.wire.api.logs import RelayedLog, WorkerLog
from fog_common.wire.api.requests import ReadAgentLog, ReadLog, ReadWorkerLog
from fog_common.wire.api.states import ENDED_STATES, OFFLINE
from fog_common.wire.control.logs import LogCursor, LogReader
from fog_common.wire.text import format_list, printable
from fog_coordinator.core import Core
from fog_coordinator.state.jobs.history import MAX_LOG_LINES
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.nodes.node import Node

NO_ANSWER_AFTER_S: Final = 5.0
"""After this long without the requested chunk of the log, the reader is told that the node does not answer."""
SEALING_S: Final = 10.0
"""The further time for a chunk that is sealed, for which a small board has to start a process."""


def job_log(core: Core, now: float, job: Job, request: ReadLog) -> JobLog:
    if not 1 <= request.lines <= MAX_LOG_LINES:
        raise ConfigError(f"lines: expected 1 to {MAX_LOG_LINES}, got {request.lines}")
    lines = [line for line in core.job_table[job.id].log.lines if line.number > request.after][-request.lines :]
    events = tuple(JobEvent(at=line.logged_at, text=line.text, number=line.number) for line in lines)
    return JobLog(now=now, job=job.id, events=events, ended=job.state in ENDED_STATES)


def worker_log(core: Core, now: float, user: str, job: Job, node: Node, request: ReadWorkerLog) -> WorkerLog:
    """Return the next chunk of a worker's log. It is empty until the node has answered, so the client polls.

    In the reply, `end` is where the next request continues, `absent` says why no answer is to be expected soon, and
    `gap` means that earlier lines were lost to log rotation. `ended` means that no more lines will come.

    Raises:
        ConfigError: The job has had no worker on that node.
        Refused: The node refuses to show its log.
    """
    empty_log = WorkerLog(job=job.id, node=node.node, ended=job.state in ENDED_STATES)
    if not (nodes := job.nodes_with_files()):  # the job has not been placed on any node yet
        return replace(empty_log, end=LogCursor())
    if node.node not in nodes:
        raise ConfigError(f"{job.id} has had no worker on {node.node}, only on {format_list(sorted(nodes))}")
    if node.absence:
        return replace(empty_log, absent=f"{node.node} {node.absence}")
    keys = core.credentials.keys if node.certificate_holder else None
    reader = LogReader(COORDINATOR, keys.certificate) if keys else None
    chunk, waited_s = core.relay.fetch_log(now, user, node, request, reader or UNSET)
    if chunk is None:
        if waited_s >= NO_ANSWER_AFTER_S + (SEALING_S if reader else 0.0):
            return replace(empty_log, absent=f"{node.node} does not answer")
        return replace(empty_log, ended=False)
    if chunk.refusal:
        raise Refused(f"{node.node} does not show its log: {printable(chunk.refusal)}")
    text = chunk.text if reader is None else b""
    if keys and reader and chunk.sealed_text is not UNSET:
        try:
            text = open_sealed_text(keys, reader, job.id, chunk, node.node)
        except WireError as error:
            raise Refused(f"the log from {node.node} fails its check: {printable(str(error))}") from None
    lines = text_lines(text)
    if request.after is None:
        lines = lines[-request.lines :]
    return replace(
        empty_log,
        lines=lines,
        end=chunk.end,
        gap=chunk.gap,
        ended=empty_log.ended and not chunk.running and not chunk.has_more,
    )


def agent_log(
    core: Core, now: float, user: str, signer: CertificateHolder | None, node: Node, request: ReadAgentLog
) -> RelayedLog:
    """Return the next chunk of an agent's own log, still sealed. It is absent until the node has answered.

    `signer` is the holder of the certificate that has signed the request, which is neither expired nor revoked.

    Raises:
        Refused: The log would be sealed for someone else, or the node cannot or will not show it.
    """
    try:
        _check_agent_log_request(core, user, signer, node, request)
        if node.absence:
            return RelayedLog(absent=f"{node.node} {node.absence}", offline=True)
        reader = LogReader(user, request.certificate, request.one_time_key)
        chunk, waited_s = core.relay.fetch_log(now, user, node, request, reader)
        if chunk is None:
            is_overdue = waited_s >= NO_ANSWER_AFTER_S + SEALING_S
            return RelayedLog(absent=f"{node.node} does not answer" if is_overdue else "")
        if chunk.refusal:
            raise Refused(f"{node.node} does not show its log: {printable(chunk.refusal)}")
    except Refused as error:
        if core.disk_status.writable:
            core.audit.record_refusal(now, user, request.command, node.node, str(error))
        raise
    if chunk.sealed_text is not UNSET:
        core.audit.record_series(now, user, request.command, node.node, "done")
    return RelayedLog(chunk=chunk)


def _check_agent_log_request(
    core: Core, user: str, signer: CertificateHolder | None, node: Node, request: ReadAgentLog
) -> None:
    credentials = core.credentials
    if not core.disk_status.writable:  # the audit log could not record it
        raise Refused(f"the logs of agents are not passed on: {core.disk_status.problem}")
    needs_signature = credentials.seals_jobs or (credentials.keys is not None and bool(request.certificate))
    if needs_signature and signer is None:
        raise Refused("the log of an agent is sealed for its reader, which needs `identity:` in fogctl.yaml")
    reader = credentials.verify_certificate(request.certificate, user, "operator")
    if signer is not None and (reader is None or reader.public_key != signer.public_key):
        raise Refused("the log of an agent is sealed only for the key that has signed the request")
    if node.revoked:
        raise Refused(f"{node.node} is revoked, so its log can be read only on the node")
    if obstacle := core.ca_change.query_obstacle(node, signer):
        raise Refused(f"{node.node} {obstacle}, and `journalctl -u fog-agent` there shows its log")
    if credentials.seals_jobs and node.certificate_holder is None and node.state != OFFLINE:
        raise Refused(f"{node.node} has no certificate with which to seal its log; run `fogctl enroll {node.node}`")
