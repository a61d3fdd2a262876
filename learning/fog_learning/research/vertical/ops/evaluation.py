"""The op that evaluates a model over several sources, and tells what each source is worth (rows: `op_table.py`)."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from fog_common.errors import OpError
from fog_common.runtime.machine import Numbers
from fog_learning.core.backend import OpResult
from fog_learning.core.evaluation_sums import EXAMPLES, rated_numbers
from fog_learning.core.method import BY_LOSS
from fog_learning.core.op import Arguments
from fog_learning.core.source_contributions import ADDS, SHARE
from fog_learning.core.torch_weights import Weights
from fog_learning.research.segments import evaluated, slots_of, unpacked
from fog_learning.research.vertical.ops.training import COLUMNS, TARGET_SCALE, branch_of, joint_of, segment_of
from fog_learning.training.backends.tensors import TensorBackend
from fog_learning.training.batch_size import evaluation_batch
from fog_learning.training.local_loop import scores_of


def joint_rate(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """Scores and mean loss over `examples` rows, with the sources whose branch{slot} came: on the test part in their views, or on the examples of
    `rows`, whose features held{slot} came. worth = 1: what each source is worth, too (fog_learning.core.source_contributions)."""
    slots = slots_of(inputs, "branch")
    segments = [(segment_of(backend, number, training=False), inputs[f"segment{number}"]) for number in slots_of(inputs, "segment")]
    with torch.no_grad():
        parts = _sent_parts(backend, inputs, slots) if "rows" in inputs else _seen_parts(backend, inputs, slots)
        whole = _evaluated(backend, parts, segments)
        if not numbers.get("worth"):
            return {}, whole
        adds = {}
        for slot in slots if len(slots) > 1 else ():
            without = [{other: z for other, z in features.items() if other != slot} for features in parts.features]
            adds[f"{ADDS}{slot}"] = _better(backend, whole, _evaluated(backend, _Parts(without, parts.targets, parts.score), segments))
    norms = {slot: float(columns.norm()) for slot in slots if (columns := inputs["segment0"].get(f"{COLUMNS}{slot}")) is not None}
    total = sum(norms.values())
    return {}, {**whole, **adds, **{f"{SHARE}{slot}": norm / total for slot, norm in norms.items() if total}}


@dataclass(slots=True)
class _Parts:
    """Examples by which a model is evaluated, in batches."""

    features: list[dict[int, Tensor]]
    """slot -> z of the part."""
    targets: list[Tensor]
    score: Callable[[Tensor], Numbers]
    """Of the outputs for all of them."""


def _seen_parts(backend: TensorBackend, inputs: dict[str, Any], slots: list[int]) -> _Parts:
    """The test part as the sources see it."""
    branches, rows = {slot: branch_of(backend, slot, training=False) for slot in slots}, {slot: backend.rows.held(slot) for slot in slots}
    some, size = rows[slots[0]], evaluation_batch(backend)
    parts = [slice(first, first + size) for first in range(0, len(some), size)]
    features = [{slot: evaluated(branches[slot], inputs[f"branch{slot}"], rows[slot].take(part)[0]) for slot in slots} for part in parts]
    return _Parts(features, [some.take(part)[1] for part in parts], lambda outputs: scores_of(backend, *some.in_own_unit(outputs.cpu())))


def _sent_parts(backend: TensorBackend, inputs: dict[str, Any], slots: list[int]) -> _Parts:
    """Examples whose features the sources sent. OpError unless there are as many as labels."""
    labels = inputs["rows"]["labels"].to(backend.device, backend.dtype if backend.job.regression else torch.int64)
    held = {slot: unpacked("z", inputs[f"held{slot}"], backend, joint_of(backend).wire) for slot in slots}
    if wrong := [slot for slot, z in held.items() if len(z) != len(labels)]:
        raise OpError(f"slot {wrong[0]} sent features of {len(held[wrong[0]])} examples, the model is evaluated on {len(labels)}")
    size = evaluation_batch(backend)
    features = zip(*(z.split(size) for z in held.values()), strict=True)

    def score(outputs: Tensor) -> Numbers:
        if not backend.job.regression:
            return scores_of(backend, outputs, labels)
        shift, divide = inputs["rows"][TARGET_SCALE]
        return scores_of(backend, *(each.cpu().double().reshape(labels.shape) * divide + shift for each in (outputs, labels)))

    return _Parts([dict(zip(slots, each, strict=True)) for each in features], list(labels.split(size)), score)


def _evaluated(backend: TensorBackend, parts: _Parts, segments: list[tuple[nn.Module, Weights]]) -> Numbers:
    """A part in the sense of `core.evaluation_sums`."""
    loss, outputs = 0.0, []
    for features, targets in zip(parts.features, parts.targets, strict=True):
        output: Any = features
        for module, weights in segments:
            output = evaluated(module, weights, output)
        outputs.append(output)
        loss += float(backend.loss.total(output, targets))
    count = sum(map(len, parts.targets))
    return {**parts.score(torch.cat(outputs)), "loss": loss / count, EXAMPLES: float(count)}


def _better(backend: TensorBackend, one: Numbers, other: Numbers) -> float:
    """By how much the most important metric of one evaluation is better."""
    figure = BY_LOSS[backend.job.loss][0]
    return (rated_numbers(one)[figure.name] - rated_numbers(other)[figure.name]) * (1 if figure.better == "more" else -1)
