"""Evaluates a model of vertical federated learning, and measures each source's contribution to it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from fog_common.errors import OpError
from fog_common.runtime.machine import Metrics
from fog_learning.core.backend import OpResult
from fog_learning.core.evaluation.evaluation_sums import EXAMPLES, evaluation_metrics
from fog_learning.core.evaluation.source_contributions import ADDED_VALUE_PREFIX, SHARE_PREFIX
from fog_learning.core.method import METRICS_BY_LOSS
from fog_learning.core.op import Arguments
from fog_learning.core.torch_weights import Weights
from fog_learning.methods.vertical.ops.training import (
    COLUMNS_PREFIX,
    TARGET_SCALE,
    branch_of,
    segment_of,
    vertical_model_of,
)
from fog_learning.training.backends.tensors import TensorBackend
from fog_learning.training.batch_size import evaluation_batch_size
from fog_learning.training.local_loop import compute_metrics
from fog_learning.training.segments import forward_in_eval_mode, numbers_after_prefix, unpack_activations


def joint_rate(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Evaluate the model with the sources whose weights, `branch{slot}`, are among the inputs.

    By default it computes each source's features from this node's test set. If the input `rows` is given, that holds
    the labels of held-out examples, and `held{slot}` holds the features that each source has computed for them.

    It reports the metrics, the mean loss and the number of examples. With `worth` = 1 it also reports two measures of
    each source's contribution: how much worse the primary metric is without the source (its added value), and its share
    of the norms of the junction layer's columns.
    """
    slots = numbers_after_prefix(inputs, "branch")
    segments = [
        (segment_of(backend, segment_number), inputs[f"segment{segment_number}"])
        for segment_number in numbers_after_prefix(inputs, "segment")
    ]
    with torch.no_grad():
        batches = (
            _batches_from_sources(backend, inputs, slots)
            if "rows" in inputs
            else _batches_from_test_set(backend, inputs, slots)
        )
        metrics = _evaluate_batches(backend, batches, segments)
        if not params.get("worth"):
            return {}, metrics
        added_values = {}
        if len(slots) > 1:
            for slot in slots:
                features_without_slot = [
                    {other: z for other, z in features.items() if other != slot} for features in batches.features
                ]
                batches_without_slot = _EvaluationBatches(features_without_slot, batches.targets, batches.score)
                baseline = _evaluate_batches(backend, batches_without_slot, segments)
                added_values[f"{ADDED_VALUE_PREFIX}{slot}"] = _metric_improvement(backend, metrics, baseline)
    norms = {}
    for slot in slots:
        columns = inputs["segment0"].get(f"{COLUMNS_PREFIX}{slot}")
        if columns is not None:
            norms[slot] = float(columns.norm())
    total_norm = sum(norms.values())
    norm_shares = {f"{SHARE_PREFIX}{slot}": norm / total_norm for slot, norm in norms.items() if total_norm}
    return {}, {**metrics, **added_values, **norm_shares}


@dataclass(slots=True)
class _EvaluationBatches:
    features: list[dict[int, Tensor]]
    """The features of each batch, by slot."""
    targets: list[Tensor]
    score: Callable[[Tensor], Metrics]
    """Computes the metrics from the model's outputs for all batches."""


def _batches_from_test_set(backend: TensorBackend, inputs: dict[str, Any], slots: list[int]) -> _EvaluationBatches:
    """Compute each source's features for its view of the test set."""
    branches = {slot: branch_of(backend, slot) for slot in slots}
    rows = {slot: backend.rows.held_out(slot) if backend.job.data.views else backend.rows.test() for slot in slots}
    first_slot_rows = rows[slots[0]]
    batch_size = evaluation_batch_size(backend)
    batches = [slice(start, start + batch_size) for start in range(0, len(first_slot_rows), batch_size)]
    # `take` returns a batch as (inputs, targets).
    features = [
        {
            slot: forward_in_eval_mode(branches[slot], inputs[f"branch{slot}"], rows[slot].take(batch)[0])
            for slot in slots
        }
        for batch in batches
    ]
    return _EvaluationBatches(
        features,
        [first_slot_rows.take(batch)[1] for batch in batches],
        lambda outputs: compute_metrics(backend, *first_slot_rows.in_original_unit(outputs.cpu())),
    )


def _batches_from_sources(backend: TensorBackend, inputs: dict[str, Any], slots: list[int]) -> _EvaluationBatches:
    """Batch the features that the sources sent. Raise OpError unless they match the labels in number."""
    labels = inputs["rows"]["labels"].to(backend.device, backend.dtype if backend.job.regression else torch.int64)
    # `wire` is the codec with which the sources encoded their features.
    held_out_features = {
        slot: unpack_activations("z", inputs[f"held{slot}"], backend, vertical_model_of(backend).wire) for slot in slots
    }
    if mismatched_slots := [slot for slot, z in held_out_features.items() if len(z) != len(labels)]:
        raise OpError(
            f"slot {mismatched_slots[0]} sent features of {len(held_out_features[mismatched_slots[0]])} examples, "
            f"the model is evaluated on {len(labels)}"
        )
    batch_size = evaluation_batch_size(backend)
    features = zip(*(z.split(batch_size) for z in held_out_features.values()), strict=True)

    def score(outputs: Tensor) -> Metrics:
        if not backend.job.regression:
            return compute_metrics(backend, outputs, labels)
        shift, divisor = inputs["rows"][TARGET_SCALE]
        unscaled_outputs, unscaled_targets = (
            scaled.cpu().double().reshape(labels.shape) * divisor + shift for scaled in (outputs, labels)
        )
        return compute_metrics(backend, unscaled_outputs, unscaled_targets)

    features_by_batch = [dict(zip(slots, batch_features, strict=True)) for batch_features in features]
    return _EvaluationBatches(features_by_batch, list(labels.split(batch_size)), score)


def _evaluate_batches(
    backend: TensorBackend, batches: _EvaluationBatches, segments: list[tuple[nn.Module, Weights]]
) -> Metrics:
    """Run the segments on the features, and return the metrics in the form of `evaluation_sums`."""
    loss = 0.0
    outputs = []
    for features, targets in zip(batches.features, batches.targets, strict=True):
        output: Any = features
        for module, weights in segments:
            output = forward_in_eval_mode(module, weights, output)
        outputs.append(output)
        loss += float(backend.loss.total(output, targets))
    count = sum(map(len, batches.targets))
    return {**batches.score(torch.cat(outputs)), "loss": loss / count, EXAMPLES: float(count)}


def _metric_improvement(backend: TensorBackend, metrics: Metrics, baseline: Metrics) -> float:
    """Return by how much the primary metric is better in `metrics` than in `baseline`."""
    primary_metric = METRICS_BY_LOSS[backend.job.loss][0]
    increase = evaluation_metrics(metrics)[primary_metric.name] - evaluation_metrics(baseline)[primary_metric.name]
    return increase if primary_metric.better == "more" else -increase
