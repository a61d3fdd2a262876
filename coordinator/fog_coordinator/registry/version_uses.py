"""Finds the jobs and models that need a version in the model registry, and so prevent its removal. Does no I/O.

A version is a trained model, a module (model code without weights), or pretrained base weights. A job is pinned to
exact versions. A serving job may need several, because of a rollout, its switch from one version to another.
"""

from __future__ import annotations

from collections import defaultdict

from fog_common.wire.api.models import ModelUse, UsePurpose
from fog_common.wire.files.modules import pinned_modules
from fog_coordinator.registry.projects import job_base_weights, result_base_weights
from fog_coordinator.registry.registry import ModelRegistry
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.job_table import JobTable
from fog_coordinator.state.jobs.serving_reports import serving_state
from fog_coordinator.state.nodes.node_table import NodeTable


def model_uses(job_table: JobTable, nodes: NodeTable, models: ModelRegistry) -> dict[str, tuple[ModelUse, ...]]:
    """Return the uses of each version, by `NAME:N`.

    Jobs that have not ended count as uses. A module or base weights are also used by the versions trained with them.
    The purpose is "code" for a module, and "input" for weights that a job starts from.
    """
    uses = defaultdict[str, list[ModelUse]](list)
    for job in job_table.live_jobs:
        for name, number in sorted(job.model_versions()):
            states = {assignment.node: serving_state(job, nodes.get(assignment.node)) for assignment in job.assignments}
            serving_nodes = tuple(
                sorted(node for node, state in states.items() if state and state.active_version == number)
            )
            uses[f"{name}:{number}"].append(ModelUse(job=job.id, purpose=_purpose(job, number), nodes=serving_nodes))
        for module_pin in pinned_modules(job.spec).values():
            uses[module_pin.reference].append(ModelUse(job=job.id, purpose="code"))
        for base_reference in job_base_weights(job.spec):
            uses[base_reference].append(ModelUse(job=job.id, purpose="input"))
    # A trained version names its module by name and `code_identity`: the file's digest and the function in it that
    # builds the model.
    uses_by_module = defaultdict[tuple[str, ...], list[ModelUse]](list)
    for version in models:
        for base_reference in result_base_weights(version):
            uses[base_reference].append(ModelUse(model=version.ref, purpose="input"))
        if module := version.trained_module:
            uses_by_module[(module.name, *module.code_identity)].append(ModelUse(model=version.ref, purpose="code"))
    for version in models:
        if version.module and (module_uses := uses_by_module.get((version.name, *version.module.code_identity))):
            uses[version.ref] += module_uses
    return {reference: tuple(each) for reference, each in uses.items()}


def _purpose(job: Job, number: int) -> UsePurpose:
    """Return what the job uses the version for. "way_back" means that it is kept for a rollback."""
    if not job.serves:
        return "input"
    rollout = job.rollout
    if rollout is None or number == rollout.stable_version:
        return "deployed"
    return "candidate" if number == rollout.new_version else "way_back"
