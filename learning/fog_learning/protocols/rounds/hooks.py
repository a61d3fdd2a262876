"""Hooks through which a round runs the optional features `local_steps: auto` and `contributions`."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from msgspec import UNSET, UnsetType

from fog_common.runtime.machine import Command, Metrics, Peer, Ref
from fog_learning.protocols.rounds.contributions import ContributionEstimator
from fog_learning.protocols.rounds.local_steps import StepChooser


class RoundHooks(NamedTuple):
    """Forwards the events of a round to whichever optional features the job has.

    The star's server and the root of a `fog` tree store the features' state. They call these methods in the order in
    which they are defined, and a method does nothing if its feature is off.
    """

    step_chooser: StepChooser | UnsetType
    contributions: ContributionEstimator | UnsetType

    def set_roster(self, roster: Iterable[Peer]) -> None:
        """Note the live tasks, when the root starts or resumes."""
        if self.step_chooser:
            self.step_chooser.set_roster(roster)

    @property
    def steps(self) -> int | UnsetType:
        """The number of local steps to ask the trainers for. UNSET means the job's fixed number."""
        return self.step_chooser.steps if self.step_chooser else UNSET

    def record_model_size(self, model_bytes: int) -> None:
        """Note the size of a model or an update on the wire."""
        if self.step_chooser:
            self.step_chooser.model_bytes = model_bytes

    def before_merge(
        self,
        round_number: int,
        weights: Ref,
        updates: Sequence[tuple[Ref, dict[int, int]]],
        examples: Sequence[int] = (),
    ) -> list[Command]:
        """Return the op, if any, that needs the round's individual updates. See `ContributionEstimator.begin`."""
        return self.contributions.begin(round_number, weights, updates, examples) if self.contributions else []

    def on_contributions(self, metrics: Metrics) -> None:
        """Store the result of the op from `before_merge`."""
        if self.contributions:
            self.contributions.op_metrics = metrics

    def close_round(self, metrics: Metrics, round_s: float, now: float, nodes: int) -> Metrics:
        """Choose the next round's steps, and return extra metrics for this round's record.

        `metrics` holds the round's loss and its `pacing_metrics`.
        """
        gains = self.contributions.take_gains() if self.contributions else {}
        steps = self.step_chooser.close_round(metrics, round_s, now, nodes) if self.step_chooser else {}
        return gains | steps
