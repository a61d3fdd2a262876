"""Reports what each data source adds to a model that combines several, and its share of the job's traffic.

A *source* is one *view* (a set of features) of the data. The task that closes the job's rounds reports the values among
each round's metrics (`numbers`).
"""

from __future__ import annotations

from fog_common.errors import ConfigError
from fog_common.grouping import grouped
from fog_common.wire.api.jobs import SourceInfo
from fog_common.wire.control.slots import Slots
from fog_coordinator.api.primary_metrics import primary_metrics_of
from fog_coordinator.state.jobs.job_table import JobEntry
from fog_learning.core.evaluation.class_counts import MAX_METRIC_VALUE
from fog_learning.core.evaluation.evaluation_sums import is_number_in_range
from fog_learning.core.evaluation.source_contributions import ADDED_VALUE_PREFIX, SHARE_PREFIX


def source_infos(entry: JobEntry) -> tuple[SourceInfo, ...]:
    """Return the sources in slot order, or none if the job's rounds do not report their value.

    `adds` is how much better the job's first primary metric is with the source than without it, and `share` is its part
    of the weights by which the model joins the sources. `serves` lists the other tasks whose traffic is included,
    because the same node runs them or holds replicas of their checkpoints.

    An implausible value, such as one above the metric's maximum (`most`), counts as unknown. Slots that the job does
    not have are ignored.
    """
    job = entry.job
    history = entry.history
    assignments = job.by_slot
    if not history.last_contribution_round.keys() & assignments.keys():
        return ()
    names = _view_names(entry)
    primary_metrics = primary_metrics_of(entry)
    max_value = primary_metrics[0].most if primary_metrics and primary_metrics[0].most is not None else MAX_METRIC_VALUE
    total_bytes = job.traffic.payload_bytes
    sent_by_node = job.traffic.by_node
    present_slots = history.rounds[history.newest_round].record.slots  # a bitmap
    placed = [(assignment.task, assignment.node) for assignment in job.assignments]
    tasks_by_node = grouped((node, task) for task, node in (*placed, *job.replica_holders.items()))
    infos = []
    for slot, assignment in assignments.items():
        measured_round = history.last_contribution_round.get(slot)
        metrics = history.metrics_of(measured_round)
        added_value = metrics.get(f"{ADDED_VALUE_PREFIX}{slot}")
        share = metrics.get(f"{SHARE_PREFIX}{slot}")
        received_bytes = entry.worker_counters.received_bytes(assignment.node)
        transferred_bytes = sent_by_node.get(assignment.node, 0.0) + received_bytes
        infos.append(
            SourceInfo(
                name=names.get(slot, f"source-{slot}"),
                node=assignment.node,
                round=measured_round,
                adds=added_value if is_number_in_range(added_value, -max_value, max_value) else None,
                share=share if is_number_in_range(share, 0.0, 1.0) else None,
                bytes_ratio=min(1.0, transferred_bytes / total_bytes) if total_bytes else None,
                serves=tuple(sorted({*tasks_by_node[assignment.node]} - {assignment.task})),
                present=Slots.in_bits(slot, present_slots) if present_slots else None,
            )
        )
    return tuple(infos)


def best_and_worst_source(entry: JobEntry) -> tuple[SourceInfo, ...]:
    """Return the sources that add most and least, or none if fewer than two have been measured."""
    ranked = sorted((source.adds, source.name, source) for source in source_infos(entry) if source.adds is not None)
    sources = [source for _, _, source in ranked]
    return (sources[-1], sources[0]) if len(sources) > 1 else ()


def _view_names(entry: JobEntry) -> dict[int, str]:
    """Return the name of each slot's view."""
    try:
        return dict(enumerate(entry.file.data.views))
    except ConfigError:
        return {}
