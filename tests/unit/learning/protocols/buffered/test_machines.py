"""Server and trainer of asynchronous rounds, by plain calls."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from fog_common.runtime.machine import (
    Cancel,
    CloseRound,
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
    Ref,
    ReportMetric,
    Restored,
    RoundRecord,
    RunOp,
    SaveCheckpoint,
    Send,
    SetTimer,
    Started,
    TimerFired,
)
from fog_common.runtime.ref_traversal import refs_in
from fog_common.wire.control.slots import Slots
from fog_learning.compression.error_feedback import Residual
from fog_learning.compression.follower import ModelFollower
from fog_learning.compression.messages import ModelDelivery, Receipt
from fog_learning.job.compression_scheme import Scheme
from fog_learning.job.participation import random_draw
from fog_learning.protocols.buffered.channel import CompressedBufferTrainerChannel
from fog_learning.protocols.buffered.evaluation import MAX_OPEN_EVALUATIONS, TrainerEvaluations
from fog_learning.protocols.buffered.messages import (
    MAX_BASES,
    CodedLocalRoundCall,
    EvaluationAnswer,
    EvaluationCall,
    FullModelRequest,
    LocalRoundCall,
    LocalRoundFailed,
    LocalRoundUpdate,
    ModelVersion,
)
from fog_learning.protocols.buffered.server import NAME_STRAGGLERS_AFTER_S, BufferServer
from fog_learning.protocols.buffered.trainer import BufferTrainer
from fog_learning.protocols.rounds.learner_state import LearnerState
from fog_learning.protocols.star.trainer import TrainerOps
from fog_learning.validation.job_reader import job_from, resolve_method

ROOT = Peer("server", "server", -1, "cloud", "cloud", "cloud", 1, 1)
PEERS = tuple(
    Peer(f"trainer-{slot}", "trainer", slot, f"n{slot}", "home", "edge", 1, 1, examples=10) for slot in range(4)
)
MODEL = Handle("model")
OUTPUTS: dict[str, Ref] = {"weights": MODEL, "reference": MODEL}


class ServerDriver:
    """A server whose ops end at once, unless they are in `paused_ops`."""

    def __init__(self, buffer: int = 2, max_staleness: int | None = None, **sections: Any) -> None:
        rounds = {"mode": "async", "buffer": buffer, "max_staleness": max_staleness}
        spec = {
            "name": "a",
            "method": {"name": "fedavg"},
            "model": {"name": "mlp"},
            "train": {"rounds": 999},
            "evaluation": {"where": "none"},
        }
        job = job_from({**spec, "rounds": rounds, **sections})
        method, plan = resolve_method(job)
        server = method.build(job, plan, ROOT)
        assert isinstance(server, BufferServer)
        self.server, self.now, self.checkpoint = server, 0.0, b""
        self.invited: dict[int, LocalRoundCall] = {}
        self.asked: dict[int, list[EvaluationCall]] = {}
        self.closed: dict[int, RoundRecord] = {}
        self.paused_ops: set[str] = set()
        self.handle(Started((ROOT, *PEERS)))

    def handle(self, event: Event) -> list[Command]:
        commands = self.server.step(event, self.now)
        for command in commands:
            match command:
                case Send(to, EvaluationCall() as call):
                    self.asked.setdefault(int(to[-1]), []).append(call)
                case Send(to, invitation):
                    self.invited[int(to[-1])] = invitation
                case CloseRound(record):
                    self.closed[record.round] = record
                case SaveCheckpoint():
                    self.checkpoint = msgspec.msgpack.encode(self.server)
        runs = [command for command in commands if isinstance(command, RunOp) and command.op not in self.paused_ops]
        return [
            *commands,
            *(
                later
                for run in runs
                for later in self.handle(OpCompleted(run.tag, OUTPUTS, {"digest": 7, "bytes": 100, "left": 0.0}))
            ),
        ]

    def update(self, slot: int, **changes: Any) -> Delivered:
        invitation = self.invited[slot]
        return Delivered(
            f"trainer-{slot}",
            replace(
                LocalRoundUpdate(invitation.local_round, invitation.bases[0], Handle("change"), 10, 1.0), **changes
            ),
        )

    def answer(self, *slots: int) -> list[Command]:
        return [command for slot in slots for command in self.handle(self.update(slot))]

    def evaluate(self, slot: int, accuracy: float, index: int = 0) -> list[Command]:
        call, part = self.asked[slot][index], {"examples": slot + 1.0, "accuracy": accuracy}
        return self.handle(Delivered(f"trainer-{slot}", EvaluationAnswer(call.base, call.model.digest, part)))

    def restore(self) -> list[Command]:
        self.server = msgspec.msgpack.decode(self.checkpoint, type=BufferServer)
        return self.handle(Restored(self.server.base.version, (ROOT, *PEERS)))


def reasons(commands: list[Command]) -> list[str]:
    return [command.reason for command in commands if isinstance(command, ReportMetric) and command.reason]


def test_a_round_takes_the_first_updates_and_invites_their_trainers_after_its_checkpoint():
    driver = ServerDriver()
    commands = driver.answer(3, 1)
    kinds = [type(command) for command in commands if isinstance(command, SaveCheckpoint | Send)]
    assert kinds == [SaveCheckpoint, Send, Send] and [driver.invited[slot].local_round for slot in range(4)] == [
        1,
        2,
        1,
        2,
    ]
    run = next(command for command in driver.answer(1, 0) if isinstance(command, RunOp) and command.op == "advance")
    assert (run.numbers["factor0"], run.numbers["factor1"]) == (pytest.approx(0.5**0.5), 1.0)
    assert [record.order for record in driver.closed.values()] == [((3, 1, 0), (1, 1, 0)), ((1, 2, 1), (0, 1, 0))]
    assert driver.closed[2].numbers == {"loss": 1.0, "mean_staleness": 0.5, "most_staleness": 1.0}
    assert Slots.from_bits(driver.closed[2].unchosen) == Slots.of(2, 3), "they are not absent"


def test_a_flood_of_updates_counts_once_and_one_with_a_false_version_not_at_all():
    driver = ServerDriver()
    driver.answer(0, 1)
    assert reasons(driver.handle(driver.update(2, base=driver.server.base))) == ["late"], (
        "this model was not given to it"
    )
    assert reasons(driver.handle(driver.update(2, base=ModelVersion(1 << 40, "")))) == ["late"]
    first = driver.update(0)
    driver.handle(first)
    for local_round in range(50):
        assert [type(command) for command in driver.handle(driver.update(0, local_round=local_round))] == [ReportMetric]
    assert reasons(driver.handle(first)) == ["repeated"] and reasons(
        driver.handle(Delivered("rater", first.message))
    ) == ["bad"]
    assert list(driver.server.buffer) == [0] and len(driver.closed) == 1


def test_an_update_that_is_or_becomes_too_stale_is_refused_and_its_trainer_begins_anew():
    driver = ServerDriver(max_staleness=0)
    driver.paused_ops = {"advance"}
    driver.answer(0, 1, 2)
    driver.paused_ops = set()
    driver.handle(OpCompleted(("advanced", 1), {"weights": MODEL}))
    assert reasons(driver.answer(3, 0)) == ["late", "late"]
    assert [(driver.invited[slot].local_round, driver.invited[slot].bases) for slot in (2, 3)] == [
        (2, (driver.server.base,))
    ] * 2
    driver.answer(3)
    assert (
        driver.closed[2].order == ((0, 2, 1), (3, 2, 1))
        and "refused as too stale (rounds.max_staleness: 0): 2" in driver.server.status_note()
    )


def test_bad_updates_exclude_a_node_from_the_job():
    driver = ServerDriver(aggregation={"strikes": 2})
    assert reasons(driver.handle(driver.update(0, examples=11))) == ["bad"] and driver.invited[0].local_round == 2
    driver.paused_ops = {"vet"}
    driver.answer(0)
    assert [type(command) for command in driver.handle(OpFailed(("checked", 0, 2), "NaN"))] == [ReportMetric]
    assert (
        driver.handle(Joined(PEERS[0])) == []
        and not driver.server.buffer
        and "n0 is out of the job: NaN" in driver.server.status_note()
    )


def test_with_fewer_live_nodes_than_the_buffer_a_round_closes_with_those():
    driver = ServerDriver(buffer=3)
    driver.answer(0)
    assert (waiting := driver.server.waiting(1.0)) and (waiting.have, waiting.need, waiting.who) == (1, 3, ())
    assert (waiting := driver.server.waiting(NAME_STRAGGLERS_AFTER_S)) and len(waiting.who) == 3
    driver.handle(Left(PEERS[2]))
    driver.handle(Left(PEERS[3]))
    assert (waiting := driver.server.waiting(1.0)) and (waiting.have, waiting.need, waiting.who) == (
        1,
        2,
        ("trainer-1",),
    )
    driver.handle(Left(PEERS[1]))
    assert driver.closed[1].updates == 1 and "rounds close with 1 of 3 updates" in driver.server.status_note()
    driver.handle(Left(PEERS[0]))
    assert (waiting := driver.server.waiting(1.0)) and waiting.what == "trainers"
    driver.handle(Joined(PEERS[3]))
    driver.answer(3)
    assert driver.closed[2].order == ((3, 1, 0),), "its training from before still counts"


def test_a_deadline_closes_a_round_that_silent_nodes_hold_up():
    driver = ServerDriver(buffer=4, stragglers={"deadline_s": 5})
    driver.answer(0)
    driver.now = 5.0
    assert SetTimer(10.0) in driver.handle(TimerFired()) and driver.closed[1].updates == 1


def test_a_failed_training_is_tried_again_in_the_next_round_and_the_job_fails_if_all_do():
    driver = ServerDriver(buffer=4)
    driver.handle(Delivered("trainer-0", LocalRoundFailed(1, "no memory")))
    driver.answer(1, 2, 3)
    assert driver.closed[1].updates == 3 and (driver.invited[0].local_round, driver.invited[0].bases[-1].version) == (
        1,
        1,
    )
    commands = [
        command
        for slot in range(4)
        for command in driver.handle(
            Delivered(f"trainer-{slot}", LocalRoundFailed(driver.invited[slot].local_round, "diverged"))
        )
    ]
    assert commands[-1] == Finish(why="no trainer can continue in round 2: slot 0: diverged")


def test_a_checkpoint_keeps_the_order_of_the_buffer_and_no_update_counts_twice():
    driver = ServerDriver(buffer=3)
    counted, waiting = driver.update(0), driver.update(3)
    driver.paused_ops = {"advance"}
    driver.answer(0, 1, 2, 3)
    driver.paused_ops = set()
    driver.handle(OpCompleted(("advanced", 1), {"weights": MODEL}))
    lost = driver.update(1)
    driver.handle(lost)
    assert [command.to for command in driver.restore() if isinstance(command, Send)] == [
        "trainer-0",
        "trainer-1",
        "trainer-2",
    ]
    assert reasons([*driver.handle(counted), *driver.handle(waiting)]) == ["repeated"] * 2
    driver.answer(2)
    driver.handle(lost)
    assert driver.closed[2].order == ((3, 1, 0), (2, 2, 1), (1, 2, 1))


def test_a_job_that_is_stopped_closes_the_round_of_its_model():
    driver = ServerDriver(evaluation={"where": "central"})
    driver.paused_ops = {"evaluate"}
    driver.answer(0, 1)
    close, finish = driver.server.stop("by its user", (), 1.0)
    assert (
        not driver.closed
        and isinstance(close, CloseRound)
        and len(close.record.order) == 2
        and finish == Finish({"weights": MODEL})
    )


def test_the_state_grows_neither_with_rounds_nor_with_restarts():
    driver, sizes = ServerDriver(), []
    for _ in range(400):
        driver.answer(0, 1)
        driver.handle(Joined(PEERS[2]))
        sizes.append(len(driver.checkpoint))
    assert sizes[-1] == sizes[299] and len(driver.invited[2].bases) == MAX_BASES


def test_a_trainer_that_cannot_follow_the_coded_changes_gets_the_full_model_once():
    server = ServerDriver(compression={"up": {"ternary": 0.1}}).server
    behind = Delivered("trainer-1", FullModelRequest(1))
    (answer,) = server.step(behind, 0.0)
    assert isinstance(answer, Send) and answer.message.model.full_model == MODEL and server.step(behind, 0.0) == []
    trainer = BufferTrainer(
        1, 5, compressed=CompressedBufferTrainerChannel(1, Scheme("ternary", 0.1), 0, ModelFollower(), Residual())
    )
    (drawing,) = trainer.step(Delivered("server", replace(answer.message, model=ModelDelivery(7))), 0.0)
    assert isinstance(drawing, RunOp)
    assert trainer.step(OpCompleted(drawing.tag, {"reference": MODEL}, {"digest": 8, "bytes": 100}), 0.0) == [
        Send("server", behind.message, latest=True)
    ]
    (following,) = trainer.step(Delivered("server", answer.message), 0.0)
    assert isinstance(following, RunOp) and following.op == "follow_changes"
    assert trainer.step(OpFailed(following.tag, "other bits"), 0.0) == [
        Send("server", LocalRoundFailed(1, "training failed: other bits"), latest=True)
    ]


def test_a_trainer_whose_last_two_updates_were_too_stale_offers_its_residual_without_training():
    trainer = BufferTrainer(
        1, 5, compressed=CompressedBufferTrainerChannel(1, Scheme("ternary", 0.1), 0, ModelFollower(), Residual())
    )
    outputs: dict[str, Ref] = {name: Handle(name) for name in ("reference", "weights", "coded", "rest")}
    numbers = {"digest": 7.0, "bytes": 100.0, "examples": 10.0, "loss": 0.5, "left": 1.0}
    trained = []
    for local_round, counted in enumerate([(), (), (), ((3, 3),)], 1):
        commands = trainer.step(
            Delivered(
                "server",
                CodedLocalRoundCall(
                    local_round,
                    (ModelVersion(local_round, ""),),
                    ModelDelivery(7),
                    Receipt(local_round, local_round, counted),
                ),
            ),
            0.0,
        )
        while isinstance(run := commands[0], RunOp):
            trained += [local_round] if run.op == "train" else []
            commands = trainer.step(OpCompleted(run.tag, outputs, {**numbers, "mark": local_round}), 0.0)
        assert trainer.update is not None and (trainer.update.local_round, trainer.update.examples) == (local_round, 10)
    assert trained == [1, 2, 4]


def test_a_server_restored_from_a_replica_rebuilds_the_model_before_calling_or_stopping():
    replica = ServerDriver(compression={"up": {"ternary": 0.1}}).server.state_for_replica()
    assert replica is not None and MODEL not in refs_in(replica)
    restored, stopped = (msgspec.msgpack.decode(msgspec.msgpack.encode(replica), type=BufferServer) for _ in range(2))
    (rebuilding,) = restored.step(Restored(0, (ROOT, *PEERS)), 0.0)
    assert (
        isinstance(rebuilding, RunOp)
        and [type(command) for command in restored.step(OpCompleted(rebuilding.tag), 0.0)] == [Send] * 4
    )
    assert stopped.stop("by its user", (), 0.0) == [rebuilding]
    assert stopped.step(OpCompleted(rebuilding.tag), 0.0) == [Finish({"weights": rebuilding.into["reference"]})]


def test_a_trainer_answers_an_invitation_again_and_ignores_an_older_one():
    trainer, first, second = BufferTrainer(2, 5), ModelVersion(0, ""), ModelVersion(3, "b")

    def invite(local_round: int, *bases: ModelVersion) -> list[Any]:
        return trainer.step(Delivered("server", LocalRoundCall(local_round, bases, MODEL)), 0.0)

    trainer.step(Started((ROOT,)), 0.0)
    (train,) = invite(1, first)
    assert invite(1, first, second) == [], "the running training still counts"
    (difference,) = trainer.step(
        OpCompleted(train.tag, {"weights": Handle("trained")}, {"examples": 10.0, "loss": 0.5}), 1.0
    )
    assert isinstance(difference, RunOp)
    sent = trainer.step(OpCompleted(difference.tag, {"change": Handle("change")}), 1.0)[0]
    assert sent == Send("server", LocalRoundUpdate(1, first, Handle("change"), 10, 0.5), latest=True) and invite(
        1, first, second
    ) == [sent]
    (train,) = invite(2, second)
    trainer.step(Joined(ROOT), 2.0)
    assert train.numbers["round"] == 2 and invite(1, first) == []
    trainer.step(Joined(replace(ROOT, incarnation=2)), 2.0)
    *obsolete, again = invite(2, ModelVersion(3, "another branch"))
    assert (
        Cancel(train.tag) in obsolete and again.op == "train" and trainer.step(OpFailed(train.tag, "late"), 3.0) == []
    )
    assert trainer.step(OpFailed(again.tag, "why"), 3.0) == [
        Send("server", LocalRoundFailed(2, "training failed: why"), latest=True)
    ]
    assert invite(1, first) == [] and len(invite(2, ModelVersion(3, "another branch"))) == 1


# -- client sampling -----------------------------------------------------------------------


def test_sampling_limits_concurrent_trainers_and_fills_free_places_by_the_seed():
    driver = ServerDriver(participation={"count": 2}, seed=5)
    training, waiting = set(sorted(range(4), key=lambda slot: random_draw(5, 1, slot))[:2]), set()
    for draw in range(2, 20):
        assert set(driver.server.local_rounds.training) == training
        driver.answer(done := min(training))
        training, waiting = training - {done}, set() if waiting else {done}
        training.add(min({0, 1, 2, 3} - training - waiting, key=lambda slot: random_draw(5, draw, slot)))
    assert all(
        len({*Slots.from_bits(record.slots), *Slots.from_bits(record.unchosen)}) == 4
        for record in driver.closed.values()
    ), "none is absent"


@pytest.mark.parametrize(("rule", "least", "most"), [("fair", 10, 10), ("fast", 2, 8)])
def test_the_rule_decides_how_often_a_slow_node_trains(rule: str, least: int, most: int):
    driver, slow = ServerDriver(participation={"count": 1, "by": rule}), 0
    for _ in range(40):
        (slot,) = driver.server.local_rounds.training
        driver.now, slow = driver.now + (9.0 if slot == 2 else 1.0), slow + (slot == 2)
        driver.answer(slot)
    assert least <= slow <= most and {record.updates for record in driver.closed.values()} == {2}


def test_the_place_of_a_node_that_leaves_or_fails_goes_to_another_and_a_restart_keeps_the_draw():
    driver = ServerDriver(participation={"count": 1})
    (first,) = driver.invited
    assert [command.to for command in driver.restore() if isinstance(command, Send)] == [f"trainer-{first}"]
    driver.handle(Left(PEERS[first]))
    for _ in range(3):
        (slot,) = driver.server.local_rounds.training
        commands = driver.handle(Delivered(f"trainer-{slot}", LocalRoundFailed(1, "no memory")))
    assert (
        len(driver.invited) == 4 and isinstance(commands[-1], Finish) and "no trainer can continue" in commands[-1].why
    )


# -- federated evaluation ------------------------------------------------------------------

FEDERATED = {"where": "federated", "wait_s": 50}


def test_no_round_waits_for_an_evaluation_and_each_node_counts_once_by_its_rows():
    driver = ServerDriver(evaluation=FEDERATED)
    driver.answer(0, 1, 0, 1)
    assert (
        driver.server.base.version == 2
        and not driver.closed
        and [call.base.version for call in driver.asked[3]] == [1, 2]
    )
    driver.handle(
        Delivered(
            "trainer-3", EvaluationAnswer(ModelVersion(1, "another branch"), 0, {"examples": 4.0, "accuracy": 0.0})
        )
    )
    for slot, accuracy in ((0, 0.1), (0, 1.0), (1, 0.2), (2, 0.3), (3, 0.4)):
        driver.evaluate(slot, accuracy)
    assert (
        list(driver.closed) == [1]
        and driver.closed[1].numbers["accuracy"] == pytest.approx(0.3)
        and not driver.server.status_note()
    )


def test_a_slow_node_leaves_few_evaluations_open():
    driver = ServerDriver(evaluation=FEDERATED)
    for _ in range(MAX_OPEN_EVALUATIONS + 1):
        assert not driver.closed
        driver.answer(0, 1)
        driver.evaluate(0, 0.5, -1)
    assert (
        driver.closed[1].numbers["accuracy"] == 0.5
        and "round 1 was evaluated on 1 of 4 nodes: the slowest" in driver.server.status_note()
    )


def test_the_last_evaluation_is_asked_for_again_and_ends_without_a_silent_node():
    driver = ServerDriver(evaluation=FEDERATED, train={"rounds": 1})
    assert SetTimer(50.0) in driver.answer(0, 1)
    driver.restore()
    driver.evaluate(0, 0.5)
    driver.handle(Joined(PEERS[0]))
    driver.handle(Joined(PEERS[1]))
    driver.handle(Left(PEERS[2]))
    assert [len(driver.asked[slot]) for slot in range(4)] == [2, 3, 2, 2]
    assert (waiting := driver.server.waiting(1.0)) and (waiting.have, waiting.who, waiting.until) == (
        1,
        ("trainer-1", "trainer-3"),
        50.0,
    )
    driver.now = 50.0
    assert isinstance(finish := driver.handle(TimerFired())[-1], Finish) and finish.numbers["accuracy"] == 0.5


def test_a_node_that_cannot_follow_gets_the_full_evaluated_model_once_and_reports_failure():
    driver = ServerDriver(evaluation=FEDERATED, compression={"up": {"ternary": 0.1}})
    driver.answer(0, 1)
    assert (replica := driver.server.state_for_replica()) is not None and MODEL not in refs_in(replica)
    trainer = BufferTrainer(1, 5, evaluations=TrainerEvaluations(1))
    behind: Any = trainer.step(Delivered("server", replace(driver.asked[1][0], model=ModelDelivery(7))), 0.0)[0]
    full_reply: Any = driver.handle(Delivered("trainer-1", behind.message))[0]
    assert full_reply.message.model.full_model == MODEL and driver.handle(Delivered("trainer-1", behind.message)) == []
    following: Any = trainer.step(Delivered("server", full_reply.message), 0.0)[0]
    failure: Any = trainer.step(OpFailed(following.tag, "other bits"), 0.0)[0]
    driver.handle(Delivered("trainer-1", failure.message))
    for slot in (0, 2, 3):
        driver.evaluate(slot, 0.5)
    assert (
        driver.closed[1].numbers["accuracy"] == 0.5
        and "on 3 of 4 nodes: slot 1: other bits" in driver.server.status_note()
    )


def test_the_last_evaluation_cancels_training_so_the_result_has_the_evaluated_state():
    ops = TrainerOps(keeps=True)
    trainer = BufferTrainer(
        1, 5, state=LearnerState(4, Handle("mine")), evaluations=TrainerEvaluations(1, ops=ops, last_round=9), ops=ops
    )
    (training,) = trainer.step(Delivered("server", LocalRoundCall(2, (ModelVersion(7, "a"),), Handle("w7"))), 0.0)
    assert isinstance(training, RunOp) and training.refs["own"] == Handle("mine")
    assert (
        len(
            trainer.step(
                Delivered("server", EvaluationCall(ModelVersion(8, "b"), ModelDelivery(0, full_model=Handle("w8")))),
                1.0,
            )
        )
        == 1
    )
    evaluation, cancel = trainer.step(
        Delivered("server", EvaluationCall(ModelVersion(9, "c"), ModelDelivery(0, full_model=Handle("w9")))), 2.0
    )
    assert (
        cancel == Cancel(training.tag)
        and trainer.step(OpCompleted(training.tag, {"weights": Handle("w"), "own": Handle("newer")}), 3.0) == []
    )
    assert isinstance(evaluation, RunOp) and evaluation.refs["own"] == trainer.personalised_model(None) == Handle(
        "mine"
    )
