"""Learns from the nodes what examples a job would get on each of them: their shape and their classes.

The question travels as a query for statistics does, so it is sealed and each node's policy applies. What a node has
announced stands in if it gives no answer.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from fog_common.errors import Refused
from fog_common.wire.api.fleet import NodeSummary
from fog_common.wire.api.requests import ReadContents
from fog_common.wire.api.states import ONLINE
from fog_common.wire.data.contents import DatasetContents
from fog_common.wire.data.data_stats import ExampleOutline, OutlineRequest, StatsRequest
from fog_learning.job.pretrained import is_pretrained
from fog_learning.job.sections import Data, JobFile
from foglearn.client import Client
from foglearn.data_stats import StatsCollector

MAX_ASKED_NODES: Final = 32
"""In a larger fleet, the other nodes count with what they have announced."""
_READING_KEYS: Final = (
    "label",
    "features",
    "ignore",
    "columns",
    "id",
    "missing",
    "kinds",
    "format",
    "windows",
    "image",
)
"""The keys of the section `data` that decide how the files are read."""


@dataclass
class Outlines:
    """What is known of a job's examples on the nodes with its data set."""

    by_node: dict[str, ExampleOutline] = field(default_factory=dict)
    reasons: dict[str, str] = field(default_factory=dict)
    """Why a node has said nothing, or less than it was asked."""
    unreadable: dict[str, str] = field(default_factory=dict)
    """Why a node cannot read its files with the job's settings."""
    copies_differ: bool | None = None
    """Whether the nodes have different examples, or None if that is not known."""


def outline_request(job: JobFile) -> OutlineRequest:
    """Return the settings of a job that decide its examples."""
    defaults = Data()
    data = {key: getattr(job.data, key) for key in _READING_KEYS if getattr(job.data, key) != getattr(defaults, key)}
    return OutlineRequest(
        msgspec.json.decode(msgspec.json.encode(data)),
        job.loss,
        tuple(job.model.get("input_shape") or ()),
        is_pretrained(job.model),
    )


def collect_outlines(
    client: Client, job: JobFile, nodes: Sequence[NodeSummary], wait_s: float, not_asked: str = ""
) -> Outlines:
    """Ask these nodes, which all have the job's data set. With a reason in `not_asked`, use only their announcements."""
    announced = client.ask(ReadContents(job.data.name))
    contents = {
        node.node: dataset
        for node in nodes
        for dataset in announced.contents.get(node.node, ())
        if dataset.name == job.data.name and dataset.shape and not dataset.problem
    }
    outlines = Outlines()
    for node in nodes:
        if node.state != ONLINE:
            outlines.reasons[node.node] = "it is offline"
        elif reason := node.exclusion_reason or not_asked:
            outlines.reasons[node.node] = reason
    askable = [node.node for node in nodes if node.node not in outlines.reasons]
    _ask(client, job, _most_different(askable, contents), wait_s, outlines)
    fingerprints = [outline.fingerprint for outline in outlines.by_node.values()]
    sizes = {dataset.rows + dataset.test_rows for dataset in contents.values()}
    if len(set(fingerprints)) > 1 or len(sizes) > 1:
        outlines.copies_differ = True
    elif len(fingerprints) > 1:
        outlines.copies_differ = False
    for name in (node.node for node in nodes):
        if name in outlines.by_node or name in outlines.unreadable:
            continue
        if (outline := _from_announcement(job, contents.get(name))) is not None:
            outlines.by_node[name] = outline
            if outline.classes is not None:
                outlines.reasons.pop(name, None)
    return outlines


def _most_different(names: Sequence[str], contents: Mapping[str, DatasetContents]) -> list[str]:
    """Choose the nodes to ask, beginning with one for each shape and set of classes that was announced."""
    first_by_form = {
        (dataset.shape, dataset.classes, tuple(dataset.counts)): name
        for name in reversed(names)
        if (dataset := contents.get(name)) is not None
    }
    return list(dict.fromkeys([*sorted(first_by_form.values()), *names]))[:MAX_ASKED_NODES]


def _ask(client: Client, job: JobFile, names: Sequence[str], wait_s: float, outlines: Outlines) -> None:
    if not names:
        return
    request = StatsRequest(ticket="", data=job.data.name, outline=outline_request(job))
    collector = StatsCollector(client, request, wait_s)
    try:
        collector.run_round(dict.fromkeys(names))
    except Refused as error:  # an operator who may only read can still plan
        outlines.reasons |= dict.fromkeys(names, str(error))
        return
    outlines.reasons |= {failure.node: failure.text.removeprefix("no statistics: ") for failure in collector.failures}
    for node, summary in collector.summaries.items():
        if summary.problem:
            outlines.unreadable[node] = summary.problem
        elif summary.outline is not None:
            outlines.by_node[node] = summary.outline
            if summary.outline.classes is None:
                outlines.reasons[node] = f"it keeps the values of column {job.data.label} to itself"


def _from_announcement(job: JobFile, contents: DatasetContents | None) -> ExampleOutline | None:
    """Derive the outline from a node's announcement, which describes the files as a job without settings reads them."""
    data = job.data
    if data.windows is not UNSET:
        return ExampleOutline((len(data.features), data.windows.length), None) if data.features else None
    if contents is None or bool(contents.has_boxes) != job.finds_objects:
        return None
    names = tuple(name for name in contents.counts if not name.isdecimal())
    is_image = len(contents.shape) == 3 and contents.shape[0] in (1, 3)
    size = data.image.height_and_width if data.image and is_image else None
    shape = (contents.shape[0], *size) if size else contents.shape
    outline = ExampleOutline(shape, contents.classes, names, is_image)
    if job.regression:
        outline = replace(outline, classes=1, class_names=())
    elif data.label:
        outline = replace(outline, classes=None, class_names=())
    if data.features:
        return replace(outline, shape=(len(data.features),))
    reads_other_columns = data.label or data.ignore or data.id or data.columns or data.format or job.finds_anomalies
    return None if contents.columns and reads_other_columns else outline
