"""A better plan for a placed job: before the start, from the workers' measurements; while it runs, if a better place lasts. Pure."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import UNSET
from msgspec.structs import replace

from fog_coordinator.placement import by_cost
from fog_coordinator.placement.eligible import eligible, task_of
from fog_coordinator.planning import planner
from fog_coordinator.preflight.learners import learner_blocks, note_memory
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.worker_reports import workers_of
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.nodes.node_table import Registry
from fog_learning.core.method import Method
from fog_learning.job.sections import JobFile
from fog_learning.models import is_own


def replan(job: Job, file: JobFile, method: Method, registry: Registry, taken: Mapping[str, str]) -> str:
    """Replace the plan if another one is clearly better by the workers' measurements; returns a line for the log, '' if the plan stays.

    A job with a user's own module or Learner gets its first plan here, because the workers have measured it by now.
    """
    if file.learner is UNSET or job.replanned:
        return _replan(job, file, method, registry, taken)
    job.blocks = learner_blocks(job, file, registry)
    lines = (_replan(job, file, method, registry, taken), note_memory(job, file, method, registry))
    job.replanned = True
    return "; ".join(filter(None, reversed(lines)))


def _replan(job: Job, file: JobFile, method: Method, registry: Registry, taken: Mapping[str, str]) -> str:
    if not job.blocks and is_own(file.model):
        job.blocks = next((worker.blocks for worker in workers_of(job, registry).values() if worker.blocks), ())
    if job.replanned or (job.plan is None and not planner.can_plan(file, job.blocks)):
        return ""
    job.replanned = True
    known = {node.node: node for node in registry}
    standing, better = by_cost.again(file, method, job, known, _open(job, registry, taken))
    job.plan = standing or job.plan
    if standing is not None and job.blocks:  # only now is the size of the model known
        job.needs = {**job.needs, **standing.memory}
    if standing is None or better is None:
        if standing is not None and job.runner_up is not None and job.runner_up.value < standing.value:
            job.runner_up = None  # its price is from before the measurements
        return ""
    job.runner_up, job.plan = standing, better
    if job.settled and better.settings != job.settled:  # keys that the job file fixes are not in `settled`
        job.settled = dict(better.settings)
        job.stale = {name: worker.incarnation for name, worker in workers_of(job, registry).items()}
    job.needs = {**job.needs, **better.memory}
    for seat in job.seats:
        node = known.get(better.places.get(seat.task, ""))
        if seat.bound == "free" and node is not None:
            seat.node, seat.site, seat.tier = node.node, node.profile.site, node.profile.tier
            job.seating.note(seat)
    return f"measured: a step takes {standing.seconds * 1000:.1f} ms with {standing.title}; better: {better.title}, {better.seconds * 1000:.1f} ms"


def relocate(now: float, job: Job, file: JobFile, method: Method, registry: Registry, taken: Mapping[str, str]) -> str:
    """Mark tasks to move to a place that has been better for long enough; returns a line for the log, '' if none moves."""
    seats = [seat for seat in job.seats if seat.bound == "free"]
    if not seats or file.placement is None or not planner.can_plan(file, job.blocks):
        return ""
    if any(not seat.incarnation or seat.successor or seat.wanted for seat in seats):
        return ""
    known = {node.node: node for node in registry}
    if job.plan is not None and any(job.plan.places.get(seat.task) != seat.node for seat in seats):  # a task has moved: predict again
        job.plan = by_cost.priced(file, method, job, known) or job.plan
    moving = by_cost.elsewhere(now, file, method, job, known, _open(job, registry, taken))
    for seat in seats:
        seat.wanted = moving.get(seat.task, "")
    return "; ".join(f"{seat.task} would be better off on {seat.wanted}: it moves there" for seat in seats if seat.wanted)


def _open(job: Job, registry: Registry, taken: Mapping[str, str]) -> dict[str, list[Node]]:
    """Free task -> nodes that may take it, without regard to memory, which the plan counts."""
    return {seat.task: eligible(registry, replace(task_of(job, seat), need=0), job, taken) for seat in job.seats if seat.bound == "free"}
