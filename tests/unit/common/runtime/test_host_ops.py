"""Ops between a machine and the thread that runs them: which of them count, which are not run at all."""

from __future__ import annotations

import threading
from collections import deque
from typing import Any, ClassVar

import pytest
from msgspec import field

from fog_agent.worker.op_queue import OpQueue
from fog_common.runtime.checkpoints.index import CheckpointIndex
from fog_common.runtime.checkpoints.record import Program
from fog_common.runtime.effects import Compute, Persist, WithdrawCompute
from fog_common.runtime.host.host import Host
from fog_common.runtime.machine import (
    Blob,
    Cancel,
    Command,
    Delivered,
    Event,
    Machine,
    OpCompleted,
    OpFailed,
    Peer,
    ReportMetric,
    RollBack,
    RunOp,
    Send,
    Started,
)
from fog_common.runtime.refs import BlobTable, RefStore
from fog_common.telemetry.metrics import refused_counter
from fog_common.transfer.endpoint import Endpoint
from fog_common.transfer.messages import Address
from fog_common.wire.control.messages import DesiredJob, Placement
from fog_learning.core.round_settings import StarSettings
from fog_learning.protocols.star.messages import NoUpdate, RoundCall, Update
from fog_learning.protocols.star.trainer import Trainer

WEIGHTS = Blob("0" * 64, 8)


class Puppet(Machine):
    """Does what the test says and remembers what it heard."""

    heard: list[Any] = field(default_factory=list)
    orders: ClassVar[deque[list[Command]]] = deque()

    def step(self, event: Event, now: float) -> list[Command]:
        if not isinstance(event, Started):
            self.heard.append(event)
        return self.orders.popleft() if self.orders else []


class NoCodec:
    def encode(self, value: Any) -> bytes:
        return str(value).encode()

    def decode(self, content: Any) -> Any:
        return bytes(content)


class Shell:
    """Ops wait in a real queue until the test lets one run."""

    def __init__(self, *orders: list[Command], trainer: Machine | None = None) -> None:
        Puppet.orders = deque(orders)
        self.puppet = Puppet()
        machines: dict[str, Machine] = {"server": self.puppet, **({"trainer": trainer} if trainer else {})}
        me = Address("n", "s", "edge", "bulk~j")
        blobs = BlobTable()
        self.host = Host(
            me,
            job="j",
            incarnation=1,
            program=Program({"server": Puppet, "trainer": Trainer}, (RoundCall, Update, NoUpdate)),
            build=lambda peer: machines[peer.role],
            refs=RefStore(NoCodec(), blobs, "n-1"),
            endpoint=Endpoint(me, "main", "j", 1, blobs),
            shelf=CheckpointIndex(),
        )
        self.ops = OpQueue()
        self.peers = tuple(
            Peer(role, role, slot, "n", "s", "edge", incarnation=1, since=1) for slot, role in enumerate(machines)
        )
        self.place(1)

    def place(self, view: int) -> None:
        self.host.on_placement(0.0, DesiredJob("j", {}, Placement("j", view, "server", self.peers)))
        self.perform()

    def perform(self) -> None:
        for effect in self.host.take_effects():
            match effect:
                case Compute():
                    self.ops.put(effect)
                case WithdrawCompute(serial):
                    if (compute := self.ops.withdraw(serial)) is not None:
                        self.host.on_op_withdrawn(compute)
                case Persist(record, replica):
                    self.host.on_persisted(0.0, record, replica)

    def begin(self) -> Compute:
        compute = self.ops.get()
        assert compute is not None
        return compute

    def ran(self, compute: Compute, **metrics: float) -> None:
        self.host.on_op_completed(0.0, compute, {"weights": compute.serial}, metrics)
        self.perform()


def test_an_op_that_is_cancelled_before_it_begins_is_not_run():
    shell = Shell([RunOp("long", {}, ("a", 1)), RunOp("short", {}, ("b", 1)), Cancel(("a", 1))])
    assert shell.begin().op == "short"
    assert len(shell.ops) == 0


