"""Describes the chain of a cut model, as it is planned or as it runs."""

from __future__ import annotations

from itertools import pairwise

from fog_common.errors import ConfigError
from fog_common.wire.api.plans import Chain, ChainNode, ChainPart
from fog_common.wire.api.states import PLACED_STATES
from fog_coordinator.api.usage import usage_by_node
from fog_coordinator.core import Core
from fog_coordinator.planning import planner
from fog_coordinator.planning.free_tasks import free_tasks, with_settings
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.worker_reports import worker_of
from fog_learning.core.registry import plan_of
from fog_learning.job.sections import JobFile


def chain_of(core: Core, job: Job, file: JobFile, now: float | None = None) -> Chain | None:
    """Return None unless the job is placed and its cuts are known. With `now`, the nodes have their measurements."""
    file = with_settings(file, job.planned_settings)
    method, settings = plan_of(file)
    if method.segments is None or not job.assignments or method.segments.is_cut_automatic(file):
        return None
    try:
        names = planner.model_spec_of(file, job.blocks).block_names
        bounds = sorted({0, *method.segments.cut(settings, names), len(names)})
    except ConfigError:  # no node has measured the model yet
        return None
    usage = {} if now is None else usage_by_node(core, job)

    def chain_node(name: str) -> ChainNode:
        if now is None or name not in usage:
            return ChainNode(name)
        node = core.node_table.get(name)
        worker = worker_of(job, node) if node and node.online and job.state in PLACED_STATES else None
        compute_s, wall_s = core.job_table[job.id].total_load(name).compute_s, job.wall_s(now)
        return ChainNode(
            name,
            worker.gauges.get("rss_bytes") if worker else None,
            min(1.0, compute_s / wall_s) if wall_s else None,
            usage[name].sent_bytes,
            usage[name].received_bytes,
            node.gauges.get("rtt_seconds", node.profile.rtt_s) if node else None,
        )

    fronts = [task for task in job.assignments if task.slot >= 0]
    behind = [
        [task] for free in free_tasks(file, method) if not free.role.rates and (task := job.assignment_of(free.task))
    ]
    parts = tuple(
        ChainPart(
            tasks[0].role if tasks is fronts else tasks[0].task,
            names[first:end],
            job.memory_of(tasks[0]),
            tuple(chain_node(task.node) for task in tasks),
        )
        # A U-shaped model has one more part, which is on the nodes with data again.
        for tasks, (first, end) in zip((fronts, *behind, fronts), pairwise(bounds), strict=False)
        if tasks
    )
    mixing_layer = next((block.mixing for block in job.blocks if block.mixing), "")
    wire, count = str(file.method.get("wire", "float32")), job.plan.micro_batches if job.plan else 1
    batches = f"{count} micro-batches in each step" if count > 1 else "whole batches"
    reason = f", because {mixing_layer} mixes the rows of a batch" if mixing_layer and count == 1 else ""
    return Chain(parts, f"wire {wire}; {batches}{reason}", wire, count, mixing_layer)
