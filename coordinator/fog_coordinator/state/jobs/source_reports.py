"""Reads what the nodes of a serving job report about their sources, the cameras and sensors that feed its model.

A node is believed only about the sources that the job names and that the node has announced.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from fog_common.wire.control.messages import WorkerState
from fog_common.wire.serving.sources import MAX_PROBLEM_CHARS, SourceKind, SourceState, reported_counts
from fog_common.wire.serving.takeover import RoleStates
from fog_common.wire.text import printable
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.worker_reports import READY, worker_of
from fog_coordinator.state.nodes.node import Node

MAX_FAULT_NAME_CHARS: Final = 40
MAX_REPORT_AGE_S: Final = 30.0
"""A worker reports to its agent every few seconds. One whose last report is older than this hangs."""


def sources_on(job: Job, node: Node) -> dict[str, SourceKind]:
    """Return the kind of each source that the job names and the node has."""
    announced = node.profile.sources or {}
    return {name: announced[name] for name in job.source_names if name in announced}


def believed_sources(job: Job, node: Node, worker: WorkerState) -> list[SourceState]:
    """Return one report for each of the job's sources on the node that the worker mentions, in the job's order."""
    if not worker.sources:
        return []
    reports = {report.name: report for report in worker.sources}
    return [
        _checked_report(reports[name], kind, job.event_broker)
        for name, kind in sources_on(job, node).items()
        if name in reports
    ]


def current_sources(job: Job, node: Node) -> tuple[list[SourceState], list[str]]:
    """Return the reports that hold now, and the names of the sources that should have one but do not."""
    reports = believed_sources(job, node, worker) if (worker := current_worker(job, node)) else []
    reported = {report.name for report in reports}
    return reports, [name for name in sources_on(job, node) if name not in reported and not stands_by(job, node, name)]


def current_worker(job: Job, node: Node) -> WorkerState | None:
    """The last report of an offline node, or of a worker that hangs or has ended, says nothing about the present."""
    worker = worker_of(job, node)
    is_current = node.online and worker is not None and worker.phase == READY and worker.age_s <= MAX_REPORT_AGE_S
    return worker if is_current else None


def role_states(job: Job, node: Node) -> RoleStates:
    worker = None if node.awaits_heartbeat else current_worker(job, node)
    return (worker.role_states or {}) if worker else {}


def stands_by(job: Job, node: Node, source: str) -> bool:
    """Whether other nodes are to watch all machines that this source shares with them."""
    roles = job.serving.machines.roles.get(node.node, {}).get(source, {}) if job.serving else {}
    return bool(roles) and "watch" not in roles.values()


def _checked_report(report: SourceState, kind: SourceKind, broker: str | None) -> SourceState:
    """Make the report's texts printable, and replace its claims by what the coordinator knows itself."""
    events = None
    if report.events is not None and broker is not None:
        events = replace(
            report.events,
            broker=broker,
            topic=printable(report.events.topic, len(report.events.topic)),
            problem=printable(report.events.problem, MAX_PROBLEM_CHARS),
        )
    return replace(
        report,
        kind=kind,
        problem=printable(report.problem, MAX_PROBLEM_CHARS),
        faults={printable(name, MAX_FAULT_NAME_CHARS): count for name, count in report.faults.items()},
        last_fault=printable(report.last_fault, MAX_PROBLEM_CHARS),
        events=events,
        counts=reported_counts(report.counts) if report.counts else report.counts,
    )
