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
WINDOW_ROWS: Final = 30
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
    if short_nodes := [node for node, dataset in usable.items() if _has_few_photos(dataset)]:
        lines.append(f"fewer than {MIN_PHOTOS} photos on {format_list(short_nodes)} may not do; record for longer")
    if len(_classes_of(usable.values())) == 1:
        lines.append(f"or, for a classifier: fogctl data record {first.source} --as {name} --class OTHER --for 10m")
    return lines


def job_file_lines(datasets: Mapping[str, RecordedDataset]) -> list[str]:
    """Return a job file that trains on these nodes' data set: a classifier if it has classes, or else an autoencoder."""
    first = next(iter(datasets.values()))
    class_count = len(_classes_of(datasets.values()))
    is_classifier = class_count > 1
    is_private = any(dataset.private for dataset in datasets.values())
    data = [f"  name: {first.name}", "  local: true"]
    if is_private:
        data.append("  scale: {shift: [0], divide: [255]}")
    if first.kind == "camera":
        shape = "3, 64, 64" if is_classifier else "3, 32, 32"
    else:
        features, feature_lines = _feature_lines(list(datasets.values()))
        shape = f"{len(features)}, {WINDOW_ROWS}"
        data += ["  label: class"] if is_classifier else []
        data += [*feature_lines, f"  windows: {{length: {WINDOW_ROWS}, step: 5, time: time, group: recording}}"]
    lines = [f"name: {first.name}", "method: {name: fedavg, local_steps: 30}"]
    if is_classifier:
        lines.append(f"model: {{name: cnn, input_shape: [{shape}], classes: {class_count}}}")
    else:
        lines += [f"model: {{name: autoencoder, input_shape: [{shape}]}}", "loss: reconstruction"]
    lines += ["data:", *data, f"nodes: {{select: {{names: {_yaml_list(list(datasets))}}}}}"]
    lines += ["train: {rounds: 20, optimizer: adam, lr: 0.003}", "evaluation: {where: federated}"]
    if is_private:
        classes = _yaml_list(sorted(_classes_of(datasets.values())))
        lines.append(f"privacy: {{dp: {{epsilon: 2, classes: {classes}}}}}  # the source has a privacy budget")
    if is_classifier and (lacking := [n for n, one in datasets.items() if len(_classes_of([one])) < class_count]):
        lines.append(f"# Every node needs every class, so first record the missing ones on {format_list(lacking)}.")
    return lines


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


def _has_few_photos(dataset: RecordedDataset) -> bool:
    counts = [recording.count for recording in dataset.recordings]
    return dataset.kind == "camera" and None not in counts and sum(filter(None, counts)) < MIN_PHOTOS


def _classes_of(datasets: Iterable[RecordedDataset]) -> set[str]:
    recordings = (recording for dataset in datasets for recording in dataset.recordings)
    return {recording.class_name for recording in recordings if recording.state != "failed"} - {""}


def _yaml_list(names: Sequence[str]) -> str:
    def quoted(name: str) -> str:
        is_plain = re.fullmatch(r"[A-Za-z][\w./-]*", name) and name.lower() not in _YAML_WORDS
        return name if is_plain else json.dumps(printable(name), ensure_ascii=False)

    return f"[{', '.join(map(quoted, names))}]"
