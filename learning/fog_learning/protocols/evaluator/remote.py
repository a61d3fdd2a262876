"""A root's side of `evaluation.by: data_node`: its op `evaluate` becomes a request to the evaluator, and the answer the end of that op. Pure.

Training never waits for the evaluator, which cannot end the job: a round whose evaluation fails, is not credible or takes too long stays without one.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any, Final, TypeVar, cast

from msgspec import Struct, field

from fog_common.runtime.machine import Command, Delivered, Event, Joined, Left, Numbers, Peer, Ran, Ref, Rewound, Run, Send, Started, Waiting, WakeAt
from fog_common.wire.text import printable
from fog_common.wire.types import Round, Text, Whole
from fog_learning.core.evaluation_sums import believed
from fog_learning.core.round_log import Ledger
from fog_learning.job.sections import JobFile

EVALUATOR: Final = "rater"
"""Role of the task that rates the model in place of the root."""

Ticket = tuple[Whole, Whole]
"""(view in which the root's instance was placed, number of the request): a round that is closed again has other weights, and another ticket."""


class RateModel(Struct, frozen=True, tag="RateModel"):
    """Root -> evaluator: evaluate these weights; blocks that they lack come from `own`. A request that comes twice is answered twice."""

    ticket: Ticket
    round: Round
    weights: Ref
    own: Ref | None = None


class ModelRated(Struct, frozen=True, tag="ModelRated"):
    """Evaluator -> root. part: as in `evaluation_sums`; why: the reason if there is none. Only the answer to the oldest open request counts."""

    ticket: Ticket
    part: Numbers = field(default_factory=dict)
    why: Text = ""


MOST_OPEN: Final = 8
"""Models that wait for their rating; each takes memory and a place in the root's Save."""

_Step = TypeVar("_Step", bound=Callable[[Any, Event, float], list[Command]])


class RemoteEvaluation(Struct):
    me: str
    view: int = 0
    count: int = 0
    """With `view`: the newest ticket."""
    live: bool = False
    """The evaluator is."""
    requests: list[RateModel] = field(default_factory=list)
    """Open ones, the oldest first; the evaluator gets one at a time."""
    since: float = 0.0
    """Job time since which the oldest one waits for its answer."""
    note: str = ""
    """For a person: the last round that stayed without a rating, and why."""

    @classmethod
    def of(cls, job: JobFile, root: Peer) -> RemoteEvaluation | None:
        """None unless the job has an evaluator."""
        return cls(root.task) if job.evaluation.by == "data_node" else None

    def around(self, step: Callable[[Event], list[Command]], ledger: Ledger, event: Event, now: float) -> list[Command]:
        """One step of the root. The last round takes over the root's alarm, which it needs no more."""
        asked, commands = self.requests[:1], list[Command]()
        events: list[Event] = [event]
        match event:
            case Started(roster) | Rewound(_, roster):
                self.meet(roster)
                asked = []
            case Joined(peer) | Left(peer) if peer.role == EVALUATOR:
                self.live = isinstance(event, Joined)
                commands += self._ask()
            case Delivered(sender, ModelRated(ticket, part, why)):
                answers = sender == EVALUATOR and asked and ticket == asked[0].ticket
                events = (
                    [self._end(asked[0], believed(part, ledger.metrics), printable(why, 200) or "its metrics are out of range")] if answers else []
                )
        wait_s = ledger.evaluation.wait_s
        if asked and asked == self.requests[:1] and now >= self.since + wait_s:
            events += [self._end(each, {}, f"no answer within {wait_s:g} s (evaluation.wait_s)") for each in list(self.requests)]
        for each in events:
            commands += [command for command in step(each) if not self._takes(command)]
        while len(self.requests) > MOST_OPEN:
            oldest = min(self.requests[1:] if self.live else self.requests, key=lambda request: request.round)
            commands += step(
                self._end(oldest, {}, "the evaluator cannot keep up; raise evaluation.every" if self.live else "the evaluator is offline")
            )
        if asked != self.requests[:1]:
            self.since = now
            commands += self._ask()
        return [*commands, WakeAt(self.since + wait_s)] if self.waiting(ledger) else commands

    def meet(self, roster: tuple[Peer, ...]) -> None:
        self.live = any(peer.role == EVALUATOR for peer in roster)
        self.view = next((peer.since for peer in roster if peer.task == self.me), 0)

    def waiting(self, ledger: Ledger) -> Waiting | None:
        """The wait for ratings once the last round is closed; None before it."""
        if ledger.over or not self.requests or ledger.record(ledger.rounds) is None:
            return None
        return Waiting("the evaluation", 0, 1, (EVALUATOR,), self.since, self.since + ledger.evaluation.wait_s, "ends without it")

    def _takes(self, command: Command) -> bool:
        """Make a request of a command that rates; False for any other."""
        if not isinstance(command, Run) or command.op != "evaluate":
            return False
        self.count += 1
        self.requests.append(RateModel((self.view, self.count), int(command.tag[1]), command.refs["weights"], command.refs.get("own")))
        return True

    def _ask(self) -> list[Command]:
        return [Send(EVALUATOR, self.requests[0], latest=True)] if self.live and self.requests else []

    def _end(self, request: RateModel, part: Numbers, why: str) -> Ran:
        """The event by which the root learns the rating. why: counts if the part is empty."""
        self.requests.remove(request)
        if not part:
            self.note = f"round {request.round} was not evaluated: {why}"
        return Ran(("rated", request.round), {}, part)


def evaluated_remotely(step: _Step) -> _Step:
    """For the step of a root with the fields `ledger` and `remote`, whose op `evaluate` has the tag ("rated", round)."""

    @wraps(step)
    def stepped(root: Any, event: Event, now: float) -> list[Command]:
        remote: RemoteEvaluation | None = root.remote
        if remote is None or root.ledger.over:
            return step(root, event, now)
        return remote.around(lambda each: step(root, each, now), root.ledger, event, now)

    return cast(_Step, stepped)
