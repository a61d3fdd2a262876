"""The ratings of a job with `adaptation`, as numbers of its last round. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from msgspec import UNSET, UnsetType

from fog_common.runtime.machine import Command, Metrics, OpParams, Ref, RunOp, Tag
from fog_learning.core.evaluation_sums import federated_metrics, is_plausible
from fog_learning.core.source_contributions import MAX_REPORTED_SLOTS
from fog_learning.job.sections import Adaptation

ADAPTED_PREFIX: Final = "adapted/"
"""`adapted/STEPS` in a node's rating, `adapted/STEPS/SLOT` in a round: the most important metric on the slot's held-out rows after so many steps."""


def adapted_metric_name(steps: int, slot: int | None = None) -> str:
    return f"{ADAPTED_PREFIX}{steps}" if slot is None else f"{ADAPTED_PREFIX}{steps}/{slot}"


def adaptation_ops(
    adaptation: Adaptation | UnsetType, inputs: dict[str, Ref], tag: Tag, params: OpParams
) -> list[Command]:
    """Return a trainer's ops, one for each number of steps. That number ends the op's tag."""
    if adaptation is UNSET:
        return []
    params = params if adaptation.lr is None else {**params, "adapt_lr": adaptation.lr}
    return [
        RunOp("evaluate_adapted", inputs, (*tag, steps), {**params, "adapt_steps": steps}) for steps in adaptation.steps
    ]


def adaptation_metrics(adaptation: Adaptation, evaluations: Mapping[int, Metrics]) -> Metrics:
    """The rating of the slots that have trained, and ADAPTED of the first slots, at most MOST numbers. ratings: slot -> its node's, by slot."""
    unadapted = {
        slot: {name: value for name, value in evaluation.items() if not name.startswith(ADAPTED_PREFIX)}
        for slot, evaluation in evaluations.items()
    }
    adapted = {
        adapted_metric_name(steps, slot): evaluations[slot][adapted_metric_name(steps)]
        for slot in list(evaluations)[: MAX_REPORTED_SLOTS // len(adaptation.steps)]
        for steps in adaptation.steps
        if is_plausible(evaluations[slot].get(adapted_metric_name(steps)), 0.0)
    }
    return (
        federated_metrics({slot: metrics for slot, metrics in unadapted.items() if slot >= adaptation.held_out})
        | adapted
    )
