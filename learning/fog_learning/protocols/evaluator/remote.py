"""Delegate a job's evaluation from its root to a node with data (`evaluation.by: data_node`).

The root's `evaluate` ops are intercepted and sent to the evaluator task, and each answer is handed back as if the op
had completed locally. Training never waits for the evaluator, and the evaluator cannot fail the job. A round stays
unevaluated if its evaluation fails, is implausible or takes too long.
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
from fog_learning.core.evaluation.evaluation_sums import sanitise_evaluation
from fog_learning.core.round_log import RoundLog
from fog_learning.job.sections import JobFile

EVALUATOR: Final = "rater"
"""The name of the evaluator's role and task."""

RequestId = tuple[NonNegativeInt, NonNegativeInt]
"""The root's view and the number of the request.

A round that is closed again after a rollback has other weights, and gets another ID.
"""


class EvaluationRequest(Struct, frozen=True, tag="RateModel"):
    """The root's request to evaluate these weights. A request that arrives twice is answered twice.

    Layers that are not averaged, which `weights` lacks, are taken from `local_state` (the op's input "own").
    """

    request_id: RequestId = field(name="ticket")
    round: Round
    weights: Ref
    local_state: Ref | None = field(default=None, name="own")


class EvaluationResult(Struct, frozen=True, tag="ModelRated"):
    """The evaluator's answer. Only the answer to the oldest open request counts.

    `metrics` is what the `evaluate` op returned. If it is empty, `reason` says why.
    """

    request_id: RequestId = field(name="ticket")
    metrics: Metrics = field(default_factory=dict, name="part")
    reason: Text = field(default="", name="why")


MAX_OPEN_EVALUATIONS: Final = 8
"""How many models may wait for evaluation. Each takes up memory and space in the root's checkpoint."""

_Step = TypeVar("_Step", bound=Callable[[Any, Event, float], list[Command]])


class RemoteEvaluation(Struct):
    """The root's queue of requests to the evaluator."""

    root_task: str = field(name="me")
    view: int = 0
    """The view in which the root was placed."""
    request_count: int = field(default=0, name="count")
    """The number of the newest request, which forms its ID together with `view`."""
    evaluator_is_live: bool = field(default=False, name="live")
    requests: list[EvaluationRequest] = field(default_factory=list)
    """The open requests, oldest first. The evaluator gets one at a time."""
    waiting_since: float = field(default=0.0, name="since")
    """The time, on the job's own clock, since which the oldest request has waited for its answer."""
    status_note: str = field(default="", name="note")
    """Tells the user the last round that was not evaluated, and why."""

    @classmethod
    def from_job(cls, job: JobFile, root: Peer) -> RemoteEvaluation | None:
        """Return None unless the job has an evaluator."""
        return cls(root.task) if job.evaluation.by == "data_node" else None

    def wrap_step(
        self, step: Callable[[Event], list[Command]], round_log: RoundLog, event: Event, now: float
    ) -> list[Command]:
        """Run one step of the root, and turn its evaluation ops into requests.

        After the last round the root no longer needs its timer, so this uses it for the evaluation's timeout.
        """
        in_flight = self.requests[:1]  # the request that the evaluator has been sent, if any
        commands = list[Command]()
        events: list[Event] = [event]
        match event:
            case Started(roster) | Restored(_, roster):
                self.set_roster(roster)
                in_flight = []
            case Joined(peer) | Left(peer) if peer.role == EVALUATOR:
                self.evaluator_is_live = isinstance(event, Joined)
                commands += self._send_oldest_request()
            case Delivered(sender, EvaluationResult(request_id, metrics, reason)):
                events = []
                if sender == EVALUATOR and in_flight and request_id == in_flight[0].request_id:
                    checked_metrics = sanitise_evaluation(metrics, round_log.metrics)
                    failure = printable(reason, 200) or "its metrics are out of range"
                    events.append(self._finish_request(in_flight[0], checked_metrics, failure))
        wait_s = round_log.evaluation.wait_s
        # If the request in flight is still unanswered at its deadline, all open requests are given up.
        if in_flight and in_flight == self.requests[:1] and now >= self.waiting_since + wait_s:
            for request in list(self.requests):
                events.append(self._finish_request(request, {}, f"no answer within {wait_s:g} s (evaluation.wait_s)"))
        for root_event in events:
            for command in step(root_event):
                if not self._intercept_evaluation(command):
                    commands.append(command)
        while len(self.requests) > MAX_OPEN_EVALUATIONS:
            if self.evaluator_is_live:  # it is working on the first request
                droppable = self.requests[1:]
                drop_reason = "the evaluator cannot keep up; raise evaluation.every"
            else:
                droppable = self.requests
                drop_reason = "the evaluator is offline"
            oldest = min(droppable, key=lambda request: request.round)
            commands += step(self._finish_request(oldest, {}, drop_reason))
        if in_flight != self.requests[:1]:  # another request is now the oldest
            self.waiting_since = now
            commands += self._send_oldest_request()
        return [*commands, SetTimer(self.waiting_since + wait_s)] if self.waiting(round_log) else commands

    def set_roster(self, roster: tuple[Peer, ...]) -> None:
        """Take the evaluator's presence and the root's view (`since`) from the list of the job's live tasks."""
        self.evaluator_is_live = any(peer.role == EVALUATOR for peer in roster)
        self.view = next((peer.since for peer in roster if peer.task == self.root_task), 0)

    def waiting(self, round_log: RoundLog) -> Waiting | None:
        """Describe, for the job's status, the wait for evaluations after the last round has closed.

        Return None before that, and once the job has ended (`over`). `then` says what happens at the deadline.
        """
        if round_log.over or not self.requests or round_log.record(round_log.rounds) is None:
            return None
        return Waiting(
            "the evaluation",
            have=0,
            need=1,
            who=(EVALUATOR,),
            since=self.waiting_since,
            until=self.waiting_since + round_log.evaluation.wait_s,
            then="ends without it",
        )

    def _intercept_evaluation(self, command: Command) -> bool:
        """Queue a request if the command is an `evaluate` op, and return whether it was one."""
        if not isinstance(command, RunOp) or command.op != "evaluate":
            return False
        self.request_count += 1
        request_id = (self.view, self.request_count)
        round_number = int(command.tag[1])  # the tag is ("rated", round)
        self.requests.append(
            EvaluationRequest(request_id, round_number, command.refs["weights"], command.refs.get("own"))
        )
        return True

    def _send_oldest_request(self) -> list[Command]:
        return [Send(EVALUATOR, self.requests[0], latest=True)] if self.evaluator_is_live and self.requests else []

    def _finish_request(self, request: EvaluationRequest, metrics: Metrics, reason: str) -> OpCompleted:
        """Remove a request, and return the event that gives the root its result. `reason` explains empty `metrics`."""
        self.requests.remove(request)
        if not metrics:
            self.status_note = f"round {request.round} was not evaluated: {reason}"
        return OpCompleted(("rated", request.round), {}, metrics)


def evaluated_remotely(step: _Step) -> _Step:
    """Decorate a root's `step` so that its evaluations go to the evaluator, if the job has one.

    The root must have the fields `round_log` and `remote_evaluation`, and tag its `evaluate` op with ("rated", round).
    """

    @wraps(step)
    def stepped(root: Any, event: Event, now: float) -> list[Command]:
        remote: RemoteEvaluation | None = root.remote_evaluation
        if remote is None or root.round_log.over:
            return step(root, event, now)
        return remote.wrap_step(lambda inner_event: step(root, inner_event, now), root.round_log, event, now)

    return cast(_Step, stepped)
