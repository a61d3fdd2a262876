"""Lets a job's server, here called the root, get the initial weights from a trainer when it cannot create them itself.

That is the case if the root does not run the job's Learner. The root validates a trainer's weights by passing them to
its own `init` op.

It asks the trainer with the lowest slot, so an undisturbed job always begins with the same weights. Neither side
checkpoints any of this. A root that restarts before its first checkpoint asks again, and so does one whose trainer
restarts before answering.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any, Final, TypeVar, cast

from msgspec import UNSET, Struct, UnsetType, field
from msgspec.structs import replace

from fog_common.runtime.machine import (
    Command,
    Delivered,
    Event,
    Joined,
    Left,
    OpCompleted,
    OpFailed,
    Ref,
    RunOp,
    Send,
    SetTimer,
    Started,
    Waiting,
)
from fog_common.wire.text import printable
from fog_common.wire.types import Text
from fog_learning.job.sections import JobFile

ROOT = "server"
TRAINER = "trainer"
INIT_TAG: Final = ("init",)
"""Tag of the root's op that makes its first weights."""
TRAINER_INIT_TAG: Final = ("initial weights",)
"""Tag of the trainer's op."""
ANSWER_TIMEOUT_S: Final = 120.0
"""How long to wait for an answer before asking one more trainer."""
MAX_ATTEMPTS: Final = 3
"""The most trainers that are asked at once, and also the number of unusable answers that fails the job."""
MAX_REASON_CHARS: Final = 2000

_Step = TypeVar("_Step", bound=Callable[[Any, Event, float], list[Command]])


class AskFirstWeights(Struct, frozen=True, tag="AskFirstWeights"):
    """The root's request for the Learner's initial weights. A trainer answers every such request."""


class FirstWeights(Struct, frozen=True, tag="FirstWeights"):
    """A trainer's answer, with either the weights or the reason why it has none."""

    weights: Ref | None = None
    reason: Text = field(default="", name="why")


MESSAGES: Final = (AskFirstWeights, FirstWeights)


