"""Says after which training steps the participants of vertical federated learning checkpoint, average and evaluate.

All of them follow the same schedule.
"""

from __future__ import annotations

from msgspec import Struct, field

from fog_learning.job.sections import Evaluation


class StepSchedule(Struct, frozen=True):
    """Steps count from 1. A checkpoint's label is the number of rounds before it."""

    rounds: int
    round_steps: int
    checkpoint_every: int = field(name="save_every")  # `name` is a field's key in checkpoints
    """Steps between two checkpoints, a multiple of round_steps."""
    average_branches_every: int = field(name="share_every")
    """The number of steps between averages of the sources' branches, or 0 if they are never averaged."""
    evaluation: Evaluation
    contributions_every: int = field(default=10, name="worth_every")
    """The number of evaluated rounds between measurements of each source's contribution."""

    @property
    def holdout(self) -> float:
        """The fraction of the sources' examples held out for evaluation, or 0 if the junction's test set is used."""
        return self.evaluation.holdout if self.evaluation.where == "federated" else 0.0

    @property
    def total_steps(self) -> int:
        return self.rounds * self.round_steps

    def ends_round(self, step: int) -> bool:
        return step % self.round_steps == 0

    def is_checkpoint_step(self, step: int) -> bool:
        return step % self.checkpoint_every == 0 or step == self.total_steps

    def is_averaging_step(self, step: int) -> bool:
        return self.average_branches_every > 0 and step % self.average_branches_every == 0

    def is_evaluation_step(self, step: int) -> bool:
        """Whether the junction evaluates the model after this step."""
        return self.ends_round(step) and self.evaluation.is_due(step // self.round_steps, self.rounds)

    def measures_contributions(self, round_number: int) -> bool:
        """Whether this round's evaluation measures each source's contribution. The last round's always does.

        A contribution is, for example, how much worse the model does without that source.
        """
        evaluation_number = round_number // self.evaluation.every
        return round_number == self.rounds or evaluation_number % self.contributions_every == 0

    def is_collection_step(self, step: int) -> bool:
        """Whether the junction needs the parameters of all branches and segments after this step."""
        return self.is_evaluation_step(step) or step == self.total_steps

    def label_after_step(self, step: int) -> int:
        """Return the label of the checkpoint after this step."""
        return step // self.round_steps

    def step_of_label(self, label: int) -> int:
        """Return the last step before the checkpoint with this label, or 0 for the label -1 (no checkpoint)."""
        return max(0, label) * self.round_steps
