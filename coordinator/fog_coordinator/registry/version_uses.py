"""The jobs and models that need a version, which therefore stays. Pure."""

from __future__ import annotations

from fog_common.wire.api.models import ModelUse, UsePurpose
from fog_common.wire.files.modules import pinned_modules
from fog_coordinator.registry.projects import job_bases, result_bases
from fog_coordinator.registry.registry import ModelRegistry
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.job_table import JobTable
from fog_coordinator.state.jobs.serving_reports import serving_state
from fog_coordinator.state.nodes.node_table import Registry


def model_uses(book: JobTable, nodes: Registry, models: ModelRegistry) -> dict[str, tuple[ModelUse, ...]]:
    """`NAME:N` -> its uses by jobs that have not ended and, of a module or of base weights, by versions that were trained with it."""
    uses: dict[str, tuple[ModelUse, ...]] = {}
    for job in (entry.job for entry in book.live):
        for name, number in sorted(job.model_versions()):
            states = {seat.node: serving_state(job, nodes.get(seat.node)) for seat in job.seats}
            answering = tuple(sorted(node for node, state in states.items() if state is not None and state.answering == number))
            uses[f"{name}:{number}"] = (*uses.get(f"{name}:{number}", ()), ModelUse(job=job.id, purpose=_purpose(job, number), nodes=answering))
        for code in pinned_modules(job.spec).values():
            uses[code.reference] = (*uses.get(code.reference, ()), ModelUse(job=job.id, purpose="code"))
        for base in job_bases(job.spec):
            uses[base] = (*uses.get(base, ()), ModelUse(job=job.id, purpose="input"))
    trained: dict[tuple[str, ...], list[ModelUse]] = {}
    for version in models:
        for base in result_bases(version):
            uses[base] = (*uses.get(base, ()), ModelUse(model=version.ref, purpose="input"))
        if (module := version.trained_module) is not None:
            trained.setdefault((module.name, *module.code), []).append(ModelUse(model=version.ref, purpose="code"))
    for version in models:
        if version.module is not None and (users := trained.get((version.name, *version.module.code))):
            uses[version.ref] = (*uses.get(version.ref, ()), *users)
    return uses


def _purpose(job: Job, number: int) -> UsePurpose:
    if not job.serves:
        return "input"
    rollout = job.serving.rollout if job.serving is not None else None
    if rollout is None or number == rollout.stable:
        return "deployed"
    return "candidate" if number == rollout.new else "way_back"
