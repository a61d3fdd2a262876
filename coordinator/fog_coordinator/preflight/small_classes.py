"""Refuses a classifier from sums that could not learn one of its classes. Does no I/O."""

from __future__ import annotations

from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.worker_reports import workers_of
from fog_coordinator.state.nodes.node_table import NodeTable
from fog_learning.job.model_traits import traits_of
from fog_learning.job.privacy import MIN_GROUP_SIZE
from fog_learning.job.sums import MIN_EXAMPLES, small_classes_reason


def small_classes_problem(job: Job, node_table: NodeTable) -> str | None:
    """Return None also if a node keeps its counts to itself. The job's server then finds such a class in the sums."""
    if not traits_of((job.spec.get("model") or {}).get("name")).sums_by_class:
        return None
    counts: dict[str, list[int]] = {}
    for summary in (worker.examples for worker in workers_of(job, node_table).values() if worker.examples):
        if any(rows and slot not in summary.class_counts for slot, rows in summary.rows.items()):
            return None
        for by_class in summary.class_counts.values():
            for number, count in enumerate(by_class):
                name = summary.classes[number] if number < len(summary.classes) else str(number)
                counts.setdefault(name, []).append(count)
    is_masked = bool((job.spec.get("privacy") or {}).get("secure_aggregation"))
    small = [name for name, each in counts.items() if 0 < (sum(each) if is_masked else max(each)) < MIN_EXAMPLES]
    could_mask = len(job.roster) >= MIN_GROUP_SIZE and all(sum(counts[name]) >= MIN_EXAMPLES for name in small)
    return small_classes_reason(small, is_masked, could_mask) if small else None
