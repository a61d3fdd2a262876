"""Logs as an operator reads them: the events of a job, and the log of its worker on a node. Pure."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from fog_common.errors import ConfigError, Refused
from fog_common.wire.api.jobs import JobEvent, JobLog
from fog_common.wire.api.logs import WorkerLog
from fog_common.wire.api.requests import ReadLog, ReadWorkerLog
from fog_common.wire.api.states import ENDED, OFFLINE
from fog_common.wire.control.logs import PIECE_BYTES, LogCursor
from fog_common.wire.text import listed, printable
from fog_coordinator.core import Core
from fog_coordinator.state.jobs.history import LOG_LINES
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.nodes.node import Node

SILENT_S: Final = 5.0
"""Wait for a node's piece after which the reader is told of it."""


def job_log(core: Core, now: float, job: Job, question: ReadLog) -> JobLog:
    if not 1 <= question.lines <= LOG_LINES:
        raise ConfigError(f"lines: expected 1 to {LOG_LINES}, got {question.lines}")
    lines = [line for line in core.book[job.id].log.lines if line.number > question.after][-question.lines :]
    events = tuple(JobEvent(at=line.at, text=line.text, number=line.number) for line in lines)
    return JobLog(now=now, job=job.id, events=events, ended=job.state in ENDED)


def worker_log(core: Core, now: float, user: str, job: Job, node: Node, question: ReadWorkerLog) -> WorkerLog:
    """ConfigError for a node that has no part in the job; Refused with the node's reason."""
    empty = WorkerLog(job=job.id, node=node.node, ended=job.state in ENDED)
    if not (nodes := job.visited()):
        return replace(empty, end=LogCursor())
    if node.node not in nodes:
        raise ConfigError(f"{job.id} has had no worker on {node.node}, only on {listed(sorted(nodes))}")
    if node.state == OFFLINE:
        return replace(empty, absent=f"{node.node} is offline: {node.why}")
    piece, waited_s = core.log_relay.fetch(now, user, question, node.profile.site)
    if piece is None:
        return replace(empty, absent=f"{node.node} does not answer") if waited_s >= SILENT_S else replace(empty, ended=False)
    if piece.refusal:
        raise Refused(f"{node.node} does not show its log: {printable(piece.refusal)}")
    lines = tuple(printable(line, PIECE_BYTES) for line in piece.text.decode(errors="replace").split("\n") if line)
    lines = lines[-question.lines :] if question.after is None else lines
    return replace(empty, lines=lines, end=piece.end, gap=piece.gap, ended=empty.ended and not piece.running and not piece.more)
