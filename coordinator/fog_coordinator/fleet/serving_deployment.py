"""Builds the `Deployment` with which the coordinator tells one node of a serving job which model versions to load.

If the model is split across nodes, each helper computes a *segment*, a run of its later layers. `links` are the helpers
to which a task may send activations. A *release* is one version of the model as a node serves it, and its `export` is
its ONNX files. This module does no I/O.
"""

from __future__ import annotations

from msgspec.structs import replace

from fog_common.wire.serving.deployment import Deployment, Release
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.serving.served import ServedVersion, ServingJobState
from fog_coordinator.state.serving.splits import SplitState


def deployment_of(job: Job, node: str) -> Deployment | None:
    """Return the node's deployment, or None for a job that does not serve.

    This is called at every heartbeat, so its cost must not grow with the number of the job's nodes.
    """
    if (serving := job.serving) is None:
        return None
    assignment = next(iter(job.assignment_index.on_node(node)), None)
    split_state = serving.split_state
    if split_state is not None and assignment is not None and assignment.slot < 0:  # only helpers have no slot
        return _segment_deployment(serving, split_state, assignment.task)
    unsplit = _entry_deployment(serving, node, "" if assignment is None else assignment.task)
    if split_state is None or assignment is None:
        memory = job.node_memory(node)
        if memory.swaps_in_place and job.can_swap():
            unsplit = replace(unsplit, swaps_in_place=True)
        max_batch = memory.batch(job.max_batch)
        return replace(unsplit, max_batch=max_batch) if max_batch < job.max_batch else unsplit

    def with_split(release: Release) -> Release:
        # After the loss of a helper, the entry may have too many blocks of its own. The rollout then times out.
        compares = bool(unsplit.shadow or unsplit.compare_on_labels) and split_state.can_run_alone(
            assignment.task, unsplit.active.version, unsplit.active.export, release.export
        )
        return replace(
            release, split=split_state.entry_split(assignment.task, release.version, release.export, compares)
        )

    links = tuple(split_state.entries[assignment.task].helpers) if assignment.task in split_state.entries else ()
    return replace(
        unsplit,
        active=with_split(unsplit.active),
        standby=None if unsplit.standby is None else with_split(unsplit.standby),
        links=links,
    )


def current_deployment(job: Job, node: str, now: float) -> Deployment | None:
    """Return the node's deployment with its machines' roles, and an operator's acceptance of its drift until that expires."""
    if job.serving is None or (deployment := deployment_of(job, node)) is None:
        return None
    if roles := job.serving.machines.roles.get(node):
        deployment = replace(deployment, machine_roles=roles)
    if (sent := job.serving.drift_acceptances.get(node)) is None or now >= sent.expires_at:
        return deployment
    return replace(deployment, drift_acceptance=sent.acceptance)


def _entry_deployment(serving: ServingJobState, node: str, task: str) -> Deployment:
    """Return the deployment of an entry, as if the model were not split.

    `active` answers requests. During a rollout, `standby` is loaded too, as the candidate or the rollback target. With
    `shadow` it gets copies of the requests, and with `falls_back` it answers if `active` cannot be loaded. `stable` is
    the job's version, if this node runs another one. A new `attempt` number makes the node retry versions that have
    failed.
    """
    if serving.rollout is None:
        return Deployment(serving.model, serving.active.release(node), task=task)
    versions = serving.rollout.versions_for(node)
    standby = None if versions.standby is None else serving.release(versions.standby, node)
    runs_other_version = versions.active != serving.active.version and not versions.falls_back
    stable = serving.active.release(node) if runs_other_version else None
    active = serving.release(versions.active, node)
    deployment = Deployment(
        serving.model, active, standby, versions.falls_back, versions.shadow, serving.rollout.attempt, stable, task
    )
    # The rollout's policy may judge the candidate on the node's labelled examples instead of on copied requests.
    if versions.shadow and serving.rollout.compares_on_labels:
        return replace(deployment, shadow=False, compare_on_labels=True)
    return deployment


def _segment_deployment(serving: ServingJobState, split_state: SplitState, task: str) -> Deployment:
    """Return the deployment of a helper: the job's version, and every other version that its entries use it for."""

    crowded_out = serving.crowded_out(task)

    def with_split(served: ServedVersion) -> Release:
        split = split_state.segment_split(task, served.version, served.export)
        # `release` takes a node's name to look up that node's input scaling, which a helper does not need.
        return replace(served.release(""), split=replace(split, chains=()) if served.version in crowded_out else split)

    # For each helper and version, `index.chains` has the sequences of tasks that send requests through that helper.
    other_releases = tuple(
        with_split(served)
        for version, served in serving.other_versions.items()
        if version in split_state.index.chains.get(task, ())
    )
    return Deployment(
        serving.model,
        with_split(serving.active),
        attempt=serving.attempt,
        task=task,
        is_helper=True,
        other_releases=other_releases,
        links=tuple(sorted(split_state.index.downstream.get(task, ()))),
    )
