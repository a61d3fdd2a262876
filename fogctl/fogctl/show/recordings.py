"""Formats the nodes' recordings, and says what to do next with a recorded data set."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from fog_common.wire.api.recordings import RecordingReport
from fog_common.wire.data.recordings import ENDS_EARLY, RecordedDataset
from fog_common.wire.text import format_duration, format_list, group_nodes_by_text, printable
from fogctl.show.output import format_bytes, format_table

MIN_PHOTOS: Final = 100
_COLUMNS: Final = ("DATA SET", "NODE", "NUMBER", "SOURCE", "CLASS", "STATE", "COUNT", "SIZE", "LEFT")


def failure_lines(report: RecordingReport) -> list[str]:
    """Return why nodes have refused or not answered, with one line for all nodes that have the same reason."""
    reasons = [(node.node, node.refusal or node.absent) for node in report.nodes]
    return group_nodes_by_text((node, printable(reason, 500)) for node, reason in reasons if reason)


def recording_lines(report: RecordingReport) -> list[str]:
    """Return a table of the recordings, followed by the reasons that the nodes give."""
    rows = []
    reasons = []
    datasets = [(dataset, node.node) for node in report.nodes for dataset in node.datasets]
    for dataset, node in sorted(datasets, key=lambda pair: pair[0].name):
        for recording in dataset.recordings:
            unit = "photos" if dataset.kind == "camera" else "values"
            rows.append(
                [
                    dataset.name,
                    node,
                    str(recording.number),
                    dataset.source,
                    printable(recording.class_name) or "-",
                    recording.state,
                    "withheld" if recording.count is None else f"{recording.count} {unit}",
                    format_bytes(recording.size_bytes),
                    format_duration(recording.left_s) if recording.state == "recording" else "-",
                ]
            )
            if recording.reason:
                prefix = "warning: " if recording.reason.startswith(ENDS_EARLY) else ""
                reasons.append((node, printable(f"{prefix}{dataset.name} {recording.number}: {recording.reason}", 600)))
    if not rows:
        return failure_lines(report) or ["no recordings; `fogctl docs record` shows how to make one"]
    table = format_table(_COLUMNS, rows, optional_columns=("SOURCE", "SIZE"))
    return [*table, *group_nodes_by_text(reasons), *failure_lines(report)]


def next_step_lines(report: RecordingReport) -> list[str]:
    """Return what to do next with the one data set in the report."""
    datasets = {node.node: dataset for node in report.nodes for dataset in node.datasets}
    if not datasets:
        return []
    first = next(iter(datasets.values()))
    name = first.name
    states = {recording.state for dataset in datasets.values() for recording in dataset.recordings}
    if states & {"recording", "waiting"}:
        return [
            "",
            f"`fogctl data stop {name}` ends it early, and keeps what it has.",
            f"Next: `fogctl data recordings {name} --wait`",
        ]
    usable = {node: dataset for node, dataset in datasets.items() if dataset.usable}
    if not usable:
        return []
    can_train_privately = first.kind == "camera" and len(_classes_of(usable.values())) > 1
    if any(dataset.private for dataset in usable.values()) and not can_train_privately:
        return [
            "",
            f"{name} has the privacy budget of {first.source}, so it needs a job with privacy.dp, which trains",
            "on photos of two or more classes, but not on a sensor's windows; see `fogctl docs record`",
        ]
    lines = [""]
    if short_nodes := [node for node, dataset in usable.items() if _has_few_photos(dataset)]:
        lines.append(f"fewer than {MIN_PHOTOS} photos on {format_list(short_nodes)} may not do; record for longer")
    if len(_classes_of(usable.values())) == 1:
        lines.append(
            f"For a classifier, first: `fogctl data record {first.source} --as {name} --class OTHER --for 10m`"
        )
    return [*lines, f"Next: `fogctl train {name}`"]


def _has_few_photos(dataset: RecordedDataset) -> bool:
    counts = [recording.count for recording in dataset.recordings]
    return dataset.kind == "camera" and None not in counts and sum(filter(None, counts)) < MIN_PHOTOS


def _classes_of(datasets: Iterable[RecordedDataset]) -> set[str]:
    recordings = (recording for dataset in datasets for recording in dataset.recordings)
    return {recording.class_name for recording in recordings if recording.state != "failed"} - {""}
