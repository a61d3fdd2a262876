"""The coordinator's handling of a serving job, from submission until it runs. Does no I/O.

1. Queued: the model is being exported to ONNX.
2. Waiting for nodes: the export exists, but no node is eligible yet.
3. Preparing: nodes are assigned (`job.roster` lists them), and their workers are starting.
4. Running: this begins as soon as one worker is ready.

A serving job never waits for another job, and nothing that a node does ends it. Only a user, an exhausted budget, a
failed export or a model that is too large for all of its nodes can.
"""

from __future__ import annotations

from collections.abc import Iterator

from fog_common.errors import FogError, Refused
from fog_common.wire.api.models import ModelVersion
from fog_common.wire.api.states import FAILED, PAUSED, PREPARING, QUEUED, WAITING
from fog_common.wire.text import format_list
from fog_coordinator.fleet.fleet_state import FleetState
from fog_coordinator.placement import node_selection
from fog_coordinator.placement.eligible import is_available
from fog_coordinator.preflight.readiness import wait_reason_of
from fog_coordinator.registry.registry import ModelRegistry
from fog_coordinator.serving.chain_proposal import misfit_reason
from fog_coordinator.serving.joint_inputs import check_inputs_meet
from fog_coordinator.serving.members import assign_first_nodes
from fog_coordinator.serving.sources import check_source_names
from fog_coordinator.serving.versions import new_serving_state
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.job_table import JobTable
from fog_coordinator.state.nodes.node_table import NodeTable
from fog_coordinator.state.problem_texts import truncate_text
from fog_coordinator.state.serving.served import ServingJobState
from fog_learning.job.sections import JobFile, job_spec


def check_serving_job(
    file: JobFile, job_table: JobTable, models: ModelRegistry, node_table: NodeTable
) -> ServingJobState | None:
    """Validate a new serving job without changing anything.

    Returns:
        The state with which the job would start, or None if the model is not exported yet.

    Raises:
        ConfigError: None of the selected nodes has one of the job's sources.
        Refused: Another job serves the model already, or this job could never serve it.
    """
    version = models.resolve(file.model["registry"])
    if (other := job_table.serving_entry(version.name)) is not None:
        raise Refused(_already_served_message(other.job, version))
    sources = job_spec(file)["method"].get("sources", ())
    check_source_names(file, sources, node_table)
    check_inputs_meet(version, file, sources, node_table)
    # The model card says whether each node scaled its training inputs by its own statistics.
    if version.card is not None and version.card.scale == "per_node":
        scaled_nodes = sorted(version.card.scales)
        selected = {
            *file.nodes.select.names,
            *(node.node for node in node_selection.matching_nodes(file.nodes, node_table)),
        }
        if selected.isdisjoint(scaled_nodes):
            raise Refused(
                f"{version.ref} was trained with data.scale: "
                f"per_node, and has the input scaling of {format_list(scaled_nodes) or 'no node'} only; "
                f"none of these is {node_selection.describe_selector(file.nodes)}"
            )
    return new_serving_state(file, models, start=False)


def _already_served_message(job: Job, version: ModelVersion) -> str:
    assert job.pinned_model is not None
    number = job.serving.active.version if job.serving is not None else job.pinned_model[1]
    if job.state == PAUSED:
        advice = f"it is paused, and `fogctl job resume {job.id}` resumes it"
    elif number == version.number:
        advice = "`fogctl status` shows how it does"
    else:
        advice = f"`fogctl rollout {version.ref}` changes its version from {number} to {version.number}"
    restart = f"to serve it with other options, first run `fogctl serve --stop {version.name}`"
    return f"job {job.id} serves {version.name} already; {advice}; {restart}"


def admit_serving_jobs(now: float, fleet_state: FleetState) -> Iterator[tuple[Job, str]]:
    """Advance the queued and waiting serving jobs, and yield (job, log line) for each whose state or reason changed."""
    pending = (entry for entry in fleet_state.job_table if entry.job.serves and entry.job.state in (WAITING, QUEUED))
    for entry in sorted(pending, key=lambda entry: entry.job.order):
        job = entry.job
        if job.serving and job.started_at is None and job.serving.active.export.is_outdated:
            job.serving = None  # it has waited since before an upgrade
        try:
            job.serving = job.serving or new_serving_state(entry.file, fleet_state.models, start=True)
        except FogError as error:
            fleet_state.end_job(now, job, FAILED, str(error))
            continue
        if job.serving is None:
            state = QUEUED
            reason = f"{entry.file.model['registry']} is being exported"
        else:
            placed_jobs = fleet_state.job_table.placed_jobs
            refusal = assign_first_nodes(job, entry.file, entry.method, fleet_state.node_table, placed_jobs)
            fleet = fleet_state.node_table, fleet_state.models
            if refusal and not job.started_at and (misfit := misfit_reason(now, job, entry.file, entry.method, *fleet)):
                fleet_state.end_job(now, job, FAILED, truncate_text(misfit))
                continue
            reason = truncate_text(refusal or "")
            state = WAITING if reason else PREPARING
        if (state, reason) != (job.state, job.reason):
            job.enter(job.since if state == job.state else now, state, reason)
            if job.assignments:
                job.view += 1  # publishes a new revision of the job's placement
                fleet_state.reindex_job(now, job)
            yield job, f"{state.replace('_', ' ')}: {reason or format_list(job.roster)}"


def start_serving_if_ready(now: float, job: Job, fleet_state: FleetState) -> None:
    """Move a preparing job to running as soon as one of its workers is ready."""
    nodes = fleet_state.node_table.known(job.roster)
    if not any(is_available(node) and wait_reason_of(job, node) is None for node in nodes):
        return
    fleet_state.log(now, job, "serving resumes" if job.is_in_progress else "serving begins")
    job.run_on(now)
    if job.started_at is None:
        job.started_at = now
    fleet_state.write_job(job)
