"""The nodes' own models in a job's result: why one is not there, and the tensors of a whole one (ADR 44)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, Literal

from fog_common.wire import tensors

MissingModelReason = Literal["stays", "untrained", "failed", "away", "silent", "too_large", "unfit"]
MISSING_MODEL_TEXTS: Final[dict[MissingModelReason, str]] = {
    "stays": "it stays on the node, in `models` of the agent's state folder",
    "untrained": "the node has not trained",
    "failed": "the node could not make or write it; see its log",
    "away": "the node was offline at the end",
    "silent": "it did not arrive within own_models.wait_s",
    "too_large": "it does not fit into own_models.most_mb",
    "unfit": "its tensors do not match the node's model",
}
"""For a person."""


def owner_names(nodes: Mapping[int, str]) -> dict[int, str]:
    """Slot -> the name of its own model: that of its node, or slot-N for a further slot of a node. nodes: by slot."""
    first_slots = {node: slot for slot, node in sorted(nodes.items(), reverse=True)}
    return {slot: node if first_slots[node] == slot else f"slot-{slot}" for slot, node in nodes.items()}


def overlay_tensors(personalised: tensors.Buffer, shared: tensors.Buffer | None) -> list[tensors.Tensor]:
    """The tensors of `personalised`, and the other ones of `shared`. WireError for bytes that hold no tensors."""
    layers = (personalised,) if shared is None else (shared, personalised)
    return list({tensor.name: tensor for layer in layers for tensor in tensors.unpack(layer)}.values())
