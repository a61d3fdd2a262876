"""The result of gossip: the mean of the peers' last models by their examples, whatever happens while the observer
collects them.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from fog_common.errors import OpError
from fog_common.runtime.machine import (
    Blob,
    Broadcast,
    Command,
    Delivered,
    Event,
    Finish,
    Handle,
    Joined,
    Left,
    OpCompleted,
    OpFailed,
    Peer,
    Restored,
    RunOp,
    Send,
    Started,
    TimerFired,
)
from fog_common.runtime.personalised_models import RESTART_GRACE_S
from fog_common.wire.control.slots import Slots
from fog_learning.core.arrays import Arrays
from fog_learning.methods.gossip.final_model import MAX_MODELS_IN_FLIGHT
from fog_learning.methods.gossip.messages import ModelReply, ModelRequest, RoundReport, SyncAnnouncement
from fog_learning.methods.gossip.observer import Observer
from fog_learning.protocols.evaluator.remote import EvaluationResult
from fog_learning.protocols.rounds.result_origin import decode_peer_parts, encode_peer_parts
from fog_learning.validation.job_reader import job_from, resolve_method
from fog_testkit.campaigns.oracles.gossip_result import fingerprint_metrics, flatten
from fog_testkit.campaigns.oracles.vectors import VectorOracle

ROUNDS = 2


def peer(slot: int, rows: int = 0) -> Peer:
    return Peer(f"peer-{slot}", "peer", slot, f"n{slot}", "s", "edge", 1, 1, examples=rows)


class ResultCollection:
    """An observer with the real ops, whose last round is closed. Peer i has 10 (i + 1) examples."""

    def __init__(self, peers: int = 3, where: str = "central", rows: int = 0, leaves: tuple[int, ...] = ()) -> None:
        spec = {"name": "t", "method": {"name": "gossip"}, "model": {"name": "mlp"}, "train": {"rounds": ROUNDS}}
        job = job_from({**spec, "evaluation": {"where": where, "every": ROUNDS}})
        method, plan = resolve_method(job)
        self.backend, self.roster = VectorOracle(job, {}, peers), tuple(peer(slot, rows) for slot in range(peers))
        self.observer = method.build(job, plan, Peer("observer", "observer", -1, "c", "s", "cloud"))
        first = self.backend.initial_arrays()
        self.models = [self.backend.train_step(first, slot, ROUNDS) for slot in range(peers)]
        self.values: dict[Any, Any] = {}
        self.commands: list[Command] = []
        self.step(Started(self.roster))
        for slot in range(peers):
            self.step(
                Delivered(
                    f"peer-{slot}",
                    RoundReport(ROUNDS, 10 * (slot + 1), Slots.of(slot), {"loss": 1.0}, first_skipped_round=1),
                )
            )
            if slot in leaves:
                self.step(Left(peer(slot)))

    def step(self, event: Event, now: float = 0.0) -> None:
        commands = self.observer.step(event, now)
        self.commands += commands
        for run in [command for command in commands if isinstance(command, RunOp)]:
            inputs = {name: self.values[ref] for name, ref in run.refs.items()}
            try:
                outputs, numbers = (
                    ({}, fingerprint_metrics(inputs["weights"]))
                    if run.op == "evaluate"
                    else self.backend.run(run.op, "", inputs, run.numbers)
                )
            except OpError as error:
                self.step(OpFailed(run.tag, str(error)), now)
                continue
            refs = {name: run.into.get(name) or Handle(f"h{len(self.values)}") for name in outputs}
            self.values |= {refs[name]: value for name, value in outputs.items()}
            self.step(OpCompleted(run.tag, dict(refs), numbers), now)

    def send_models(
        self, *slots: int, model: Any = None, at: int = ROUNDS, examples: int | None = None, now: float = 0.0
    ) -> None:
        for slot in slots:
            self.values[blob := Blob(f"b{len(self.values)}", 1)] = model or self.models[slot]
            self.step(
                Delivered(
                    f"peer-{slot}", ModelReply(ROUNDS, blob, at, 10 * (slot + 1) if examples is None else examples)
                ),
                now,
            )

    @property
    def asked(self) -> list[str]:
        return [
            command.to
            for command in self.commands
            if isinstance(command, Send) and isinstance(command.message, ModelRequest)
        ]

    @property
    def finish(self) -> Finish | None:
        return next((command for command in self.commands if isinstance(command, Finish)), None)

    def check_result(self, *parts: str, examples: tuple[int, ...] = ()) -> Any:
        """Check the result against numpy, and return it. parts: what became of each peer's model."""
        assert self.finish is not None and not self.finish.why
        assert decode_peer_parts(self.finish.numbers, range(len(parts))) == dict(enumerate(parts))
        slots = [slot for slot, part in enumerate(parts) if part == "averaged"]
        mean = np.average(
            [flatten(self.models[slot]) for slot in slots], axis=0, weights=examples or [slot + 1 for slot in slots]
        )
        result = self.values[self.finish.refs["weights"]]
        assert flatten(result) == pytest.approx(mean, abs=1e-7)
        return result


