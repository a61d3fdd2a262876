"""The coordinator's handlers for reading a job's event log, and the log of its worker process on one node.

The coordinator keeps the event log itself. A worker's log stays on its node, and is relayed to the reader in chunks.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from fog_common.errors import ConfigError, Refused
from fog_common.wire.api.jobs import JobEvent, JobLog
from fog_common.wire.api.logs import WorkerLog
from fog_common.wire.api.requests import ReadLog, ReadWorkerLog
from fog_common.wire.api.states import ENDED_STATES, OFFLINE
from fog_common.wire.control.logs import MAX_LOG_CHUNK_BYTES, LogCursor
from fog_common.wire.text import format_list, printable
from fog_coordinator.core import Core
from fog_coordinator.state.jobs.history import MAX_LOG_LINES
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.nodes.node import Node

NO_ANSWER_AFTER_S: Final = 5.0
"""After this long without the requested chunk of the log, the reader is told that the node does not answer."""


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
    if node.state == OFFLINE:
        return replace(empty_log, absent=f"{node.node} is offline: {node.reason}")
    chunk, waited_s = core.log_relay.fetch(now, user, request, node.profile.site)
    if chunk is None:
        if waited_s >= NO_ANSWER_AFTER_S:
            return replace(empty_log, absent=f"{node.node} does not answer")
        return replace(empty_log, ended=False)
    if chunk.refusal:
        raise Refused(f"{node.node} does not show its log: {printable(chunk.refusal)}")
    lines = tuple(
        printable(line, MAX_LOG_CHUNK_BYTES) for line in chunk.text.decode(errors="replace").split("\n") if line
    )
    if request.after is None:
        lines = lines[-request.lines :]
    return replace(
        empty_log,
        lines=lines,
        end=chunk.end,
        gap=chunk.gap,
        ended=empty_log.ended and not chunk.running and not chunk.has_more,
    )
