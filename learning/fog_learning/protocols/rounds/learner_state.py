"""A trainer's local state between rounds, with the history that is needed to repeat a round after a rollback.

The state is whatever a Learner keeps in `round.state`, or the personalised part of a model. This module serves
asynchronous rounds, hierarchical averaging and gossip. Synchronous federated averaging has its own version, in
`fog_learning.protocols.star.trainer`.

The op `train` takes it as its input "own", and returns it under that name unless it is empty. A repeated training
begins from the same state as the first time, and replaces itself and all later trainings. The state therefore reflects
each round at most once.
"""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import UNSET, Struct, UnsetType, field

from fog_common.runtime.machine import MAX_SPOOLED_PER_TYPE, Ref
from fog_learning.job.sections import JobFile
from fog_learning.protocols.rounds.op_inputs import present_refs


class TrainingRecord(Struct, frozen=True, array_like=True):
    """One training, and the state from which it began."""

    round: int
    """The job's round, or the trainer's local round if rounds are asynchronous."""
    subround: int
    """Orders the trainings within one round, of which hierarchical averaging can have several."""
    state_before: Ref | None
    """None stands for an empty state."""


class LearnerState(Struct):
    """The local state and its undo history.

    A training passes through `begin`, `on_trained` and `commit`. Until the commit, `discard_training` can drop it.
    """

    max_undo_rounds: int = field(name="rounds")
    """How many of the latest rounds can be repeated exactly. An older one begins from the oldest state that is left."""
    latest: Ref | None = field(default=None, name="newest")
    history: list[TrainingRecord] = field(default_factory=list, name="done")
    """All trainings of the newest round, and the first of each round before it."""
    running: TrainingRecord | None = None
    uncommitted: tuple[TrainingRecord, Ref | None] | None = field(default=None, name="result")
    """A finished training and its state, until `commit`."""

    @classmethod
    def from_job(cls, job: JobFile, rounds: int = MAX_SPOOLED_PER_TYPE) -> LearnerState | UnsetType:
        """Return an empty state that can undo `rounds` rounds, or UNSET for a job without a Learner.

        The default is the number of messages of one type that a task keeps for resending.
        """
        return UNSET if job.learner is UNSET else cls(rounds)

    @property
    def is_used(self) -> bool:
        """Whether the Learner has kept anything in these rounds."""
        return self.latest is not None or any(training.state_before is not None for training in self.history)

    def begin(self, round_number: int, subround: int = 0) -> dict[str, Ref]:
        """Begin a training, and return the extra inputs for its op."""
        inputs = self.inputs_before(round_number, subround)
        self.running = TrainingRecord(round_number, subround, inputs.get("own"))
        self.uncommitted = None
        return inputs

    def inputs_before(self, round_number: int, subround: int = 0) -> dict[str, Ref]:
        """Return the state from which that training begins, as extra inputs for an op."""
        repeated_trainings = self.history[self._count_earlier(round_number, subround) :]
        return present_refs(own=repeated_trainings[0].state_before if repeated_trainings else self.latest)

    def on_trained(self, outputs: Mapping[str, Ref]) -> None:
        """Hold the state that the training op has returned, until `commit`."""
        assert self.running is not None
        self.uncommitted = (self.running, outputs.get("own"))
        self.running = None

    def discard_training(self) -> None:
        """Forget a training whose update will not be sent."""
        self.running = self.uncommitted = None

    def commit(self) -> None:
        """Make the finished training part of the state, if there is one.

        The trainer's next checkpoint then holds both this state and the training's update.
        """
        if self.uncommitted is None:
            return
        finished, self.latest = self.uncommitted
        self.uncommitted = None
        history = [*self.history[: self._count_earlier(finished.round, finished.subround)], finished]
        first_by_round = {training.round: training for training in reversed(history)}  # newest round first
        first_of_each_round = list(first_by_round.values())[: self.max_undo_rounds]
        self.history = [
            training for training in history if training.round == finished.round or training in first_of_each_round
        ]

    def _count_earlier(self, round_number: int, subround: int) -> int:
        """Count the recorded trainings that precede this one. Only the newest round can be repeated from its middle."""
        is_newest_round = self.history and self.history[-1].round == round_number
        start = (round_number, subround if is_newest_round else 0)
        return sum((training.round, training.subround) < start for training in self.history)
