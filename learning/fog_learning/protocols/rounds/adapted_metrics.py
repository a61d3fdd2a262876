"""Evaluation of a job with `adaptation`, in which each node fine-tunes the final model before it evaluates it.

A node does so once for each number of fine-tuning steps in the job, and the results become metrics of the last round.
The first `adaptation.held_out` slots never train, and so show how well the model adapts to a new node.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from msgspec import UNSET, UnsetType

from fog_common.runtime.machine import Command, Metrics, OpParams, Ref, RunOp, Tag
from fog_learning.core.evaluation.evaluation_sums import federated_metrics, is_number_in_range
from fog_learning.core.evaluation.source_contributions import MAX_REPORTED_SLOTS
from fog_learning.job.sections import Adaptation

ADAPTED_PREFIX: Final = "adapted/"
"""Marks the job's main metric, such as accuracy, on a slot's test rows after some steps of fine-tuning.

The name is `adapted/STEPS` in a node's evaluation, and `adapted/STEPS/SLOT` in a round's record.
"""


def adapted_metric_name(steps: int, slot: int | None = None) -> str:
    return f"{ADAPTED_PREFIX}{steps}" if slot is None else f"{ADAPTED_PREFIX}{steps}/{slot}"


def adaptation_ops(
    adaptation: Adaptation | UnsetType, inputs: dict[str, Ref], tag: Tag, params: OpParams
) -> list[Command]:
    """Return the commands that make a trainer's runtime fine-tune and evaluate, one for each number of steps.

    `inputs` holds references to the tensors. Each result comes back with `tag`, followed by its number of steps.
    """
    if adaptation is UNSET:
        return []
    params = params if adaptation.lr is None else {**params, "adapt_lr": adaptation.lr}
    return [
        RunOp("evaluate_adapted", inputs, (*tag, steps), {**params, "adapt_steps": steps}) for steps in adaptation.steps
    ]


def adaptation_metrics(adaptation: Adaptation, evaluations: Mapping[int, Metrics]) -> Metrics:
    """Return the pooled evaluation of the slots that have trained, and each slot's adapted metrics.

    There are at most MAX_REPORTED_SLOTS adapted metrics, so the highest slots may be left out, as are negative or
    implausibly large values. `evaluations` must be ordered by slot.
    """
    unadapted = {
        slot: {name: value for name, value in evaluation.items() if not name.startswith(ADAPTED_PREFIX)}
        for slot, evaluation in evaluations.items()
    }
    reported_slots = list(evaluations)[: MAX_REPORTED_SLOTS // len(adaptation.steps)]
    adapted = {
        adapted_metric_name(steps, slot): evaluations[slot][adapted_metric_name(steps)]
        for slot in reported_slots
        for steps in adaptation.steps
        if is_number_in_range(evaluations[slot].get(adapted_metric_name(steps)), 0.0)
    }
    of_trained_slots = {slot: metrics for slot, metrics in unadapted.items() if slot >= adaptation.held_out}
    return federated_metrics(of_trained_slots) | adapted
