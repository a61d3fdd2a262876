"""A root's side of `evaluation.by: data_node`: its op `evaluate` becomes a request to the evaluator, and the answer the end of that op. Pure.

Training never waits for the evaluator, which cannot end the job: a round whose evaluation fails, is not credible or takes too long stays without one.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any, Final, TypeVar, cast

from msgspec import Struct, field

from fog_common.runtime.machine import (
    Command,
    Delivered,
    Event,
    Joined,
    Left,
    Metrics,
    OpCompleted,
    Peer,
    Ref,
    Restored,
    RunOp,
    Send,
    SetTimer,
    Started,
    Waiting,
)
from fog_common.wire.text import printable
from fog_common.wire.types import NonNegativeInt, Round, Text
from fog_learning.core.evaluation_sums import sanitise_evaluation
from fog_learning.core.round_log import RoundLog
from fog_learning.job.sections import JobFile

EVALUATOR: Final = "rater"
"""Role of the task that rates the model in place of the root."""

RequestId = tuple[NonNegativeInt, NonNegativeInt]
"""(view in which the root's instance was placed, number of the request): a round that is closed again has other weights, and another ticket."""


class EvaluationRequest(Struct, frozen=True, tag="RateModel"):
    """Root -> evaluator: evaluate these weights; blocks that they lack come from `local_state`. A request that comes twice is answered twice."""

    request_id: RequestId = field(name="ticket")
    round: Round
    weights: Ref
    local_state: Ref | None = field(default=None, name="own")


class EvaluationResult(Struct, frozen=True, tag="ModelRated"):
    """Evaluator -> root. part: as in `evaluation_sums`; why: the reason if there is none. Only the answer to the oldest open request counts."""

    request_id: RequestId = field(name="ticket")
    metrics: Metrics = field(default_factory=dict, name="part")
    reason: Text = field(default="", name="why")


MAX_OPEN_EVALUATIONS: Final = 8
"""Models that wait for their rating; each takes memory and a place in the root's Save."""

_Step = TypeVar("_Step", bound=Callable[[Any, Event, float], list[Command]])


class RemoteEvaluation(Struct):
    root_task: str = field(name="me")
    view: int = 0
    request_count: int = field(default=0, name="count")
    """With `view`: the newest ticket."""
    evaluator_is_live: bool = field(default=False, name="live")
    """The evaluator is."""
    requests: list[EvaluationRequest] = field(default_factory=list)
    """Open ones, the oldest first; the evaluator gets one at a time."""
    waiting_since: float = field(default=0.0, name="since")
    """Job time since which the oldest one waits for its answer."""
    status_note: str = field(default="", name="note")
    """For a person: the last round that stayed without a rating, and why."""

    @classmethod
    def from_job(cls, job: JobFile, root: Peer) -> RemoteEvaluation | None:
        """None unless the job has an evaluator."""
        return cls(root.task) if job.evaluation.by == "data_node" else None

    def wrap_step(
        self, step: Callable[[Event], list[Command]], round_log: RoundLog, event: Event, now: float
    ) -> list[Command]:
        """One step of the root. The last round takes over the root's alarm, which it needs no more."""
        in_flight, commands = self.requests[:1], list[Command]()
        events: list[Event] = [event]
        match event:
            case Started(roster) | Restored(_, roster):
                self.set_roster(roster)
                in_flight = []
            case Joined(peer) | Left(peer) if peer.role == EVALUATOR:
                self.evaluator_is_live = isinstance(event, Joined)
                commands += self._send_oldest_request()
            case Delivered(sender, EvaluationResult(request_id, metrics, reason)):
                is_expected = sender == EVALUATOR and in_flight and request_id == in_flight[0].request_id
                events = (
                    [
                        self._finish_request(
                            in_flight[0],
                            sanitise_evaluation(metrics, round_log.metrics),
                            printable(reason, 200) or "its metrics are out of range",
                        )
                    ]
                    if is_expected
                    else []
                )
        wait_s = round_log.evaluation.wait_s
        if in_flight and in_flight == self.requests[:1] and now >= self.waiting_since + wait_s:
            events += [
                self._finish_request(each, {}, f"no answer within {wait_s:g} s (evaluation.wait_s)")
                for each in list(self.requests)
            ]
        for each in events:
            commands += [command for command in step(each) if not self._intercept_evaluation(command)]
        while len(self.requests) > MAX_OPEN_EVALUATIONS:
            oldest = min(
                self.requests[1:] if self.evaluator_is_live else self.requests, key=lambda request: request.round
            )
            commands += step(
                self._finish_request(
                    oldest,
                    {},
                    "the evaluator cannot keep up; raise evaluation.every"
                    if self.evaluator_is_live
                    else "the evaluator is offline",
                )
            )
        if in_flight != self.requests[:1]:
            self.waiting_since = now
            commands += self._send_oldest_request()
        return [*commands, SetTimer(self.waiting_since + wait_s)] if self.waiting(round_log) else commands

    def set_roster(self, roster: tuple[Peer, ...]) -> None:
        self.evaluator_is_live = any(peer.role == EVALUATOR for peer in roster)
        self.view = next((peer.since for peer in roster if peer.task == self.root_task), 0)

    def waiting(self, round_log: RoundLog) -> Waiting | None:
        """The wait for ratings once the last round is closed; None before it."""
        if round_log.over or not self.requests or round_log.record(round_log.rounds) is None:
            return None
        return Waiting(
            "the evaluation",
            0,
            1,
            (EVALUATOR,),
            self.waiting_since,
            self.waiting_since + round_log.evaluation.wait_s,
            "ends without it",
        )

    def _intercept_evaluation(self, command: Command) -> bool:
        """Make a request of a command that rates; False for any other."""
        if not isinstance(command, RunOp) or command.op != "evaluate":
            return False
        self.request_count += 1
        self.requests.append(
            EvaluationRequest(
                (self.view, self.request_count), int(command.tag[1]), command.refs["weights"], command.refs.get("own")
            )
        )
        return True

    def _send_oldest_request(self) -> list[Command]:
        return [Send(EVALUATOR, self.requests[0], latest=True)] if self.evaluator_is_live and self.requests else []

    def _finish_request(self, request: EvaluationRequest, metrics: Metrics, reason: str) -> OpCompleted:
        """The event by which the root learns the rating. why: counts if the part is empty."""
        self.requests.remove(request)
        if not metrics:
            self.status_note = f"round {request.round} was not evaluated: {reason}"
        return OpCompleted(("rated", request.round), {}, metrics)


def evaluated_remotely(step: _Step) -> _Step:
    """For the step of a root with the fields `round_log` and `remote`, whose op `evaluate` has the tag ("rated", round)."""

    @wraps(step)
    def stepped(root: Any, event: Event, now: float) -> list[Command]:
        remote: RemoteEvaluation | None = root.remote_evaluation
        if remote is None or root.round_log.over:
            return step(root, event, now)
        return remote.wrap_step(lambda inner_event: step(root, inner_event, now), root.round_log, event, now)

    return cast(_Step, stepped)
