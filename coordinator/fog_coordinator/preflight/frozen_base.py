"""Decides whether a job leaves its frozen base, the weights that are not trained, out of messages and checkpoints.

That is safe only if all workers have the same base. The coordinator decides once, when the job starts, and records the
base's digest as `frozen` in `job.inputs`, the description of the model's inputs that all workers get. A job without
that digest sends full models. This module does no I/O.
"""

from __future__ import annotations

from msgspec import UNSET
from msgspec.structs import replace

from fog_common.grouping import grouped
from fog_common.wire.control.messages import WorkerState
from fog_common.wire.text import format_list
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.worker_reports import READY, workers_of
from fog_coordinator.state.nodes.node_table import NodeTable

SAME_BASE_REMEDY = "write the initial weights with `fogctl architectures init` and name that file in model.weights"


def agree_on_base(job: Job, node_table: NodeTable) -> str:
    """Record the frozen base of a job that is about to start, if all its ready workers have the same one.

    Returns:
        A line for the job's log, or an empty string if there is nothing to report.
    """
    nodes_by_digest = grouped(
        (worker.frozen_digest or "", name)
        for name, worker in workers_of(job, node_table).items()
        if worker.phase == READY
    )
    if job.inputs is None or not any(nodes_by_digest):
        return ""
    if "" in nodes_by_digest:
        return (
            f"whole models are sent, because no frozen base is known on {format_list(nodes_by_digest[''], 4)}; "
            "if model.weights is a file of `fogctl architectures init`, write it again"
        )
    if len(nodes_by_digest) > 1:
        bases = "; ".join(f"{digest} on {format_list(names, 4)}" for digest, names in list(nodes_by_digest.items())[:4])
        return (
            f"whole models are sent, because the nodes' frozen bases differ ({bases}); "
            f"to send only what is trained, {SAME_BASE_REMEDY}"
        )
    (digest,) = nodes_by_digest
    job.inputs = replace(job.inputs, frozen=digest)
    return f"the frozen base {digest} is the same on all nodes: only the trained weights are sent"


def base_mismatch(job: Job, worker: WorkerState) -> str | None:
    """Return why a worker that joined late lacks the job's frozen base, or None if it has it."""
    if job.inputs is None or job.inputs.frozen is UNSET or worker.frozen_digest == job.inputs.frozen:
        return None
    # With `method.layers`, the nodes exchange only the named layers. The digest then merely describes the job's result,
    # so a different base is no reason to refuse the worker.
    if job.spec["method"].get("layers"):
        return None
    return (
        f"its frozen base is {worker.frozen_digest or 'unknown'}, but the job began with {job.inputs.frozen}; "
        "give it the same foglearn, module and files and restart its agent. "
        f"If it is another kind of processor, {SAME_BASE_REMEDY}, then submit again"
    )
