"""Tests of gossip's observer with a remote evaluator: models come from different peers, in any order."""

from __future__ import annotations

from fog_common.runtime.machine import (
    Blob,
    Delivered,
    Finish,
    Handle,
    OpCompleted,
    Peer,
    Restored,
    Send,
    SetTimer,
    Started,
    TimerFired,
)
from fog_common.wire.control.slots import Slots
from fog_learning.core.round_log import RoundLog
from fog_learning.job.sections import Evaluation
from fog_learning.methods.gossip.messages import ModelReply, RoundReport
from fog_learning.methods.gossip.observer import Observer
from fog_learning.protocols.evaluator.remote import EVALUATOR, EvaluationResult, RemoteEvaluation

ROSTER = (Peer("peer-0", "peer", 0, "a", "s", "edge", 1, 1), Peer(EVALUATOR, EVALUATOR, -1, "a", "s", "edge", 1, 1))


def observer_with_replies(rounds: int, *numbers: int) -> Observer:
    """Two rounds are closed, and the peer has answered for these."""
    observer = Observer(
        round_log=RoundLog(rounds, Evaluation(by="data_node", wait_s=30.0)),
        seed=0,
        remote_evaluation=RemoteEvaluation("observer"),
    )
    observer.step(Started(ROSTER), 0.0)
    for message in (
        *(RoundReport(number, 10, Slots.of(0), {"loss": 1.0}) for number in (1, 2)),
        *(ModelReply(number, Blob("w", 4), 2) for number in numbers),
    ):
        observer.step(Delivered("peer-0", message), 1.0)
    return observer


def average(observer: Observer) -> None:
    for op, output in (("like", "weights"), ("added", "sum"), ("mean", "weights")):
        observer.step(OpCompleted(("result", op), {output: Handle(op)}), 1.0)


def test_the_wait_for_the_final_evaluation_times_out_after_an_older_one_arrives():
    observer = observer_with_replies(2, 2, 1)
    average(observer)
    assert SetTimer(32.0) in observer.step(Delivered(EVALUATOR, EvaluationResult((0, 1), {"accuracy": 0.5})), 2.0)
    finish = observer.step(TimerFired(), 32.0)[-1]
    assert (
        isinstance(finish, Finish) and finish.refs == {"weights": Handle("mean")} and "accuracy" not in finish.numbers
    )


def test_a_peers_evaluation_is_not_taken_for_that_of_a_stopped_jobs_result():
    observer = observer_with_replies(9)  # as at its checkpoint, after which it asked for the evaluation of round 2
    observer.stop("stopped", ROSTER, 1.0)
    observer.step(Delivered("peer-0", ModelReply(2, Blob("w", 4), 2)), 1.0)
    average(observer)
    observer.step(Delivered(EVALUATOR, EvaluationResult((0, 1), {"accuracy": 0.5})), 2.0)
    assert not observer.round_log.over


def test_a_restored_observer_does_not_request_a_model_that_is_being_evaluated():
    assert {
        command.to
        for command in observer_with_replies(3, 2, 1).step(Restored(2, ROSTER), 2.0)
        if isinstance(command, Send)
    } == {EVALUATOR}
