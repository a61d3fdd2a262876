"""Lets the server choose the number of local training steps for each round, in jobs with `local_steps: auto`.

A round of s steps costs c + a s, where c is the cost of exchanging models and a is that of one step. The nodes' models
drift apart, so the round is only worth s / (1 + s / h) steps. Progress per cost is then highest at s = sqrt(h c / a).
The *horizon* h is estimated from the loss: the more of the nodes' local progress is lost when their models are
averaged, the shorter it is.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import sqrt
from statistics import fmean, median
from typing import Annotated, Final

from msgspec import UNSET, Meta, Struct, UnsetType, field

from fog_common.energy.hardware import resolve_board
from fog_common.runtime.machine import Metrics, Peer, RoundRecord
from fog_learning.core.evaluation.evaluation_sums import is_number_in_range, weighted_mean
from fog_learning.core.round_settings import INITIAL_AUTO_STEPS, START_LOSS
from fog_learning.job.node_profile import DEFAULT_BYTE_J
from fog_learning.job.sections import Budgets, JobFile

MAX_STEPS: Final = 1000
Steps = Annotated[int, Meta(ge=1, le=MAX_STEPS)]
TRAINING_S: Final = "training_s"
"""The name of the metric for the seconds that an update took to train. For a mean of updates, it is the longest."""
HORIZON_SCALE: Final = 700.0
"""h = HORIZON_SCALE · (mean loss of a round / starting loss of the next)³. Constant and exponent are empirical."""
TIMING_WINDOW_ROUNDS: Final = 3
"""Times are the median over this many rounds, so that a single outage decides nothing."""
DEADLINE_FRACTION: Final = 0.8
"""How much of the job's deadline for a round the chosen steps and the model exchange may take."""


def step_params(steps: int | UnsetType, default_steps: int) -> dict[str, int]:
    """Return the params of a local training, for the steps that the server asked for or else for `default_steps`.

    If the server chose them, the training is also asked to report START_LOSS, the loss of its first batch.
    """
    return {"steps": default_steps} if steps is UNSET else {"steps": steps, START_LOSS: 1}


def with_training_time(metrics: Metrics, seconds: float, steps: int | UnsetType) -> Metrics:
    """Return a training's metrics, with its duration added if the server chose its steps."""
    return metrics if steps is UNSET else {**metrics, TRAINING_S: seconds}


def pacing_metrics(updates: Iterable[tuple[int, Metrics]]) -> Metrics:
    """Return the longest TRAINING_S and the mean START_LOSS of updates given as (examples, metrics).

    Updates whose time is missing or out of range are left out. The result is empty if none remains.
    """
    timed_updates = [(n, metrics) for n, metrics in updates if is_number_in_range(metrics.get(TRAINING_S), 0.0)]
    if not timed_updates:
        return {}
    return {
        TRAINING_S: max(metrics[TRAINING_S] for _, metrics in timed_updates),
        START_LOSS: weighted_mean((n, metrics.get(START_LOSS)) for n, metrics in timed_updates),
    }


def local_steps_of(record: RoundRecord, default_steps: int) -> int:
    """Return the local steps of a closed round, as its metrics (`record.numbers`) give them."""
    if is_number_in_range(record.numbers.get("local_steps"), 1, MAX_STEPS):
        return int(record.numbers["local_steps"])
    return default_steps


