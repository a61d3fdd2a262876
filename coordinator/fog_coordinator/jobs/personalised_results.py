"""Validates the personalised models that reach the coordinator with the result of a federated job.

There is one for each slot. The result names each by a Blob, which holds the digest of a file. An invalid model is
dropped without affecting the others. A *layout* is a digest of the names, types and shapes of a model's tensors. This
module does no I/O.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

from fog_common.errors import ConfigError, WireError
from fog_common.runtime.machine import Blob
from fog_common.transfer.frames import is_hash
from fog_common.wire.control.personalised_models import MissingModelReason, overlay_tensors
from fog_common.wire.tensors import Buffer, layout
from fog_coordinator.registry.model_card import build_model_card
from fog_coordinator.state.jobs.job_table import JobEntry
from fog_learning.core.registry import personalised_model_policy
from fog_learning.models import is_custom_model, resolve_model
from fog_learning.models.groups import job_for_group


def validate_personalised_models(
    entry: JobEntry,
    reported: Mapping[int, Blob | MissingModelReason],
    shared: Buffer | None,
    contents: Mapping[str, Buffer],
) -> dict[int, Blob | MissingModelReason]:
    """Return each slot's personalised model, or the reason why it has none.

    Args:
        reported: The models as the job's root task (the one that delivers the result) has reported them, by slot.
        shared: The weights of the model that all nodes share.
        contents: The received files, by digest.

    Returns:
        A model or a reason for each slot. The reason is "silent" if nothing was reported, and "unfit" if the model is
            invalid or did not arrive. The result is empty for a job that collects no personalised models.
    """
    if (settings := personalised_model_policy(entry.file)) is None:
        return {}
    # In a job with several architectures, `assignment.model` names the group of slots that train the same one.
    groups = {assignment.slot: assignment.model or "" for assignment in entry.job.assignments if assignment.slot >= 0}
    models = {slot: reported.get(slot, "silent") for slot in sorted(groups)}
    blobs = {slot: model for slot, model in models.items() if isinstance(model, Blob)}
    # With `stays_on_node`, the nodes must keep their models, so none is accepted.
    received = {
        slot: contents[blob.digest]
        for slot, blob in blobs.items()
        if is_hash(blob.digest) and blob.digest in contents and not settings.stays_on_node
    }
    if entry.job.layout:  # a job without a layout may deliver files that hold no tensors
        # With `overlays_shared`, the shared model supplies the tensors that a personalised one lacks.
        underlying_weights = shared if settings.overlays_shared else None
        layouts = {slot: _layout(content, underlying_weights) for slot, content in received.items()}
        expected_layouts = {
            group: _expected_layouts(entry, group, [layouts[slot] for slot in layouts if groups[slot] == group])
            for group in set(groups.values())
        }
        received = {
            slot: content for slot, content in received.items() if layouts[slot] in expected_layouts[groups[slot]]
        }
    return models | {slot: "unfit" for slot in blobs if slot not in received}


def _layout(personalised: Buffer, shared: Buffer | None) -> str:
    """Return the layout of the personalised tensors laid over the shared ones, or '' if they cannot be read."""
    try:
        return layout(tensor[:3] for tensor in overlay_tensors(personalised, shared))  # name, dtype and shape
    except WireError:
        return ""


def _expected_layouts(entry: JobEntry, group: str, layouts: list[str]) -> set[str]:
    """Return the acceptable layouts for a group of slots that train the same model.

    Only nodes can build a user's custom module, so for such a model the most frequent of their `layouts` are accepted.
    """
    model = job_for_group(entry.file, group).model
    model_card = build_model_card(entry)
    if not is_custom_model(model) and model_card.inputs is not None and model_card.outputs is not None:
        try:
            shapes = resolve_model(model, model_card.inputs.shape, model_card.outputs).parameter_shapes()
        except ConfigError:
            return set()
        dtype = "F64" if entry.file.train.dtype == "float64" else "F32"
        return {layout((name, dtype, shape) for name, shape in shapes.items())}
    counts = Counter(filter(None, layouts))
    max_count = max(counts.values(), default=0)
    return {candidate for candidate, count in counts.items() if count == max_count}
