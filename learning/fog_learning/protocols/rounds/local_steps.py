"""`local_steps: auto`: a root chooses the steps of each round. Pure.

A round of s steps costs c + a s, where c is the exchange and a one step. The nodes drift apart, so the round is worth only s / (1 + s / h) steps.
Progress per cost is then highest at s = sqrt(h c / a). The horizon h follows from the loss: the more of the nodes' own progress is lost when
their models are averaged, the shorter it is.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import sqrt
from statistics import fmean, median
from typing import Annotated, Final

from msgspec import UNSET, Meta, Struct, UnsetType, field

from fog_common.energy.hardware import board_of
from fog_common.runtime.machine import Numbers, Peer, RoundRecord
from fog_learning.core.evaluation_sums import credible, weighted_mean
from fog_learning.core.round_settings import FIRST_STEPS, START_LOSS
from fog_learning.job.node_profile import USUAL_BYTE_J
from fog_learning.job.sections import Budgets, JobFile

MOST_STEPS: Final = 1000
Steps = Annotated[int, Meta(ge=1, le=MOST_STEPS)]
TRAINING_S: Final = "training_s"
"""Number of an update: the seconds that its training took; of a cluster, those of its slowest node."""
HORIZON: Final = 700.0
"""h = HORIZON (mean loss of a round / start loss of the next)³. Both the constant and the exponent are empirical."""
REMEMBERED: Final = 3
"""Rounds of whose times the median counts, so that one outage decides nothing."""


def asked_steps(steps: int | UnsetType, usual: int) -> dict[str, int]:
    """Return the numbers of the op `train` for the steps that a call names."""
    return {"steps": usual} if steps is UNSET else {"steps": steps, START_LOSS: 1}


def timed(numbers: Numbers, seconds: float, steps: int | UnsetType) -> Numbers:
    """Return the numbers of a training, with its duration if the call has named its steps."""
    return numbers if steps is UNSET else {**numbers, TRAINING_S: seconds}


def pace_numbers(updates: Iterable[tuple[int, Numbers]]) -> Numbers:
    """Return TRAINING_S and START_LOSS of these updates (examples, numbers) together; {} if none is timed."""
    if not (known := [(n, numbers) for n, numbers in updates if credible(numbers.get(TRAINING_S), 0.0)]):
        return {}
    return {TRAINING_S: max(each[TRAINING_S] for _, each in known), START_LOSS: weighted_mean((n, each.get(START_LOSS)) for n, each in known)}


def steps_in(record: RoundRecord, usual: int) -> int:
    """Return the local steps of a closed round."""
    return int(record.numbers["local_steps"]) if credible(record.numbers.get("local_steps"), 1, MOST_STEPS) else usual


class StepChooser(Struct):
    """Costs are joules if the job has a budget of energy, and otherwise seconds."""

    budgets: Budgets
    deadline_s: float | None = None
    steps: int = FIRST_STEPS
    """Of the open round."""
    last_loss: float = 0.0
    kept: float = 0.0
    """The ratio of those losses, smoothed over the rounds. The first round compares its own two."""
    times: list[tuple[float, float]] = field(default_factory=list)
    """Seconds of (a step, the exchange) in the newest rounds."""
    power: tuple[float, float, float] = (0.0, 0.0, 0.0)
    """Of the mean node with data: watts at rest, further watts while it trains, and joules per byte."""
    model_bytes: int = 0
    spent_j: float = 0.0
    """By the mean node, estimated."""

    @classmethod
    def of(cls, job: JobFile) -> StepChooser | UnsetType:
        return cls(job.budgets, job.stragglers.deadline_s) if job.method.get("local_steps") == "auto" else UNSET

    def meet(self, roster: Iterable[Peer]) -> None:
        nodes = [(board_of(None, peer.tier, core_w=peer.link.core_w), peer.link.byte_j or USUAL_BYTE_J) for peer in roster if peer.slot >= 0]
        if nodes:
            self.power = fmean(board.idle_w for board, _ in nodes), fmean(board.core_w for board, _ in nodes), fmean(joules for _, joules in nodes)

    def close(self, numbers: Numbers, round_s: float, now: float, nodes: int) -> Numbers:
        """Choose the steps of the next round from the loss and `pace_numbers` of this one; returns the numbers for its record."""
        taken, loss, start = self.steps, numbers.get("loss", 0.0), numbers.get(START_LOSS, 0.0)
        kept = min(1.0, max(0.01, (self.last_loss or loss) / start)) if start > 0 else 1.0
        self.kept, self.last_loss = sqrt(kept * (self.kept or kept)), loss
        if (training_s := min(round_s, numbers.get(TRAINING_S, 0.0))) > 1e-9:
            self.times = [*self.times, (training_s / taken, round_s - training_s)][-REMEMBERED:]
            self.steps = max(1, round(min(MOST_STEPS, self._best(HORIZON * self.kept**3, now, max(1, nodes)))))
        return {"local_steps": float(taken)}

    def _best(self, horizon: float, now: float, nodes: int) -> float:
        step_s, exchange_s = map(median, zip(*self.times, strict=True))
        step, exchange, budgets, limits = step_s, exchange_s, self.budgets, []
        if self.deadline_s is not None:
            limits.append((0.8 * self.deadline_s - exchange_s) / step_s)
        if budgets.time_s is not None:  # a round that a budget cuts off is lost
            limits.append(((budgets.time_s - now) / 2 - exchange_s) / step_s)
        idle_w, core_w, byte_j = self.power
        if idle_w and (allowed := [joules for joules in (budgets.node_joules, budgets.joules and budgets.joules / nodes) if joules]):
            step, exchange = (idle_w + core_w) * step_s, idle_w * exchange_s + 2 * self.model_bytes * byte_j
            self.spent_j += exchange + self.steps * step
            limits.append(((min(allowed) - self.spent_j) / 2 - exchange) / step)
        return float(min([sqrt(horizon * exchange / step), *limits]))
