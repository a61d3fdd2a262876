"""Checks the class counts that a serving node reports, and adds them to its job's activity."""

from __future__ import annotations

from collections import Counter

from fog_common.wire.data.boxes import MAX_BOXES
from fog_common.wire.serving.monitoring import ClassCounts
from fog_coordinator.state.jobs.job_table import JobEntry
from fog_coordinator.state.jobs.serving_reports import serving_state
from fog_coordinator.state.nodes.node import Node
from fog_learning.serving.inference.answer_classes import AnswerClasses, answer_classes


def record_class_counts(now: float, entry: JobEntry, node: Node) -> None:
    """Record the window in the node's last report, unless it is known already or cannot be true.

    The names of the classes come from the coordinator's own record of the version.
    """
    job = entry.job
    state = serving_state(job, node)
    if job.serving is None or state is None or not state.monitor or not (reported := state.monitor.classes):
        return
    window = (node.workers[job.id].incarnation, reported.window)
    if entry.activity.has_window(node.node, window):
        return
    served = next((each for each in job.serving.all_versions if each.version == reported.version), None)
    classes = answer_classes(served.export.signature) if served else None
    if classes is None or not _is_possible(reported, classes):
        return
    counts = Counter[str]()
    for index, count in reported.counts.items():
        counts[classes.names[index]] += count
    entry.activity.add_classes(now, node.node, window, reported.answers, counts)


def _is_possible(reported: ClassCounts, classes: AnswerClasses) -> bool:
    max_total = reported.answers * (MAX_BOXES if classes.kind == "objects" else 1)
    rounding = len(reported.counts) // 2
    has_known_classes = all(index < len(classes.names) for index in reported.counts)
    return has_known_classes and sum(reported.counts.values()) <= max_total + rounding
