"""Formats the nodes' recordings, and says what to do next with a recorded data set."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from fog_common.wire.api.recordings import RecordingReport
from fog_common.wire.data.recordings import RecordedDataset
from fog_common.wire.text import format_list, group_nodes_by_text, printable
from fogctl.show.output import format_bytes, format_duration, format_table

MIN_PHOTOS: Final = 100
MIN_GOOD_PHOTOS: Final = 500
"""The photos over all nodes from which the threshold for defects holds."""
PHOTO_BASE: Final = "facebook/dinov2-small"
WINDOW_ROWS: Final = 30
WINDOW_STEP: Final = 5
MAX_WINDOW_VALUES: Final = 1024
"""A sensor with many quantities gets shorter windows, because the sums grow with the square of a window's values."""
_COLUMNS: Final = ("DATA SET", "NODE", "NUMBER", "SOURCE", "CLASS", "STATE", "COUNT", "SIZE", "LEFT")
_YAML_WORDS: Final = ("true", "false", "yes", "no", "on", "off", "null")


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
                reasons.append((node, printable(f"{dataset.name} {recording.number}: {recording.reason}", 600)))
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
            f"next: fogctl data recordings {name} --wait    # prints a job file at the end",
            f"or:   fogctl data stop {name}                 # ends it, and keeps what it has",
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
    lines = ["", f"next: save this as {name}.yaml", "", *job_file_lines(usable), ""]
    lines += [
        f"then: fogctl submit {name}.yaml --wait",
        f"      fogctl serve {name} --source {first.source} --events BROKER    # as in agent.yaml",
    ]
    if _has_few_good_photos(list(usable.values())):
        lines.append(f"fewer than {MIN_GOOD_PHOTOS} photos in all may give many false alarms; record for longer")
    elif short_nodes := [node for node, dataset in usable.items() if _has_fewer_photos([dataset], MIN_PHOTOS)]:
        lines.append(f"fewer than {MIN_PHOTOS} photos on {format_list(short_nodes)} may not do; record for longer")
    if len(_classes_of(usable.values())) == 1:
        lines.append(f"or, for a classifier: fogctl data record {first.source} --as {name} --class OTHER --for 10m")
    return lines


def job_file_lines(datasets: Mapping[str, RecordedDataset]) -> list[str]:
    """Return a job file for these nodes' data set. It learns the classes if there are any, or else finds anomalies."""
    first = next(iter(datasets.values()))
    classes = sorted(_classes_of(datasets.values()))
    data = ["data:", f"  name: {first.name}", "  local: true"]
    if any(dataset.private for dataset in datasets.values()):
        lines = _private_job_lines(data, classes)
    elif first.kind == "camera":
        lines = _camera_job_lines(data, classes)
    else:
        lines = _sensor_job_lines(data, classes, list(datasets.values()))
    lines = [f"name: {first.name}", *lines]
    lines += [f"nodes: {{select: {{names: {_yaml_list(list(datasets))}}}}}", "evaluation: {where: federated}"]
    lacking = [node for node, dataset in datasets.items() if len(_classes_of([dataset])) < len(classes)]
    if len(classes) > 1 and lacking:
        lines.append(f"# Every node needs every class, so first record the missing ones on {format_list(lacking)}.")
    return lines


def _private_job_lines(data: Sequence[str], classes: Sequence[str]) -> list[str]:
    """Return the lines for a classifier of photos that trains in steps, since sums give no differential privacy."""
    return [
        "method: {name: fedavg, local_steps: 30}",
        f"model: {{name: cnn, input_shape: [3, 64, 64], classes: {len(classes)}}}",
        *data,
        "  scale: {shift: [0], divide: [255]}",
        "train: {rounds: 20, optimizer: adam, lr: 0.003}",
        f"privacy: {{dp: {{epsilon: 2, classes: {_yaml_list(classes)}}}}}  # the source has a privacy budget",
    ]


def _camera_job_lines(data: Sequence[str], classes: Sequence[str]) -> list[str]:
    if len(classes) > 1:
        model = f"model: {{name: ridge, source: {PHOTO_BASE}, classes: {len(classes)}}}"
    else:
        model = f"model: {{name: kmeans, source: {PHOTO_BASE}}}"
    return ["method: {name: fedavg}", "# The machine that submits this job needs the extra `models`.", model, *data]


def _sensor_job_lines(data: Sequence[str], classes: Sequence[str], datasets: Sequence[RecordedDataset]) -> list[str]:
    features, feature_lines = _feature_lines(datasets)
    rows = WINDOW_ROWS
    if len(classes) > 1:
        model = f"model: {{name: ridge, input_shape: [{len(features)}, {rows}], classes: {len(classes)}}}"
        data = [*data, "  label: class"]
    else:
        # The spectrum of slow readings differs so much between steady and changing times that it hides a shifted level.
        rows = min(rows, MAX_WINDOW_VALUES // max(1, len(features)))
        model = f"model: {{name: kmeans, features: values, input_shape: [{len(features)}, {rows}]}}"
    windows = f"  windows: {{length: {rows}, step: {min(rows, WINDOW_STEP)}, time: time, group: recording}}"
    return ["method: {name: fedavg}", model, *data, *feature_lines, windows]


def _feature_lines(datasets: Sequence[RecordedDataset]) -> tuple[list[str], list[str]]:
    """Return the quantities that are worth training on at every node, and the lines of the job file that name them."""
    all_names = dict.fromkeys(name for dataset in datasets for name in (*dataset.quantities, *dataset.other_quantities))
    features = [name for name in all_names if all(name in dataset.quantities for dataset in datasets)]
    if not features:
        return [], ["  features: []  # the recordings have no quantity in common; give their topics the same names"]
    lines = [f"  features: {_yaml_list(features)}"]
    if left_out := [printable(name) for name in all_names if name not in features]:
        lines.append(f"  # left out as constant, words, incomplete or about the sensor: {format_list(left_out, 10)}")
    return features, lines


def _has_few_good_photos(datasets: Sequence[RecordedDataset]) -> bool:
    return len(_classes_of(datasets)) < 2 and _has_fewer_photos(datasets, MIN_GOOD_PHOTOS)


def _has_fewer_photos(datasets: Sequence[RecordedDataset], limit: int) -> bool:
    counts = [recording.count for dataset in datasets for recording in dataset.recordings]
    return datasets[0].kind == "camera" and None not in counts and sum(filter(None, counts)) < limit


def _classes_of(datasets: Iterable[RecordedDataset]) -> set[str]:
    recordings = (recording for dataset in datasets for recording in dataset.recordings)
    return {recording.class_name for recording in recordings if recording.state != "failed"} - {""}


def _yaml_list(names: Sequence[str]) -> str:
    def quoted(name: str) -> str:
        is_plain = re.fullmatch(r"[A-Za-z][\w./-]*", name) and name.lower() not in _YAML_WORDS
        return name if is_plain else json.dumps(printable(name), ensure_ascii=False)

    return f"[{', '.join(map(quoted, names))}]"
