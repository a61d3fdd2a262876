"""Estimates how much each node's data contributes to the model, for jobs with the section `contributions`.

This part runs in the server that closes rounds. It requests the op `value_updates`, which values a round's updates by
their Shapley values (Wang et al. 2020) or by leaving each one out. It then turns those values into a *gain* for each
slot. A gain is the slot's part of the round's improvement.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import UNSET, Struct, UnsetType, field
from msgspec.structs import replace

from fog_common.runtime.machine import Command, Metrics, Ref
from fog_learning.core.evaluation.source_contributions import GAIN_PREFIX, MAX_REPORTED_SLOTS, POOLED_PREFIX
from fog_learning.job.aggregation import Aggregation
from fog_learning.job.contributions import Contributions
from fog_learning.job.sections import JobFile
from fog_learning.strategies.commands import merge_updates_op


class ContributionEstimator(Struct):
    """Holds the state of one round's valuation, from `begin` until `take_gains`."""

    settings: Contributions = field(name="section")
    aggregation: Aggregation = field(name="rules")
    rows: list[dict[int, int]] = field(default_factory=list)
    """For each update that is being valued, its number of examples by slot."""
    op_metrics: Metrics = field(default_factory=dict, name="values")
    """The result of the op, with the value of update i as `value{i}`."""

    @classmethod
    def from_job(cls, job: JobFile) -> ContributionEstimator | UnsetType:
        """Return UNSET if the job has no section `contributions` (`job.valuation`)."""
        return cls(job.valuation, job.root_aggregation) if job.valuation else UNSET

    def begin(
        self,
        round_number: int,
        weights: Ref,
        updates: Sequence[tuple[Ref, dict[int, int]]],
        examples: Sequence[int] = (),
    ) -> list[Command]:
        """Return the op that values the updates, tagged ("valued", round), or nothing if this round is not valued.

        The op takes the same inputs and params (`RunOp.numbers`) as the one that averages the updates. Its param
        `evaluations` is the most evaluations of a model that the valuation takes.

        Args:
            updates: Each update's model, and its number of examples by slot.
            examples: The weight of each update in the mean. By default it is the sum over its slots.
        """
        self.rows = []
        self.op_metrics = {}
        if (round_number - 1) % self.settings.every:
            return []
        slot_count = sum(len(examples_by_slot) for _, examples_by_slot in updates)
        if not 0 < slot_count <= MAX_REPORTED_SLOTS:
            return []
        self.rows = [examples_by_slot for _, examples_by_slot in updates]
        models = [model for model, _ in updates]
        update_examples = examples or [sum(examples_by_slot.values()) for examples_by_slot in self.rows]
        weighted_models = list(zip(models, update_examples, strict=True))
        # None stands for the running sum, which does not exist because each update is kept.
        merge_op = merge_updates_op(self.aggregation, weighted_models, weights, None, ("valued", round_number))
        params = {**merge_op.numbers, "round": round_number, "evaluations": self.settings.max_evaluations(len(updates))}
        return [replace(merge_op, op="value_updates", numbers=params)]

    def take_gains(self) -> Metrics:
        """Return each slot's gain, and reset.

        If an update is the mean of a cluster of nodes, its value is divided among their slots in proportion to their
        examples, and those slots are marked as pooled.
        """
        metrics: Metrics = {}
        for index, slot_examples in enumerate(self.rows):
            if (value := self.op_metrics.get(f"value{index}")) is not None:
                metrics |= {
                    f"{GAIN_PREFIX}{slot}": value * count / sum(slot_examples.values())
                    for slot, count in slot_examples.items()
                }
                metrics |= {f"{POOLED_PREFIX}{slot}": 1.0 for slot in slot_examples if len(slot_examples) > 1}
        self.rows = []
        self.op_metrics = {}
        return metrics
