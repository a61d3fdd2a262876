"""A Learner's `round.state` at a trainer of asynchronous rounds, of a tree or of gossip (the star has fog_learning.protocols.star.trainer). Pure.
Asynchronous rounds keep a personalised model or its blocks in the same way.

The op `train` takes the state as `own`, and gives `own` unless the state is empty. A training that is repeated begins with the same state
as the first time, and replaces itself and all later ones. So the state holds each round at most once.
"""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import UNSET, Struct, UnsetType, field

from fog_common.runtime.machine import MAX_SPOOLED_PER_TYPE, Ref
from fog_learning.job.sections import JobFile


class TrainingRecord(Struct, frozen=True, array_like=True):
    round: int
    """The root's round, or the trainer's turn."""
    subround: int
    """Orders the trainings within one round: the in-block rounds of a tree."""
    state_before: Ref | None
    """The state with which it began; None: empty."""


class LearnerState(Struct):
    max_undo_rounds: int = field(name="rounds")
    """Newest rounds that can be repeated. An older one begins with the oldest state that is left."""
    latest: Ref | None = field(default=None, name="newest")
    history: list[TrainingRecord] = field(default_factory=list, name="done")
    """All trainings of the newest round, and the first of each round before it."""
    running: TrainingRecord | None = None
    uncommitted: tuple[TrainingRecord, Ref | None] | None = field(default=None, name="result")
    """A finished training and its state, until `commit`."""

    @classmethod
    def from_job(cls, job: JobFile, rounds: int = MAX_SPOOLED_PER_TYPE) -> LearnerState | UnsetType:
        """Return UNSET for a job without a Learner."""
        return UNSET if job.learner is UNSET else cls(rounds)

    @property
    def is_used(self) -> bool:
        """Whether the Learner has kept anything in these rounds."""
        return self.latest is not None or any(training.state_before is not None for training in self.history)

    def begin(self, round_number: int, subround: int = 0) -> dict[str, Ref]:
        """Begin a training, and return the further inputs of its op."""
        inputs = self.inputs_before(round_number, subround)
        self.running, self.uncommitted = TrainingRecord(round_number, subround, inputs.get("own")), None
        return inputs

    def inputs_before(self, round_number: int, subround: int = 0) -> dict[str, Ref]:
        """Return the state with which that training begins, as further inputs of an op."""
        state = next(
            (training.state_before for training in self.history[self._count_earlier(round_number, subround) :]),
            self.latest,
        )
        return {} if state is None else {"own": state}

    def on_trained(self, outputs: Mapping[str, Ref]) -> None:
        """Take the outputs of the op."""
        assert self.running is not None
        self.uncommitted = (self.running, outputs.get("own"))
        self.running = None

    def discard_training(self) -> None:
        """Forget a training whose update will not leave."""
        self.running = self.uncommitted = None

    def commit(self) -> None:
        """Make the finished training part of the state, if there is one. The checkpoint that follows holds its update, too."""
        if self.uncommitted is None:
            return
        (finished, self.latest), self.uncommitted = self.uncommitted, None
        history = [*self.history[: self._count_earlier(finished.round, finished.subround)], finished]
        first_of_each_round = list({training.round: training for training in reversed(history)}.values())[
            : self.max_undo_rounds
        ]
        self.history = [
            training for training in history if training.round == finished.round or training in first_of_each_round
        ]

    def _count_earlier(self, round_number: int, subround: int) -> int:
        """Count the trainings that stay before this one. A round older than the newest can only be repeated from its beginning."""
        start = (round_number, subround if self.history and self.history[-1].round == round_number else 0)
        return sum((training.round, training.subround) < start for training in self.history)
