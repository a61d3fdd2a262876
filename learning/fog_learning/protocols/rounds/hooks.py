"""The points at which a server's round runs two optional features, so that the server need not test for them.

With `local_steps: auto`, a StepChooser picks each round's number of local training steps. With `contributions`, a
ContributionEstimator estimates how much each node's updates improve the model.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from msgspec import UNSET, UnsetType

from fog_common.runtime.machine import Command, Metrics, Peer, Ref
from fog_learning.protocols.rounds.contributions import ContributionEstimator
from fog_learning.protocols.rounds.local_steps import StepChooser


class RoundHooks(NamedTuple):
    """Forwards the events of a round to whichever optional features the job has.

    The server of federated averaging and that of hierarchical averaging (`fog`) store the features' state. They call
    these methods in the order in which they are defined, and a method does nothing if its feature is off.
    """

    step_chooser: StepChooser | UnsetType
    contributions: ContributionEstimator | UnsetType

    def set_roster(self, roster: Iterable[Peer]) -> None:
        """Record the job's live participants, when the server starts or resumes."""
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
        """Return the command, if any, that estimates each update's contribution before the updates are averaged."""
        return self.contributions.begin(round_number, weights, updates, examples) if self.contributions else []

    def on_contributions(self, metrics: Metrics) -> None:
        """Store the result of the computation that `before_merge` has requested."""
        if self.contributions:
            self.contributions.op_metrics = metrics

    def close_round(self, metrics: Metrics, round_s: float, now: float, nodes: int) -> Metrics:
        """Choose the next round's steps, and return extra metrics for this round's record.

        `metrics` holds the round's loss, its starting loss and its longest training time. The extra metrics are the
        steps that were taken, and each node's gain (its part of the round's improvement).
        """
        gains = self.contributions.take_gains() if self.contributions else {}
        steps = self.step_chooser.close_round(metrics, round_s, now, nodes) if self.step_chooser else {}
        return gains | steps
