"""Names and assembles the personalised models, one per node, that a job's result can contain (ADR 44).

`own_models` is the section of the job file that asks for them.
"""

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
"""Explains to the user why a node's model is missing from the result."""


def owner_names(nodes: Mapping[int, str]) -> dict[int, str]:
    """Return the name of each slot's personalised model, given the node of each slot.

    A node's first slot is named after the node, and its further slots are named `slot-N`.
    """
    # In descending order, each node's lowest slot comes last, and so stays in the dict.
    first_slots = {node: slot for slot, node in sorted(nodes.items(), reverse=True)}
    return {slot: node if first_slots[node] == slot else f"slot-{slot}" for slot, node in nodes.items()}


def overlay_tensors(personalised: tensors.Buffer, shared: tensors.Buffer | None) -> list[tensors.Tensor]:
    """Return the tensors of `personalised`, completed by those of `shared`.

    Both are in the safetensors format. Raise WireError if one is malformed.
    """
    # Of two tensors with the same name, the later one wins.
    contents = (personalised,) if shared is None else (shared, personalised)
    return list({tensor.name: tensor for content in contents for tensor in tensors.unpack(content)}.values())
