"""The job file's key `train.schedule`: the learning rate on a node as a pure function of its optimiser step."""

from __future__ import annotations

from math import cos, pi
from typing import Annotated, Literal

from msgspec import Meta

from fog_common.wire.types import StrictStruct

ScheduleKind = Literal["constant", "cosine", "step"]


class Schedule(StrictStruct, omit_defaults=True):
    """Lengths are in rounds, so that nodes with different numbers of steps follow the same curve."""

    kind: ScheduleKind = "constant"
    """`constant` keeps the learning rate at `lr`. `cosine` lowers it from `lr` to `min_lr` over the whole job. `step`
    multiplies it by `factor` at intervals of `every` rounds.
    """
    warmup_rounds: Annotated[float, Meta(ge=0, le=1e9)] = 0.0
    """The number of rounds during which the learning rate first rises linearly. It may be a fraction."""
    min_lr: Annotated[float, Meta(ge=0)] = 0.0
    """For `cosine`, the learning rate at the end of the job."""
    every: Annotated[int, Meta(ge=1)] = 10
    """For `step`, the number of rounds between decays, counted from the start of the job."""
    factor: Annotated[float, Meta(gt=0, lt=1)] = 0.1
    """For `step`, the factor by which each decay multiplies the learning rate."""

    def lr_at(self, lr: float, step: int, round_steps: int, rounds: int) -> float:
        """Compute the learning rate of one step, as torch's LinearLR, CosineAnnealingLR and StepLR do.

        Args:
            lr: The job's `train.lr`.
            step: Number of the step on this node, counted from 0 over the whole job.
            round_steps: This node's steps in each round.
            rounds: Rounds of the job. After them a cosine stays at `min_lr`.
        """
        warmup = round(self.warmup_rounds * round_steps)
        if self.kind == "step":
            lr *= self.factor ** (step // (self.every * round_steps))
        if step < warmup:
            return lr * (step + 1) / (warmup + 1)
        if self.kind != "cosine":
            return lr
        progress = min(1.0, (step - warmup) / max(1, rounds * round_steps - warmup))
        return self.min_lr + (lr - self.min_lr) * (1 + cos(pi * progress)) / 2
