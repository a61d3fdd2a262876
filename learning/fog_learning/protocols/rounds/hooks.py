"""The points of a round at which a root runs the job's optional features: `local_steps: auto` and `contributions`. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from msgspec import UNSET, UnsetType

from fog_common.runtime.machine import Command, Metrics, Peer, Ref
from fog_learning.protocols.rounds.contributions import ContributionEstimator
from fog_learning.protocols.rounds.local_steps import StepChooser


class RoundHooks(NamedTuple):
    """The star's server and fog's root store the features' state, and call these hooks in this order whether the job has the features or not."""

    step_chooser: StepChooser | UnsetType
    contributions: ContributionEstimator | UnsetType

    def set_roster(self, roster: Iterable[Peer]) -> None:
        """Note the live tasks, when the root starts or resumes."""
        if self.step_chooser:
            self.step_chooser.set_roster(roster)

    @property
    def steps(self) -> int | UnsetType:
        """The local steps that the round's call asks for; UNSET: those of the job."""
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
        """Return the op, if any, that must see the round's single updates. Its tag and the arguments are those of `ContributionEstimator.begin`."""
        return self.contributions.begin(round_number, weights, updates, examples) if self.contributions else []

    def on_contributions(self, metrics: Metrics) -> None:
        """Take the numbers of that op."""
        if self.contributions:
            self.contributions.op_metrics = metrics

    def close_round(self, metrics: Metrics, round_s: float, now: float, nodes: int) -> Metrics:
        """Choose the next round's steps, and return the numbers for this round's record. numbers: its loss and `pace_numbers`."""
        gains = self.contributions.take_gains() if self.contributions else {}
        steps = self.step_chooser.close_round(metrics, round_s, now, nodes) if self.step_chooser else {}
        return gains | steps
