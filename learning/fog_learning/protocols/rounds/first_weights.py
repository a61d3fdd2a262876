"""How a root without the job's Learner gets its first weights: it asks a trainer, and its own op checks the answer. Pure.

The trainer with the lowest slot is asked, so an undisturbed job always begins with the same weights. Neither side checkpoints any of this:
a root that restarts before its first checkpoint asks again, and it asks every new instance of a trainer whose answer it awaits.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any, Final, TypeVar, cast

from msgspec import UNSET, Struct, UnsetType, field
from msgspec.structs import replace

from fog_common.runtime.machine import Command, Delivered, Event, Failed, Joined, Left, Ran, Ref, Run, Send, Started, Waiting, WakeAt
from fog_common.wire.text import printable
from fog_common.wire.types import Text
from fog_learning.job.sections import JobFile

ROOT, TRAINER = "server", "trainer"
INIT: Final = ("init",)
"""Tag of the root's op that makes its first weights."""
MADE: Final = ("initial weights",)
"""Tag of the trainer's op."""
PATIENCE_S: Final = 120.0
"""After so long without an answer, one more trainer is asked."""
ATTEMPTS: Final = 3
"""Most trainers whose answers are awaited at once, and the number of unusable answers that fails the job."""

_Step = TypeVar("_Step", bound=Callable[[Any, Event, float], list[Command]])


class AskFirstWeights(Struct, frozen=True, tag="AskFirstWeights"):
    """Root -> trainer: send the Learner's initial weights. Each request is answered."""


class FirstWeights(Struct, frozen=True, tag="FirstWeights"):
    """Trainer -> root: the weights, or the reason why there are none."""

    weights: Ref | None = None
    why: Text = ""


MESSAGES: Final = (AskFirstWeights, FirstWeights)


class FirstWeightsRequest(Struct):
    """The root's side, until it has its first weights."""

    op: Run | None = None
    """The root's op, held back until it has the input `first`."""
    live: dict[str, int] = field(default_factory=dict)
    """Trainer -> slot."""
    asked: list[str] = field(default_factory=list)
    answers: dict[str, Ref] = field(default_factory=dict)
    """By trainer; the op is checking the first one."""
    refused: dict[str, str] = field(default_factory=dict)
    """Trainer -> why its answer was of no use."""
    since: float = 0.0
    asked_at: float = 0.0

    @classmethod
    def of(cls, job: JobFile) -> FirstWeightsRequest | UnsetType:
        """Return UNSET for a root that makes the first weights itself."""
        return cls() if job.learner is not UNSET and not job.evaluation.at_root else UNSET

    def around(self, step: Callable[[Event], list[Command]], event: Event, now: float) -> list[Command]:
        """Run one step of the root, which sees its op fail only when no trainer is left to ask."""
        commands: list[Command] = []
        match event:
            case Delivered(sender, FirstWeights(weights, why)):
                if sender not in self.asked:
                    return []
                self.asked.remove(sender)
                if weights is None:
                    self.refused[sender] = printable(why, 2000)
                else:
                    self.answers[sender] = weights
                    commands = self._check() if len(self.answers) == 1 else []
            case Failed(tag, why) if tag == INIT:
                sender = next(iter(self.answers))
                del self.answers[sender]
                self.refused[sender] = f"its weights were refused: {why}"
                commands = self._check()
            case _:
                self._track(event, now)
                commands = step(event)
                if op := next((command for command in commands if isinstance(command, Run) and command.tag == INIT), None):
                    self.op = op
                    commands.remove(op)
        return [*commands, *self._ask(step, now)]

    def waiting(self) -> Waiting | None:
        return None if self.answers else Waiting("the initial weights from a node with data", 0, 1, tuple(self.asked), self.since)

    def _track(self, event: Event, now: float) -> None:
        match event:
            case Started(roster):
                self.live, self.since = {peer.task: peer.slot for peer in roster if peer.role == TRAINER}, now
            case Joined(peer) if peer.role == TRAINER:
                self.live[peer.task] = peer.slot
                self.asked = [task for task in self.asked if task != peer.task]  # the request was lost with the old instance
            case Left(peer, False) if peer.role == TRAINER:  # in order: Joined comes with its new instance
                self.live.pop(peer.task, None)
                self.asked = [task for task in self.asked if task != peer.task]

    def _check(self) -> list[Command]:
        assert self.op is not None
        return [replace(self.op, refs={"first": next(iter(self.answers.values()))})] if self.answers else []

    def _ask(self, step: Callable[[Event], list[Command]], now: float) -> list[Command]:
        if self.op is None or self.answers:
            return []
        others = [task for task in self.live if task not in self.refused and task not in self.asked]
        if self.refused and (len(self.refused) >= ATTEMPTS or not (others or self.asked)):
            task, why = next(iter(self.refused.items()))
            return step(Failed(INIT, f"{task}: {why}"))
        if not others or len(self.asked) >= ATTEMPTS or (self.asked and now < self.asked_at + PATIENCE_S):
            return []
        self.asked.append(min(others, key=self.live.__getitem__))
        self.asked_at = now
        return [Send(self.asked[-1], AskFirstWeights(), latest=True), WakeAt(now + PATIENCE_S)]


def asks_first_weights(step: _Step) -> _Step:
    """Wrap the step of a root that has the fields `ledger` and `first_weights`, and runs the op with the tag INIT when it starts."""

    @wraps(step)
    def stepped(root: Any, event: Event, now: float) -> list[Command]:
        if isinstance(event, Ran) and event.tag == INIT:
            root.first_weights = UNSET
        request: FirstWeightsRequest | UnsetType = root.first_weights
        if request is UNSET or root.ledger.over:
            return step(root, event, now)
        return request.around(lambda each: step(root, each, now), event, now)

    return cast(_Step, stepped)


def gives_first_weights(step: _Step) -> _Step:
    """Wrap the step of a trainer, which then answers the root's request whatever else it is doing."""

    @wraps(step)
    def stepped(trainer: Any, event: Event, now: float) -> list[Command]:
        match event:
            case Delivered(sender, AskFirstWeights()):
                return [Run("init", {}, MADE)] if sender == ROOT else []
            case Ran(tag, refs) if tag == MADE:
                return [Send(ROOT, FirstWeights(refs["weights"]), latest=True)]
            case Failed(tag, why) if tag == MADE:
                return [Send(ROOT, FirstWeights(why=why[:2000]), latest=True)]
        return step(trainer, event, now)

    return cast(_Step, stepped)
