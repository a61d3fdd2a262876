"""Lists the data sets of a fleet, for `Fleet.datasets` and `fogctl data list`.

Each agent announces what its data sets hold, so the coordinator can answer for all nodes at once.
"""

from __future__ import annotations

import secrets
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from typing import Final, cast, get_args

from fog_common import config
from fog_common.errors import Refused
from fog_common.ids import is_id
from fog_common.wire.api.datasets import DatasetCopy, DatasetKind, DatasetList, FleetDataset
from fog_common.wire.api.fleet import NodeSummary
from fog_common.wire.api.requests import ListNodes, ReadContents, ReadRecordings
from fog_common.wire.api.states import ONLINE
from fog_common.wire.data.contents import DatasetContents
from fog_common.wire.data.recordings import RecordedDataset
from fog_common.wire.text import group_nodes_by_text, printable
from foglearn.client import Client
from foglearn.job_polling import ask_recorders

HOW_TO_ADD_DATA: Final = "name a folder under `datasets:` in an agent's configuration, or run `fogctl data record`"


def list_datasets(client: Client) -> DatasetList:
    """Return each data set that a node has or is recording. The number of requests does not grow with the fleet."""
    nodes = [node for node in client.ask(ListNodes()).nodes if not node.revoked]
    announced = client.ask(ReadContents())
    recorded = _recorded_datasets(client) if announced.recorded else {}
    copies_by_name: dict[str, list[DatasetCopy]] = {}
    for node in nodes:
        contents_by_name = {contents.name: contents for contents in announced.contents.get(node.node, ())}
        for name in {*node.datasets, *announced.recorded.get(node.node, ())}:
            copy = DatasetCopy(
                node=node.node,
                online=node.state == ONLINE,
                usable=name in node.datasets,
                contents=contents_by_name.get(name),
                recording_left_s=_recording_left_s(recorded.get(name, {}).get(node.node)),
            )
            copies_by_name.setdefault(name, []).append(copy)
    return DatasetList(
        datasets=tuple(
            _summarise(name, copies, recorded.get(name, {}).values()) for name, copies in sorted(copies_by_name.items())
        )
    )


def missing_dataset_message(name: str, nodes: Sequence[NodeSummary]) -> str:
    """Say that no node has a data set, and which ones they have."""
    known_names = sorted({printable(dataset, 64) for node in nodes for dataset in node.datasets})
    hint = config.unknown_name_message(name, known_names, "data set") if known_names else HOW_TO_ADD_DATA
    return f"no node has a data set {name!r}: {hint}"


def _recorded_datasets(client: Client) -> dict[str, dict[str, RecordedDataset]]:
    """Ask the nodes for their recordings, and return them by data set and node."""
    recorded: dict[str, dict[str, RecordedDataset]] = {}
    with suppress(Refused):  # the list is of use without them
        for node in ask_recorders(client, ReadRecordings(secrets.token_hex(12))).nodes:
            for dataset in node.datasets:
                recorded.setdefault(dataset.name, {})[node.node] = dataset
    return recorded


def _recording_left_s(dataset: RecordedDataset | None) -> float | None:
    recordings = dataset.recordings if dataset is not None else ()
    return max((recording.left_s for recording in recordings if recording.state == "recording"), default=None)


def _summarise(name: str, copies: Sequence[DatasetCopy], recorded: Collection[RecordedDataset]) -> FleetDataset:
    described = {copy.node: copy.contents for copy in copies if copy.contents is not None}
    readable = [contents for contents in described.values() if contents.shape and not contents.problem]
    with_classes = [contents for contents in readable if contents.labels not in ("none", "numbers")]
    class_names = {class_name for contents in with_classes for class_name in contents.counts if class_name}
    if not readable:
        recordings = [recording for dataset in recorded for recording in dataset.recordings]
        class_names = {recording.class_name for recording in recordings if recording.class_name}
    class_count = max([len(class_names), *(contents.classes for contents in with_classes)])
    broken = {node: contents.problem for node, contents in described.items() if contents.problem and not contents.open}
    # `fogctl train` would take a name that is no id for a path or an option.
    if is_id(name) and not any(copy.usable for copy in copies):
        command = f"fogctl data recordings {name}"
    elif is_id(name) and len(broken) < len(copies):
        command = f"fogctl train {name}"
    else:
        command = f"fogctl node show {copies[0].node}"
    return FleetDataset(
        name=name,
        kind=_kind(described.values(), recorded),
        nodes=tuple(copies),
        examples=sum(contents.rows + contents.test_rows for contents in readable) if readable else None,
        classes=class_count or None,
        class_names=tuple(sorted(class_names)),
        problems=tuple(by_reason(broken)),
        command=command,
    )


def _kind(described: Collection[DatasetContents], recorded: Collection[RecordedDataset]) -> DatasetKind:
    if recorded:
        return "series" if any(dataset.kind == "sensor" for dataset in recorded) else "photos"
    contents = next((contents for contents in described if contents.kind), None)
    if contents is None:
        return "unknown"
    if contents.has_boxes:
        return "boxes"
    return cast(DatasetKind, contents.kind) if contents.kind in get_args(DatasetKind) else "unknown"


def by_reason(reason_by_node: Mapping[str, str]) -> list[str]:
    """Return a line such as 'pi-1, pi-2: offline' for each different reason."""
    return group_nodes_by_text((node, printable(reason, 500)) for node, reason in sorted(reason_by_node.items()))
