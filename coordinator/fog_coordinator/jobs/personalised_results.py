"""Which of the nodes' own models in a result are believed. One that does not fit costs only itself. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

from fog_common.errors import ConfigError, WireError
from fog_common.runtime.machine import Blob
from fog_common.transfer.frames import is_hash
from fog_common.wire.control.personalised_models import OwnLack, overlaid
from fog_common.wire.tensors import Buffer, layout
from fog_coordinator.registry.model_card import card
from fog_coordinator.state.jobs.job_table import Entry
from fog_learning.core.registry import own_terms
from fog_learning.models import is_own, resolve_model
from fog_learning.models.groups import job_of


def believed_models(
    entry: Entry, told: Mapping[int, Blob | OwnLack], shared: Buffer | None, contents: Mapping[str, Buffer]
) -> dict[int, Blob | OwnLack]:
    """Slot -> its model, or why it has none; {} for a job that collects none. told: by the root. shared: the result's weights. contents: by digest."""
    if (terms := own_terms(entry.file)) is None:
        return {}
    groups = {seat.slot: seat.model or "" for seat in entry.job.seats if seat.slot >= 0}
    models = {slot: told.get(slot, "silent") for slot in sorted(groups)}
    blobs = {slot: model for slot, model in models.items() if isinstance(model, Blob)}
    came = {slot: contents[blob.digest] for slot, blob in blobs.items() if is_hash(blob.digest) and blob.digest in contents and not terms.stays}
    if entry.job.layout:  # otherwise the values may be no tensors
        layouts = {slot: _layout(content, shared if terms.overlays else None) for slot, content in came.items()}
        usual = {group: _usual(entry, group, [each for slot, each in layouts.items() if groups[slot] == group]) for group in set(groups.values())}
        came = {slot: content for slot, content in came.items() if layouts[slot] in usual[groups[slot]]}
    return models | {slot: "unfit" for slot in blobs if slot not in came}


def _layout(own: Buffer, shared: Buffer | None) -> str:
    """Of the whole model; '' if it cannot be read."""
    try:
        return layout(tensor[:3] for tensor in overlaid(own, shared))
    except WireError:
        return ""


def _usual(entry: Entry, group: str, layouts: list[str]) -> set[str]:
    """The layout of a group's model. Only nodes can build a user's module, so there the most frequent of their `layouts` count."""
    model, described = job_of(entry.file, group).model, card(entry)
    if not is_own(model) and described.inputs is not None and described.outputs is not None:
        try:
            shapes = resolve_model(model, described.inputs.shape, described.outputs).parameter_shapes()
        except ConfigError:
            return set()
        return {layout((name, "F64" if entry.file.train.dtype == "float64" else "F32", shape) for name, shape in shapes.items())}
    counts = Counter(filter(None, layouts))
    most = max(counts.values(), default=0)
    return {each for each, count in counts.items() if count == most}