def test_the_result_is_the_weighted_mean_and_the_final_accuracy_is_measured_on_it():
    end = ResultCollection()
    end.send_models(2, 0, 2, 0, 1)
    result = end.check_result("averaged", "averaged", "averaged")
    assert end.finish.numbers["accuracy"] == fingerprint_metrics(result)["accuracy"]


def test_few_models_travel_at_once_and_the_order_of_their_arrival_changes_no_bit():
    orders = []
    for order in ((0, 1, 2, 3, 4, 5), (3, 2, 1, 0, 5, 4)):
        end = ResultCollection(6)
        end.send_models(order[0])
        assert len(end.asked) == MAX_MODELS_IN_FLIGHT + (order[0] == 0)
        end.send_models(*order[1:])
        end.check_result(*["averaged"] * 6)
        orders.append(
            [
                end.values[run.refs["add"]]["a.bias"].tobytes()
                for run in end.commands
                if isinstance(run, RunOp) and run.op == "accumulate"
            ]
        )
    assert orders[0] == orders[1]


@pytest.mark.parametrize("early", [False, True], ids=["while it collects", "before the last round closes"])
def test_a_peer_that_has_left_is_awaited_briefly(early: bool):
    gone, back = (ResultCollection(leaves=(1,) if early else ()) for _ in range(2))
    for end in (gone, back):
        if not early:
            end.step(Left(peer(1)))
        end.send_models(0, 2)
        assert end.finish is None and end.observer.waiting(0.0).who == ("peer-1",)
    gone.step(TimerFired(), RESTART_GRACE_S)
    gone.check_result("averaged", "away", "averaged")
    back.step(Joined(peer(1)), 1.0)
    assert back.asked[-1] == "peer-1"
    back.send_models(1)
    back.check_result("averaged", "averaged", "averaged")


def test_a_peer_that_restarts_after_its_answer_counts_once():
    end = ResultCollection()
    end.send_models(0, 2)
    for slot in (0, 2):
        end.step(Left(peer(slot)))
        end.step(Joined(peer(slot)))
    end.send_models(0, 2, 1)
    end.check_result("averaged", "averaged", "averaged")
    assert len(end.asked) == 3


def test_a_silent_peer_is_given_up_and_a_job_without_any_model_waits_for_one():
    end = ResultCollection()
    end.step(TimerFired(), 300.0)
    assert end.finish is None and end.observer.waiting(300.0).who == ("peer-0", "peer-1", "peer-2")
    end.send_models(1, now=400.0)
    end.check_result("silent", "averaged", "silent")


@pytest.mark.parametrize("bad", [0, 2])
@pytest.mark.parametrize(
    "change",
    [{"a.bias": np.full(12, np.nan, np.float32)}, {"a.bias": np.zeros(3, np.float32)}, {"#n": np.array(1e9)}],
    ids=str,
)
def test_a_model_that_does_not_fit_is_left_out(change: dict[str, Any], bad: int):
    end = ResultCollection()
    end.send_models(bad, model=Arrays({**end.models[bad], **change}))
    end.send_models(0, 1, 2)
    end.check_result(*("refused" if slot == bad else "averaged" for slot in range(3)))


