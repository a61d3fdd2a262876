"""The life of a serving job. Pure.

    queued --its export is there--> waiting for nodes --one is eligible--> preparing --one worker is ready--> running

It waits for no other job, and nothing that a node does ends it: only a person, a budget, or an export that fails.
"""

from __future__ import annotations

from collections.abc import Iterator

from fog_common.errors import FogError, Refused
from fog_common.wire.api.states import FAILED, PREPARING, QUEUED, RUNNING, WAITING
from fog_common.wire.text import listed
from fog_coordinator.fleet.fleet_state import FleetState
from fog_coordinator.placement import node_selection
from fog_coordinator.placement.eligible import is_there
from fog_coordinator.preflight.readiness import lacking
from fog_coordinator.registry.registry import ModelRegistry
from fog_coordinator.serving.members import first_seats
from fog_coordinator.serving.versions import cutting_of, served_version
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.job_table import JobTable
from fog_coordinator.state.nodes.node_table import Registry
from fog_coordinator.state.problem_texts import cut
from fog_coordinator.state.serving.served import Serving
from fog_learning.job.registry_model import registered_model
from fog_learning.job.sections import JobFile


def check_service(file: JobFile, book: JobTable, models: ModelRegistry, registry: Registry) -> Serving | None:
    """What a new job would serve; None before its export. Refused if it never could. Changes nothing."""
    version = models.resolve(file.model["registry"])
    if (other := book.serving(version.name)) is not None:
        ways = f"`fogctl rollout {version.ref}` changes its version, `fogctl job stop {other.job.id}` ends it"
        raise Refused(f"job {other.job.id} serves {version.name} already; {ways}")
    if version.card is not None and version.card.scale == "per_node":
        known = sorted(version.card.scales)
        selected = {*file.nodes.select.names, *(node.node for node in node_selection.matching(file.nodes, registry))}
        if selected.isdisjoint(known):
            raise Refused(
                f"{version.ref} was trained with data.scale: per_node, and has the input scaling of {listed(known) or 'no node'} only; none "
                f"of these is {node_selection.described(file.nodes)}"
            )
    return _serving(file, models, start=False)


def admit_services(now: float, fleet_state: FleetState) -> Iterator[tuple[Job, str]]:
    """Start the serving jobs that can start. Yields as jobs.admission.admit does."""
    for entry in sorted(
        (entry for entry in fleet_state.book if entry.job.serves and entry.job.state in (WAITING, QUEUED)), key=lambda each: each.job.order
    ):
        job = entry.job
        try:
            job.serving = job.serving or _serving(entry.file, fleet_state.models, start=True)
        except FogError as error:
            fleet_state.end(now, job, FAILED, str(error))
            continue
        if job.serving is None:
            state, why = QUEUED, f"{entry.file.model['registry']} is being exported"
        else:
            why = cut(first_seats(job, entry.file, entry.method, fleet_state.registry, [other.job for other in fleet_state.book.placed]) or "")
            state = WAITING if why else PREPARING
        if (state, why) != (job.state, job.why):
            job.state, job.why, job.since = state, why, job.since if state == job.state else now
            if job.seats:
                job.view += 1
                fleet_state.index(now, job)
            yield job, f"{state.replace('_', ' ')}: {why or listed(job.roster)}"


def begin_service(now: float, job: Job, fleet_state: FleetState) -> None:
    """Let a job that is prepared run as soon as one of its workers is ready."""
    if not any(node is not None and is_there(node) and lacking(job, node) is None for node in map(fleet_state.registry.get, job.roster)):
        return
    fleet_state.log(now, job, "serving resumes" if job.under_way else "serving begins")
    job.paused_s, job.paused_at = job.stood_s(now), None
    job.state, job.since, job.why = RUNNING, now, ""
    job.started_at = now if job.started_at is None else job.started_at
    fleet_state.write(job)


def _serving(file: JobFile, models: ModelRegistry, start: bool) -> Serving | None:
    wanted = registered_model(file)
    assert wanted is not None
    cutting = cutting_of(file)
    served = served_version(models, models.resolve(wanted.registry), wanted.precision, cutting, start)
    return None if served is None else Serving(wanted.name, served, cutting=cutting)