class StepChooser(Struct):
    """Chooses each round's local steps from the losses and times of the rounds before it.

    Costs are measured in joules if the job has an energy budget, and otherwise in seconds.
    """

    budgets: Budgets
    deadline_s: float | None = None
    steps: int = INITIAL_AUTO_STEPS
    """The local steps of the open round."""
    last_loss: float = 0.0
    retained_progress: float = field(default=0.0, name="kept")
    """The ratio of one round's mean loss to the next one's starting loss, smoothed over the rounds.

    The first round uses its own mean loss.
    """
    recent_times: list[tuple[float, float]] = field(default_factory=list, name="times")
    """The seconds of one step and of the model exchange, for each of the latest rounds."""
    power: tuple[float, float, float] = (0.0, 0.0, 0.0)
    """The idle watts, the extra watts while training, and the joules per byte, averaged over the nodes with data."""
    model_bytes: int = 0
    spent_j: float = 0.0
    """The estimated energy that an average node has used."""

    @classmethod
    def from_job(cls, job: JobFile) -> StepChooser | UnsetType:
        return cls(job.budgets, job.stragglers.deadline_s) if job.method.get("local_steps") == "auto" else UNSET

    def set_roster(self, roster: Iterable[Peer]) -> None:
        """Set `power` from the job's live participants.

        A node's power is estimated from the typical hardware of its tier (thing, edge, fog or cloud). Its `link`
        may override the watts of a busy core and the joules per byte.
        """
        nodes = [
            (resolve_board(None, peer.tier, core_w=peer.link.core_w), peer.link.byte_j or DEFAULT_BYTE_J)
            for peer in roster
            if peer.slot >= 0
        ]
        if nodes:
            self.power = (
                fmean(board.idle_w for board, _ in nodes),
                fmean(board.core_w for board, _ in nodes),
                fmean(joules for _, joules in nodes),
            )

    def close_round(self, metrics: Metrics, round_s: float, now: float, nodes: int) -> Metrics:
        """Choose the next round's steps from this round's loss and `pacing_metrics`, and return metrics to record."""
        steps_taken = self.steps
        loss = metrics.get("loss", 0.0)
        start_loss = metrics.get(START_LOSS, 0.0)
        loss_ratio = (self.last_loss or loss) / start_loss if start_loss > 0 else 1.0
        retained_progress = min(1.0, max(0.01, loss_ratio))
        # Smooth it by the geometric mean with the previous value.
        self.retained_progress = sqrt(retained_progress * (self.retained_progress or retained_progress))
        self.last_loss = loss
        if (training_s := min(round_s, metrics.get(TRAINING_S, 0.0))) > 1e-9:
            times = (training_s / steps_taken, round_s - training_s)
            self.recent_times = [*self.recent_times, times][-TIMING_WINDOW_ROUNDS:]
            horizon = HORIZON_SCALE * self.retained_progress**3
            best_steps = self._best_steps(horizon, now, max(1, nodes))
            self.steps = max(1, round(min(MAX_STEPS, best_steps)))
        return {"local_steps": float(steps_taken)}

    def _best_steps(self, horizon: float, now: float, nodes: int) -> float:
        """Return the best number of steps within the deadline and budgets, and add this round's energy to `spent_j`."""
        step_s, exchange_s = map(median, zip(*self.recent_times, strict=True))
        step_cost = step_s
        exchange_cost = exchange_s
        budgets = self.budgets
        step_limits = []
        if self.deadline_s is not None:
            step_limits.append((DEADLINE_FRACTION * self.deadline_s - exchange_s) / step_s)
        if budgets.time_s is not None:
            # A round that a budget cuts off is lost, so it may use only half of what is left.
            step_limits.append(((budgets.time_s - now) / 2 - exchange_s) / step_s)
        idle_w, core_w, byte_j = self.power
        job_joules_per_node = budgets.joules / nodes if budgets.joules else None
        energy_budgets = [joules for joules in (budgets.node_joules, job_joules_per_node) if joules]
        if idle_w and energy_budgets:
            step_cost = (idle_w + core_w) * step_s
            exchange_cost = idle_w * exchange_s + 2 * self.model_bytes * byte_j  # the model goes down and up
            self.spent_j += exchange_cost + self.steps * step_cost
            step_limits.append(((min(energy_budgets) - self.spent_j) / 2 - exchange_cost) / step_cost)
        return float(min([sqrt(horizon * exchange_cost / step_cost), *step_limits]))