def test_an_op_that_is_cancelled_while_it_runs_ends_without_its_event():
    shell = Shell([RunOp("first", {}, ("a", 1)), RunOp("second", {}, ("b", 1))], [Cancel(("c", 1)), Cancel(("b", 1))])
    first, second = shell.begin(), shell.begin()
    shell.ran(first)
    shell.ran(second)
    assert [event.tag for event in shell.puppet.heard] == [("a", 1)]


@pytest.mark.parametrize("begun", [False, True], ids=["it waited", "it ran"])
def test_the_same_tag_counts_again_after_a_cancel(begun: bool):
    """The result of the second Run is heard, that of the first is not."""
    shell = Shell(
        [RunOp("blocker", {}, ("x",)), RunOp("train", {}, ("a", 1), {"try": 1})],
        [Cancel(("a", 1)), RunOp("train", {}, ("a", 1), {"try": 2})],
    )
    blocker = shell.begin()
    old = shell.begin() if begun else None
    shell.ran(blocker)
    if old is not None:
        shell.ran(old)
    new = shell.begin()
    assert new.params == {"try": 2}
    shell.ran(new, loss=0.5)
    assert [(event.tag, event.numbers) for event in shell.puppet.heard if isinstance(event, OpCompleted)] == [
        (("x",), {}),
        (("a", 1), {"loss": 0.5}),
    ]
    assert len(shell.ops) == 0


def test_a_rollback_withdraws_the_tasks_queued_ops():
    shell = Shell([RunOp("old", {}, ("a", 1)), RunOp("old", {}, ("a", 2)), RollBack(-1)], [RunOp("new", {}, ("a", 1))])
    assert [shell.begin().op, len(shell.ops)] == ["new", 0]


def test_a_trainer_whose_evaluation_failed_trains_when_it_is_asked_again():
    """It cancels its training, and the server's next try of the same round has the same tag."""
    ask: list[Command] = [Send("trainer", RoundCall(1, WEIGHTS, evaluate=True))]
    shell = Shell(ask, ask, trainer=Trainer(plan=StarSettings(), slot=0))
    evaluation = shell.begin()
    shell.host.on_op_failed(0.0, evaluation, "no memory")
    shell.perform()
    assert [event.message.reason for event in shell.puppet.heard if isinstance(event, Delivered)] == [
        "evaluation failed: no memory"
    ]
    again, training = shell.begin(), shell.begin()
    assert (again.op, training.op, len(shell.ops)) == ("evaluate_local", "train", 0)
    shell.ran(again, accuracy=0.5, loss=1.0, examples=4.0)
    shell.ran(training, examples=8.0, loss=0.25)
    updates = [
        event.message
        for event in shell.puppet.heard
        if isinstance(event, Delivered) and isinstance(event.message, Update)
    ]
    assert [(update.round, update.examples) for update in updates] == [(1, 8)]


def test_the_queue_of_ops_wakes_its_thread_and_ends_it():
    queue, seen = OpQueue(), []

    def run() -> None:
        while (compute := queue.get()) is not None:
            seen.append(compute.serial)
            if compute.serial == 2:
                queue.close()

    thread = threading.Thread(target=run)
    thread.start()
    for serial in (1, 2):
        queue.put(Compute(serial, "t", 1, ("a",), "op", {}, {}, {}))
    thread.join(10.0)
    assert (thread.is_alive(), seen, queue.withdraw(2)) == (False, [1, 2], None)


def test_a_failed_op_that_was_cancelled_is_no_event():
    shell = Shell([RunOp("a", {}, ("a",)), RunOp("b", {}, ("b",))], [Cancel(("b",))])
    first, second = shell.begin(), shell.begin()
    shell.ran(first)
    shell.host.on_op_failed(0.0, second, "too late")
    assert not any(isinstance(event, OpFailed) for event in shell.puppet.heard)


def test_a_metric_with_a_reason_accumulates_and_one_without_is_overwritten():
    shell = Shell(
        [
            ReportMetric("thoughts", 2, "late"),
            ReportMetric("thoughts", 3, "late"),
            ReportMetric("thoughts", 2),
            ReportMetric("thoughts", 3),
        ]
    )
    assert (shell.host.counters[refused_counter("late", "thoughts")], shell.host.reported_metrics["thoughts"]) == (5, 3)