def test_the_job_fails_with_the_reason_if_no_model_is_of_use():
    end = ResultCollection(2)
    end.send_models(0, model=Arrays({"other": np.zeros(1)}))
    end.send_models(1, at=0)
    assert end.finish.why == "no peer has a model for the result: the model of peer-0 was refused: 'a.bias' is missing"
    end = ResultCollection(2)
    end.send_models(0, 1, at=0)
    assert end.finish.why == "no peer has a model for the result: all have lost their checkpoints"


def test_a_peers_weight_is_capped_by_its_rows_and_defaults_to_its_reported_examples():
    end = ResultCollection(rows=25)
    end.send_models(0, examples=10**9)
    end.send_models(1, examples=0)
    end.send_models(2, at=0)
    end.check_result("averaged", "averaged", "untrained", examples=(25, 20))


def test_a_restored_observer_collects_again_also_from_a_checkpoint_that_had_asked_one_peer():
    end = ResultCollection()
    old = end.observer
    end.observer = Observer(
        round_log=old.round_log,
        seed=0,
        live_peer_progress=old.live_peer_progress,
        progress_by_peer=old.progress_by_peer,
        model_requests={ROUNDS: "peer-1"},
    )
    end.commands.clear()
    end.step(Restored(ROUNDS, end.roster))
    assert end.asked == ["peer-0", "peer-1", "peer-2"]
    end.send_models(1, 0, 2)
    end.check_result("averaged", "averaged", "averaged")


def test_federated_evaluation_of_the_result_pools_answers_and_times_out():
    end = ResultCollection(4, "federated")
    end.send_models(0, 1, 2, 3)
    (request,) = [command.message for command in end.commands if isinstance(command, Broadcast)]
    end.step(Delivered("peer-0", EvaluationResult((7, 7), {"accuracy": 0.0, "examples": 99.0})))
    for slot, accuracy, examples in ((0, 0.2, 1.0), (0, 0.0, 50.0), (1, 0.6, 3.0)):
        end.step(
            Delivered(
                f"peer-{slot}", EvaluationResult(request.request_id, {"accuracy": accuracy, "examples": examples})
            )
        )
    end.step(Left(peer(2)))
    assert end.finish is None and end.observer.waiting(0.0).who == ("peer-3", "peer-2")
    end.step(Joined(peer(2)))
    assert Send("peer-2", request) in end.commands
    end.step(TimerFired(), 300.0)
    assert end.check_result(*["averaged"] * 4) is end.values[request.weights]
    assert end.finish.numbers["accuracy"] == pytest.approx(0.5)


@pytest.mark.parametrize(("trained", "at"), [(False, 0), (True, 1)])
def test_a_peer_that_skips_to_the_end_reports_when_it_last_trained(trained: bool, at: int):
    job = job_from({"name": "t", "method": {"name": "gossip"}, "model": {"name": "mlp"}, "train": {"rounds": 5}})
    method, plan = resolve_method(job)
    me = method.build(job, plan, peer(0))
    me.step(Started((peer(0), peer(1))), 0.0)
    me.step(OpCompleted(("init",), {"weights": Handle("w")}, {"examples": 7.0}), 0.0)
    if trained:
        me.step(Delivered("peer-1", SyncAnnouncement(me.membership_id, 1, True, 1)), 0.0)
        me.step(OpCompleted(("trained", me.training_count), {"weights": Handle("x")}, {"examples": 7.0}), 1.0)
    me.step(Delivered("peer-1", SyncAnnouncement(me.membership_id, 6, False, 2)), 2.0)
    assert me.rounds_done == 5
    assert me.step(Delivered("observer", ModelRequest(5)), 3.0) == [
        Send("observer", ModelReply(5, Handle("x" if trained else "w"), at, 7))
    ]


def test_peer_parts_round_trip_for_any_slots_and_invalid_values_decode_to_nothing():
    parts = {slot: ("averaged", "silent", "refused", "away")[slot % 4] for slot in range(200)}
    assert decode_peer_parts(encode_peer_parts(parts), range(201)) == {**parts, 200: "away"}
    assert [decode_peer_parts({"averaged/0": bits}, range(3)) for bits in (float("nan"), float("inf"), -1.0)] == [
        {}
    ] * 3
