"""The head of a cluster knows its members by what they have, not by the names of their roles."""

from __future__ import annotations

from fog_common.runtime.machine import Blob, Handle, OpFailed, Peer, RunOp
from fog_common.wire.control.slots import Slots
from fog_learning.job.aggregation import Aggregation
from fog_learning.job.sections import Stragglers
from fog_learning.methods.fog.plan import Plan
from fog_learning.protocols.consensus.settings import Consensus
from fog_learning.protocols.rounds.quorum_and_deadline import RoundClosingPolicy
from fog_learning.protocols.rounds.strikes import StrikeCounter
from fog_learning.protocols.tree.consensus_head import ConsensusLeader
from fog_learning.protocols.tree.head import AwaitedHeads, ClusterHead
from fog_learning.protocols.tree.messages import MemberUpdate
from fog_learning.protocols.tree.mode_choice import ModeChooser
from fog_learning.protocols.tree.round_call import CallState
from fog_learning.protocols.tree.subtrees import SubtreeIndex
from fog_learning.protocols.tree.update_intake import UpdateIntake


def head_of(*members: Peer) -> ClusterHead:
    plan, rules = Plan(mode="vertical"), Aggregation(strikes=2)
    head = ClusterHead(
        task_id="top",
        seed=0,
        call_state=CallState("top", plan.downlink),
        mode_chooser=ModeChooser(plan.mode, plan.costs, plan.objective),
        consensus=ConsensusLeader("top", 0, plan.uplink, Consensus()),
        closing_policy=RoundClosingPolicy(Stragglers()),
        intake=UpdateIntake(rules, StrikeCounter(rules.strikes), SubtreeIndex("top")),
        awaited_heads=AwaitedHeads(30.0),
    )
    head.set_roster(members, tuple(peer.task for peer in members))
    return head


def leaf(slot: int, examples: int = 10) -> Peer:
    return Peer(f"leaf-{slot}", "leaf", slot, f"pi-{slot}", "s", "thing", parent="top", examples=examples)


def update_of(head: ClusterHead, slots: Slots, examples: int = 10) -> MemberUpdate:
    return MemberUpdate(
        head.call_state.round_number, head.call_state.lineage, Blob("x", 4), examples, slots, {"loss": 1.0}
    )


def test_claims_of_foreign_slots_or_excess_examples_are_refused_and_other_members_count() -> None:
    head = head_of(leaf(0), leaf(1), leaf(2))
    head.open_round(1, 1, (), Handle("w0"), 0.0)
    for lie in (update_of(head, Slots.of(0, 1, 2)), update_of(head, Slots.of(1))):
        head.receive_message("leaf-0", lie, 1.0)
    assert (
        head.answers == {}
        and "pi-0 is out of the job: it includes slots of other nodes (2 refused updates)" in head.status_note()
    )
    head.receive_message("leaf-1", update_of(head, Slots.of(1), examples=2**32 - 1), 1.0)
    assert "leaf-1" in head.errors_by_member, "it declared 10 rows"
    (take, merge) = head.receive_message("leaf-2", update_of(head, Slots.of(2)), 2.0)
    assert isinstance(take, RunOp) and isinstance(merge, RunOp) and (take.op, merge.op) == ("accumulate", "mean"), (
        "the round waits for nobody else"
    )
    assert take.refs["like"] == Handle("w0")


def test_a_round_whose_updates_are_all_refused_stays_open() -> None:
    head = head_of(leaf(0))
    head.open_round(1, 1, (), Handle("w0"), 0.0)
    head.receive_message("leaf-0", update_of(head, Slots.of(0)), 1.0)
    head.on_op_failed(OpFailed(("added", 1, 1, "leaf-0"), "'w' holds NaN"), 2.0)
    head.on_op_failed(OpFailed(("mean", 1, 1), "no update to average"), 2.0)
    assert (head.phase, head.failure_reason) == ("gathering", "")


def test_a_lost_member_without_data_is_awaited_whatever_its_role_is_called() -> None:
    hub, leaf = (
        Peer("h", "hub", -1, "pi-1", "s", "edge", parent="top"),
        Peer("l", "leaf", 0, "pi-2", "s", "thing", parent="top"),
    )
    head = head_of(hub, leaf)
    head.on_left(hub, 1.0)
    head.on_left(leaf, 1.0)
    assert head.awaited_heads.deadlines == {"h": 31.0}
