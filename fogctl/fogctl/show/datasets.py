"""Formats the data sets of a fleet for `fogctl data list`."""

from __future__ import annotations

from typing import Final

from fog_common.wire.api.datasets import DatasetList, FleetDataset
from fog_common.wire.text import format_duration, format_list, printable
from fogctl.show.output import format_table
from foglearn.datasets import HOW_TO_ADD_DATA, by_reason

KIND_TEXTS: Final = {"boxes": "photos, boxes", "series": "time series", "unknown": "-"}
MAX_REMARKS: Final = 3
"""The most problems that are shown for one data set."""


def dataset_lines(listing: DatasetList) -> list[str]:
    """Return a table of the data sets, remarks on those that need any, and the next command."""
    if not listing.datasets:
        return [f"No node has a data set. To add one, {HOW_TO_ADD_DATA}.", "To try a built-in one: fogctl train digits"]
    columns = ("NAME", "KIND", "NODES", "EXAMPLES", "CLASSES")
    lines = format_table(columns, [_row(dataset) for dataset in listing.datasets])
    remarks = [f"{printable(dataset.name, 64)}: {text}" for dataset in listing.datasets for text in _remarks(dataset)]
    commands = [dataset.command for dataset in listing.datasets]
    ready_commands = [command for command in commands if command.startswith("fogctl train ")]
    next_command = "fogctl train NAME" if len(ready_commands) > 1 else (ready_commands or commands)[0]
    return [*lines, *([""] if remarks else []), *remarks, "", f"Next: {printable(next_command)}"]


def _row(dataset: FleetDataset) -> list[str]:
    names = [copy.node for copy in dataset.nodes]
    classes = "-" if dataset.classes is None else str(dataset.classes)
    if not all(map(str.isdecimal, dataset.class_names)):
        shown_names = [printable(name, 12) for name in dataset.class_names[:3]]
        classes += f" ({', '.join(shown_names)}{', …' if (dataset.classes or 0) > len(shown_names) else ''})"
    return [
        printable(dataset.name, 64),
        KIND_TEXTS.get(dataset.kind, dataset.kind),
        names[0] if len(names) == 1 else str(len(names)),
        "-" if dataset.examples is None else str(dataset.examples),
        classes,
    ]


def _remarks(dataset: FleetDataset) -> list[str]:
    remarks = [f"cannot be read on {problem}" for problem in dataset.problems[:MAX_REMARKS]]
    if len(dataset.problems) > MAX_REMARKS:
        remarks.append(f"{len(dataset.problems) - MAX_REMARKS} more problems; --json shows all")
    left_s_by_node = {copy.node: copy.recording_left_s for copy in dataset.nodes if copy.recording_left_s is not None}
    if left_s_by_node:
        left = format_duration(max(left_s_by_node.values()))
        remarks.append(f"being recorded on {format_list(list(left_s_by_node), 4)}, for {left} more")
    if offline := [copy.node for copy in dataset.nodes if not copy.online]:
        remarks.append(f"offline: {format_list(offline, 4)}")
    if unread := [copy.node for copy in dataset.nodes if copy.online and copy.usable and copy.contents is None]:
        remarks.append(f"not counted yet on {format_list(unread, 4)}")
    if dataset.kind != "series":  # the examples of a series depend on the windows of a job
        unknown = {copy.node: copy.contents.problem for copy in dataset.nodes if copy.contents and copy.contents.open}
        remarks += [f"not counted on {text}" for text in by_reason(unknown)[:MAX_REMARKS]]
    return remarks
