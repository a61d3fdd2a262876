"""What follows which step, the same for all tasks of a job. Pure."""

from __future__ import annotations

from msgspec import Struct, field

from fog_learning.job.sections import Evaluation


class StepSchedule(Struct, frozen=True):
    """Steps count from 1. A checkpoint's label is the number of rounds before it."""

    rounds: int
    round_steps: int
    checkpoint_every: int = field(name="save_every")
    """Steps between two checkpoints, a multiple of round_steps."""
    average_branches_every: int = field(name="share_every")
    """Steps between two means of the branches; 0: none."""
    evaluation: Evaluation
    contributions_every: int = field(default=10, name="worth_every")
    """Evaluated rounds between two measurements of what each source is worth; the last round always has one."""

    @property
    def holdout(self) -> float:
        """Fraction of the examples by which the model is evaluated on the sources; 0: it is evaluated on the junction's own test part."""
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
        round_number, evaluation = step // self.round_steps, self.evaluation
        return (
            self.ends_round(step)
            and evaluation.where != "none"
            and (round_number % evaluation.every == 0 or step == self.total_steps)
        )

    def measures_contributions(self, round_number: int) -> bool:
        """Whether the evaluation of this round says what each source is worth."""
        return round_number == self.rounds or round_number // self.evaluation.every % self.contributions_every == 0

    def is_collection_step(self, step: int) -> bool:
        """Whether the junction needs the parameters of all segments after this step."""
        return self.is_evaluation_step(step) or step == self.total_steps

    def label_after_step(self, step: int) -> int:
        """Label of the checkpoint after this step."""
        return step // self.round_steps

    def step_of_label(self, label: int) -> int:
        """The last step before the checkpoint with this label."""
        return max(0, label) * self.round_steps
