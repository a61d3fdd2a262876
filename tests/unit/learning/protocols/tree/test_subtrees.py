"""The head of a cluster counts a slot once, for the member below which the placement has it."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from fog_common.runtime.machine import Blob, Command, Peer, RunOp
from fog_common.wire.control.slots import Slots
from fog_learning.protocols.tree.head import ClusterHead
from fog_learning.protocols.tree.messages import MemberUpdate, NoUpdate
from fog_learning.validation.job_reader import resolve_method
from fog_testkit.standins.shares_ops import OPS
from support.fog_runs import RoundChecker, job, weights_of
from support.schedules import FaultRates, RandomSchedule
from support.trees import tree

TREE = tuple(replace(peer, examples=10 if peer.slot >= 0 else 0) for peer in tree(2, 2, 2))
"""Slots 0 and 1 below a0, 2 and 3 below a1, 4 and 5 below a2."""


def head_of(peers: tuple[Peer, ...], task: str = "root") -> Any:
    spec = job(mode="vertical")
    method, plan = resolve_method(spec)
    machine: Any = method.build(spec, plan, next(peer for peer in peers if peer.task == task))
    machine.head.set_roster(peers, tuple(peer.task for peer in peers if peer.parent == task))
    machine.head.open_round(1, 1, (), Blob("w0", 4), 0.0)
    return machine.head


def move_slot(head: ClusterHead, slot: int, parent: str) -> None:
    peer = next(peer for peer in TREE if peer.slot == slot)
    head.intake.subtrees.add_peer(replace(peer, parent=parent, since=2), parent == head.task_id)


def send_update(head: ClusterHead, name: str, *slots: int, examples: int = 0) -> list[Command]:
    update = MemberUpdate(
        1, head.call_state.lineage, Blob(f"u-{name}", 4), examples or 10 * len(slots), Slots.of(*slots), {"loss": 1.0}
    )
    return head.receive_message(name, update, 1.0)


def counted(head: ClusterHead) -> dict[str, tuple[int, ...]]:
    return {name: answer.slots.members for name, answer in sorted(head.answers.items())}


@pytest.mark.parametrize("claimed", [(0, 1, 2, 3, 4, 5), (2,), (0, 1, 4)])
def test_a_head_that_claims_slots_of_other_clusters_is_left_out_and_the_round_closes(claimed: tuple[int, ...]) -> None:
    head = head_of(TREE)
    send_update(head, "a0", *claimed)
    send_update(head, "a1", 2, 3)
    merge = send_update(head, "a2", 4, 5)[-1]
    assert counted(head) == {"a1": (2, 3), "a2": (4, 5)}
    assert isinstance(merge, RunOp) and merge.op == "mean"
    assert "a0 was left out of a round: it includes slots of other clusters" in head.status_note()


def test_a_head_that_claims_more_examples_than_its_nodes_have_is_left_out() -> None:
    head = head_of(TREE)
    send_update(head, "a0", 0, 1, examples=21)
    assert "it claims 21 examples, its nodes have 20" in head.status_note()
    send_update(head, "a1", 2, 3, examples=20)
    assert counted(head) == {"a1": (2, 3)}


def test_a_slot_that_moved_in_a_round_counts_in_the_cluster_where_it_trained() -> None:
    head = head_of(TREE)
    move_slot(head, 1, "a1")
    send_update(head, "a0", 0, 1)
    assert counted(head) == {}, "a1 has the slot now and speaks first"
    send_update(head, "a1", 2, 3)
    assert counted(head) == {"a0": (0, 1), "a1": (2, 3)}
    assert send_update(head, "a2", 4, 5)
    assert head.phase == "averaging" and head.status_note().endswith("as set in the job file")


def test_if_two_heads_report_one_slot_the_placement_decides_which_counts() -> None:
    head = head_of(TREE)
    move_slot(head, 1, "a1")
    send_update(head, "a0", 0, 1)
    send_update(head, "a1", 1, 2, 3)
    send_update(head, "a2", 4, 5)
    assert counted(head) == {"a1": (1, 2, 3), "a2": (4, 5)} and head.phase == "averaging"
    assert head.intake.strikes.refusal_counts == {}, "neither is to blame"


def test_heads_that_exchanged_slots_do_not_wait_for_each_other() -> None:
    head = head_of(TREE)
    move_slot(head, 1, "a1")
    move_slot(head, 2, "a0")
    send_update(head, "a0", 0, 1)
    send_update(head, "a1", 2, 3)
    assert counted(head) == {"a0": (0, 1), "a1": (2, 3)}


def test_a_slot_that_belongs_to_the_head_itself_now_waits_for_its_node() -> None:
    head = head_of(TREE)
    head.on_joined(replace(next(peer for peer in TREE if peer.slot == 1), parent="root"), 1.0)
    move_slot(head, 1, "root")
    send_update(head, "a0", 0, 1)
    assert counted(head) == {}
    head.receive_message(
        "t1", NoUpdate(1, head.call_state.lineage, "its part of round 1 is with a0", is_empty=True), 2.0
    )
    assert counted(head) == {"a0": (0, 1)}


def test_a_moved_slot_counts_for_its_former_head_for_one_round_only() -> None:
    head = head_of(TREE)
    move_slot(head, 1, "a1")
    head.open_round(1, 1, (), Blob("w1", 4), 5.0)
    send_update(head, "a0", 0, 1)
    send_update(head, "a1", 2, 3)
    assert counted(head) == {"a1": (2, 3)}


def test_an_intermediate_head_refuses_a_false_slot_claim_before_reporting_upwards() -> None:
    peers = tree(2, 2, 2, 2, between=2)  # g0 over a0 and a1, g1 over a2 and a3
    head = head_of(peers, "g0")
    send_update(head, "a0", 0, 1, 4)
    send_update(head, "a1", 2, 3)
    assert counted(head) == {"a1": (2, 3)}
    top = head_of(peers)
    send_update(top, "g0", 0, 1, 2, 3)
    send_update(top, "g1", 4, 5, 6, 7)
    assert counted(top) == {"g0": (0, 1, 2, 3), "g1": (4, 5, 6, 7)}


@pytest.mark.parametrize("mode", ["vertical", "d2d"])
def test_a_job_ends_with_the_honest_clusters_whatever_slots_a_head_claims(mode: str) -> None:
    watch = RoundChecker(1e-6)
    schedule = RandomSchedule(
        job(rounds=4, mode=mode, consensus={"shrink": 1e-10}),
        0,
        OPS,
        3,
        FaultRates(duplicate=0.0),
        watch,
        tree(2, 2, 2),
    )
    while schedule.hosts["root"].finished is None:
        schedule.take_action()
        for message in schedule.messages:
            if message.sender == "a0" and message.to == "root" and isinstance(message.message, MemberUpdate):
                message.message = replace(message.message, slots=Slots.of(*range(6)))
    weights_of(schedule, schedule.hosts["root"].finished)
    assert watch.included_slots == {number: [2, 3, 4, 5] for number in range(1, 5)}
