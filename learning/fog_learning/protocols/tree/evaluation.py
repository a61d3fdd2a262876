"""Federated evaluation in hierarchical federated learning, where the nodes form a tree of clusters.

Each trainer evaluates the model on the held-out examples of its slot. Each head adds up its members' evaluations, so
the root of the tree gets the same metrics as if every trainer reported to it directly. The primary metric, which is the
job's most important one, is also kept for each slot.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import inf, isfinite
from typing import Annotated, Literal

from msgspec import UNSET, Meta, Struct, UnsetType, field

from fog_common.runtime.machine import Metrics
from fog_common.wire.control.slots import Slots
from fog_common.wire.types import MAX_FLEET_ITEMS, AnyFloat, ShortStr, SlotNumber
from fog_learning.core.evaluation.evaluation_sums import (
    PER_SLOT_PREFIX,
    evaluation_metrics,
    federated_metrics,
    pool_into_subtotals,
    primary_metric_value,
    sanitise_evaluation,
)
from fog_learning.core.evaluation.job_metrics import JobMetrics
from fog_learning.core.evaluation.noisy_accuracy import is_noisy
from fog_learning.core.evaluation.source_contributions import MAX_REPORTED_SLOTS

EvaluationMode = Literal["first", "only"]
"""How a call asks for an evaluation of the weights that it brings.

With `first`, the trainers evaluate them and then train. With `only`, they are the job's result, and nobody trains.
"""


class EvaluationSums(Struct, frozen=True, omit_defaults=True):
    """The evaluation of one model on the held-out rows of one trainer, or of all trainers below a head."""

    subtotals: Annotated[tuple[Metrics, ...], Meta(max_length=MAX_FLEET_ITEMS)] = field(default=(), name="parts")
    """The pooled metrics and example count of each group of nodes that report the same metrics. Usually there is one.
    """
    metric_by_slot: Annotated[dict[SlotNumber, AnyFloat], Meta(max_length=MAX_REPORTED_SLOTS)] = field(
        default={}, name="own"
    )
    """The primary metric of the lowest-numbered slots, each on its own rows. Only a head fills this in."""
    metric_name: ShortStr = field(default="", name="metric")
    """The name of the primary metric, in a job that chooses its metrics."""

    @classmethod
    def add_up(
        cls, answers: Iterable[tuple[Slots, EvaluationSums | UnsetType]], job_metrics: JobMetrics | UnsetType
    ) -> EvaluationSums:
        """Add up the evaluations of a cluster's members, each given with the slots that its sender covers.

        `job_metrics` is the job's choice of metrics, or UNSET if it uses the default ones.
        """
        sums = [evaluation._sanitised(slots, job_metrics) for slots, evaluation in answers if evaluation is not UNSET]
        if job_metrics is UNSET:
            metric_name = ""
        else:
            # `primary_name` picks from a dict of metrics, and reads only its keys.
            metric_name = job_metrics.primary_name({evaluation.metric_name: 0.0 for evaluation in sums})
        slot_values = sorted(
            pair
            for evaluation in sums
            if evaluation.metric_name == metric_name
            for pair in evaluation.metric_by_slot.items()
        )
        subtotals = (subtotal for evaluation in sums for subtotal in evaluation.subtotals)
        pooled = tuple(pool_into_subtotals(subtotals, job_metrics))
        return cls(pooled, dict(slot_values[:MAX_REPORTED_SLOTS]), metric_name)

    def _sanitised(self, slots: Slots, job_metrics: JobMetrics | UnsetType) -> EvaluationSums:
        """Drop invalid values, and those of slots that the sender does not cover.

        If the sender covers a single slot, that slot's primary metric is computed from the subtotal.
        """
        subtotals = self.subtotals[: len(slots)]
        if len(slots) > 1 or not subtotals:
            # The default metrics, such as accuracy or RMSE, are never negative. Those that a job chooses may be.
            min_value = 0.0 if job_metrics is UNSET else -inf
            valid_metric_by_slot = {
                slot: value
                for slot, value in self.metric_by_slot.items()
                if slot in slots and min_value <= value and isfinite(value)
            }
            return EvaluationSums(subtotals, valid_metric_by_slot, self.metric_name)
        # Under differential privacy, a node reports only a noisy accuracy.
        if job_metrics is UNSET or is_noisy(subtotals[0]):
            metric_name = ""
            value = primary_metric_value(subtotals[0])
        else:
            # This turns the raw counts into the job's metrics.
            recorded = job_metrics.for_round_record(evaluation_metrics(sanitise_evaluation(subtotals[0], job_metrics)))
            metric_name = job_metrics.primary_name(recorded)
            value = recorded.get(metric_name)
        return EvaluationSums(subtotals, {} if value is None else {slots.members[0]: value}, metric_name)

    def round_metrics(self, job_metrics: JobMetrics | UnsetType) -> Metrics:
        """Return the metrics for the record of the evaluated round."""
        federated_values = federated_metrics(dict(enumerate(self.subtotals)), job_metrics)
        pooled = {name: value for name, value in federated_values.items() if not name.startswith(PER_SLOT_PREFIX)}
        per_slot = {f"{PER_SLOT_PREFIX}{slot}": value for slot, value in self.metric_by_slot.items()}
        return pooled | per_slot
