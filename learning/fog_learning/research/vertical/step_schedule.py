"""What follows which step, the same for all tasks of a job. Pure."""

from __future__ import annotations

from msgspec import Struct

from fog_learning.job.sections import Evaluation


class Pace(Struct, frozen=True):
    """Steps count from 1. A checkpoint's label is the number of rounds before it."""

    rounds: int
    round_steps: int
    save_every: int
    """Steps between two checkpoints, a multiple of round_steps."""
    share_every: int
    """Steps between two means of the branches; 0: none."""
    evaluation: Evaluation
    worth_every: int = 10
    """Evaluated rounds between two measurements of what each source is worth; the last round always has one."""

    @property
    def holdout(self) -> float:
        """Fraction of the examples by which the model is evaluated on the sources; 0: it is evaluated on the junction's own test part."""
        return self.evaluation.holdout if self.evaluation.where == "federated" else 0.0

    @property
    def steps(self) -> int:
        return self.rounds * self.round_steps

    def ends_round(self, step: int) -> bool:
        return step % self.round_steps == 0

    def saves(self, step: int) -> bool:
        return step % self.save_every == 0 or step == self.steps

    def shares(self, step: int) -> bool:
        return self.share_every > 0 and step % self.share_every == 0

    def evaluates(self, step: int) -> bool:
        """Whether the junction evaluates the model after this step."""
        number, say = step // self.round_steps, self.evaluation
        return self.ends_round(step) and say.where != "none" and (number % say.every == 0 or step == self.steps)

    def measures_contributions(self, number: int) -> bool:
        """Whether the evaluation of this round says what each source is worth."""
        return number == self.rounds or number // self.evaluation.every % self.worth_every == 0

    def collects(self, step: int) -> bool:
        """Whether the junction needs the parameters of all segments after this step."""
        return self.evaluates(step) or step == self.steps

    def label(self, step: int) -> int:
        """Label of the checkpoint after this step."""
        return step // self.round_steps

    def step(self, label: int) -> int:
        """The last step before the checkpoint with this label."""
        return max(0, label) * self.round_steps
