"""A Learner's `round.state` at a trainer of asynchronous rounds, of a tree or of gossip (the star has fog_learning.protocols.star.trainer). Pure.
Asynchronous rounds keep a personalised model or its blocks in the same way.

The op `train` takes the state as `own`, and gives `own` unless the state is empty. A training that is repeated begins with the same state
as the first time, and replaces itself and all later ones. So the state holds each round at most once.
"""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import UNSET, Struct, UnsetType, field

from fog_common.runtime.machine import WHOLE, Ref
from fog_learning.job.sections import JobFile


class Training(Struct, frozen=True, array_like=True):
    round: int
    """The root's round, or the trainer's turn."""
    part: int
    """Orders the trainings within one round: the in-block rounds of a tree."""
    before: Ref | None
    """The state with which it began; None: empty."""


class LearnerState(Struct):
    rounds: int
    """Newest rounds that can be repeated. An older one begins with the oldest state that is left."""
    newest: Ref | None = None
    done: list[Training] = field(default_factory=list)
    """All trainings of the newest round, and the first of each round before it."""
    running: Training | None = None
    result: tuple[Training, Ref | None] | None = None
    """A finished training and its state, until `commit`."""

    @classmethod
    def of(cls, job: JobFile, rounds: int = WHOLE) -> LearnerState | UnsetType:
        """Return UNSET for a job without a Learner."""
        return UNSET if job.learner is UNSET else cls(rounds)

    @property
    def is_used(self) -> bool:
        """Whether the Learner has kept anything in these rounds."""
        return self.newest is not None or any(each.before is not None for each in self.done)

    def begin(self, number: int, part: int = 0) -> dict[str, Ref]:
        """Begin a training, and return the further inputs of its op."""
        inputs = self.before(number, part)
        self.running, self.result = Training(number, part, inputs.get("own")), None
        return inputs

    def before(self, number: int, part: int = 0) -> dict[str, Ref]:
        """Return the state with which that training begins, as further inputs of an op."""
        before = next((each.before for each in self.done[self._earlier(number, part) :]), self.newest)
        return {} if before is None else {"own": before}

    def trained(self, outputs: Mapping[str, Ref]) -> None:
        """Take the outputs of the op."""
        assert self.running is not None
        self.result = (self.running, outputs.get("own"))
        self.running = None

    def drop(self) -> None:
        """Forget a training whose update will not leave."""
        self.running = self.result = None

    def commit(self) -> None:
        """Make the finished training part of the state, if there is one. The checkpoint that follows holds its update, too."""
        if self.result is None:
            return
        (new, self.newest), self.result = self.result, None
        done = [*self.done[: self._earlier(new.round, new.part)], new]
        firsts = list({each.round: each for each in reversed(done)}.values())[: self.rounds]
        self.done = [each for each in done if each.round == new.round or each in firsts]

    def _earlier(self, number: int, part: int) -> int:
        """Count the trainings that stay before this one. A round older than the newest can only be repeated from its beginning."""
        start = (number, part if self.done and self.done[-1].round == number else 0)
        return sum((each.round, each.part) < start for each in self.done)