class FirstWeightsRequest(Struct):
    """The root's state while it waits for the initial weights."""

    init_op: RunOp | None = field(default=None, name="op")
    """The root's `init` op, which is held back until a trainer's weights can be passed as its input `first`."""
    live: dict[str, int] = field(default_factory=dict)
    """Maps the task of each live trainer to its slot."""
    awaited_trainers: list[str] = field(default_factory=list, name="asked")
    answers: dict[str, Ref] = field(default_factory=dict)
    """The weights that have arrived, by trainer. The op is checking the first of them."""
    refusal_reasons: dict[str, str] = field(default_factory=dict, name="refused")
    """Why each of these trainers' answers was unusable."""
    waiting_since: float = field(default=0.0, name="since")
    asked_at: float = 0.0

    @classmethod
    def from_job(cls, job: JobFile) -> FirstWeightsRequest | UnsetType:
        """Return UNSET for a root that makes the first weights itself."""
        # A root that evaluates the model itself runs the Learner anyway.
        return cls() if job.learner is not UNSET and not job.evaluation.at_root else UNSET

    def wrap_step(self, step: Callable[[Event], list[Command]], event: Event, now: float) -> list[Command]:
        """Run one step of the root, which sees its op fail only when no trainer is left to ask."""
        commands: list[Command] = []
        match event:
            case Delivered(sender, FirstWeights(weights, reason)):
                if sender not in self.awaited_trainers:
                    return []
                self.awaited_trainers.remove(sender)
                if weights is None:
                    self.refusal_reasons[sender] = printable(reason, MAX_REASON_CHARS)
                else:
                    self.answers[sender] = weights
                    commands = self._check_next_answer() if len(self.answers) == 1 else []
            case OpFailed(tag, reason) if tag == INIT_TAG:
                sender = next(iter(self.answers))
                del self.answers[sender]
                self.refusal_reasons[sender] = f"its weights were refused: {reason}"
                commands = self._check_next_answer()
            case _:
                self._track_trainers(event, now)
                commands = step(event)
                init_ops = (command for command in commands if isinstance(command, RunOp) and command.tag == INIT_TAG)
                if init_op := next(init_ops, None):
                    self.init_op = init_op
                    commands.remove(init_op)
        return [*commands, *self._ask_next_trainer(step, now)]

    def waiting(self) -> Waiting | None:
        """Describe the wait for the job's status: the root has 0 of the 1 answer that it needs."""
        if self.answers:
            return None
        return Waiting(
            "the initial weights from a node with data", 0, 1, tuple(self.awaited_trainers), self.waiting_since
        )

    def _track_trainers(self, event: Event, now: float) -> None:
        match event:
            case Started(roster):
                self.live = {peer.task: peer.slot for peer in roster if peer.role == TRAINER}
                self.waiting_since = now
            case Joined(peer) if peer.role == TRAINER:
                self.live[peer.task] = peer.slot
                # A request that was sent before the trainer restarted is lost.
                self.awaited_trainers = [task for task in self.awaited_trainers if task != peer.task]
            # Left(peer, True) means that the trainer has already restarted and Joined follows, so it stays live.
            case Left(peer, False) if peer.role == TRAINER:
                self.live.pop(peer.task, None)
                self.awaited_trainers = [task for task in self.awaited_trainers if task != peer.task]

    def _check_next_answer(self) -> list[Command]:
        assert self.init_op is not None
        return [replace(self.init_op, refs={"first": next(iter(self.answers.values()))})] if self.answers else []

    def _ask_next_trainer(self, step: Callable[[Event], list[Command]], now: float) -> list[Command]:
        if self.init_op is None or self.answers:
            return []
        candidates = [
            task for task in self.live if task not in self.refusal_reasons and task not in self.awaited_trainers
        ]
        nobody_is_left = not (candidates or self.awaited_trainers)
        if self.refusal_reasons and (len(self.refusal_reasons) >= MAX_ATTEMPTS or nobody_is_left):
            task, reason = next(iter(self.refusal_reasons.items()))
            return step(OpFailed(INIT_TAG, f"{task}: {reason}"))
        may_still_answer = self.awaited_trainers and now < self.asked_at + ANSWER_TIMEOUT_S
        if not candidates or len(self.awaited_trainers) >= MAX_ATTEMPTS or may_still_answer:
            return []
        self.awaited_trainers.append(min(candidates, key=self.live.__getitem__))
        self.asked_at = now
        # `latest` makes an earlier message of this type to the same task obsolete.
        return [Send(self.awaited_trainers[-1], AskFirstWeights(), latest=True), SetTimer(now + ANSWER_TIMEOUT_S)]


def asks_first_weights(step: _Step) -> _Step:
    """Decorate a root's `step` so that it asks a trainer for the initial weights if it needs to.

    The root must have the fields `round_log` and `first_weights`, and run an op tagged INIT_TAG when it starts.
    """

    @wraps(step)
    def stepped(root: Any, event: Event, now: float) -> list[Command]:
        if isinstance(event, OpCompleted) and event.tag == INIT_TAG:
            root.first_weights = UNSET
        request: FirstWeightsRequest | UnsetType = root.first_weights
        if request is UNSET or root.round_log.over:  # `over` means that the job has ended
            return step(root, event, now)
        return request.wrap_step(lambda inner_event: step(root, inner_event, now), event, now)

    return cast(_Step, stepped)


def gives_first_weights(step: _Step) -> _Step:
    """Wrap the step of a trainer, which then answers the root's request whatever else it is doing."""

    @wraps(step)
    def stepped(trainer: Any, event: Event, now: float) -> list[Command]:
        match event:
            case Delivered(sender, AskFirstWeights()):
                return [RunOp("init", {}, TRAINER_INIT_TAG)] if sender == ROOT else []
            case OpCompleted(tag, refs) if tag == TRAINER_INIT_TAG:
                return [Send(ROOT, FirstWeights(refs["weights"]), latest=True)]
            case OpFailed(tag, reason) if tag == TRAINER_INIT_TAG:
                return [Send(ROOT, FirstWeights(reason=reason[:MAX_REASON_CHARS]), latest=True)]
        return step(trainer, event, now)

    return cast(_Step, stepped)
