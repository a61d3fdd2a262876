"""How the root collects the nodes' personalised models, and how a node answers."""

from __future__ import annotations

from typing import Any

from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from fog_common.runtime.machine import (
    Blob,
    Broadcast,
    Delivered,
    Finish,
    Handle,
    Joined,
    Left,
    Machine,
    OpCompleted,
    OpFailed,
    Peer,
    Ref,
    RunOp,
    Send,
    SetTimer,
    Started,
    TimerFired,
)
from fog_common.runtime.personalised_models import (
    KEEP_MODEL_OP,
    RESTART_GRACE_S,
    CollectionPolicy,
    ModelCollector,
    ModelProvider,
    PersonalisedModelReply,
    PersonalisedModelRequest,
)

POLICY = CollectionPolicy(
    "trainer", derived_from_shared=False, overlays_shared=True, stays_on_node=False, wait_s=100.0, max_total_bytes=100
)
PEERS = [Peer(f"t{slot}", "trainer", slot, f"n{slot}", "home", "edge", 1) for slot in range(3)]


def blob(size: int, name: int = 0) -> Blob:
    return Blob(f"{name:064x}", size)


SHARED = blob(5, 99)
FINISH = Finish({"weights": SHARED}, {"accuracy": 0.5})


def started_collector(policy: CollectionPolicy = POLICY, peers: list[Peer] = PEERS) -> ModelCollector:
    collector = ModelCollector.of(policy, FINISH, peers, 0.0)
    collector.step(Started(), 0.0)
    return collector


def test_the_shared_weights_travel_only_to_nodes_that_need_them():
    for policy, shared in (
        (POLICY, None),
        (replace(POLICY, derived_from_shared=True), SHARED),
        (replace(POLICY, stays_on_node=True), SHARED),
    ):
        assert ModelCollector.of(policy, FINISH, PEERS, 0.0).step(Started(), 0.0) == [
            Broadcast("trainer", PersonalisedModelRequest(shared)),
            SetTimer(100.0),
        ]


@given(st.lists(st.sampled_from([0, 1, 2, 7])).flatmap(lambda more: st.permutations([0, 1, 2, *more])))
def test_in_any_order_the_largest_model_is_left_out_and_the_job_finishes_once(order: list[int]):
    collector, sizes = started_collector(), {0: 40, 1: 70, 2: 50, 7: 1}
    commands = [
        command
        for slot in order
        for command in collector.step(Delivered(f"t{slot}", PersonalisedModelReply(blob(sizes[slot], slot))), 1.0)
    ]
    assert commands == [FINISH]
    assert collector.models == {0: blob(40, 0), 1: "too_large", 2: blob(50, 2)}


def test_a_silent_node_is_awaited_until_the_deadline_and_a_gone_one_briefly():
    collector = started_collector()
    collector.step(Delivered("t0", PersonalisedModelReply("untrained")), 1.0)
    assert collector.step(Left(PEERS[1]), 2.0) == []
    assert collector.step(Left(PEERS[2]), 3.0) == [SetTimer(3.0 + RESTART_GRACE_S)]
    assert collector.step(Joined(PEERS[2]), 4.0) == [
        Send("t2", PersonalisedModelRequest(), latest=True),
        SetTimer(100.0),
    ]
    assert collector.waiting(5.0).who == ("t1", "t2")
    assert collector.step(TimerFired(), 100.0) == [FINISH]
    assert collector.models == {0: "untrained", 1: "away", 2: "silent"}


def test_bytes_without_a_hash_do_not_enter_the_result():
    collector = started_collector()
    collector.step(Delivered("t0", PersonalisedModelReply(Blob("~once", 1))), 1.0)
    assert collector.models == {0: "unfit"}


class Holder(Machine):
    model: Any = None

    def personalised_model(self, shared: Ref | None) -> Ref | RunOp | None:
        return RunOp("adapt", {"weights": shared}, ()) if shared is not None else self.model


def test_a_node_answers_its_root_only():
    provider, machine = ModelProvider(POLICY), Holder(model=Handle("own"))
    assert provider.step(machine, "root", Delivered("t1", PersonalisedModelRequest())) == []
    assert provider.step(machine, "root", OpCompleted(("trained", 1))) is None
    assert provider.step(machine, "root", Delivered("root", PersonalisedModelRequest(SHARED))) == [
        Send("root", PersonalisedModelReply(Handle("own")), latest=True)
    ]
    assert provider.step(Holder(), "root", Delivered("root", PersonalisedModelRequest())) == [
        Send("root", PersonalisedModelReply("untrained"), latest=True)
    ]


def test_a_model_that_must_stay_on_its_node_is_written_and_never_sent():
    provider, machine = ModelProvider(replace(POLICY, stays_on_node=True)), Holder(model=Handle("own"))
    for end, answer in ((OpCompleted, "stays"), (lambda tag: OpFailed(tag, "full"), "failed")):
        (run,) = provider.step(machine, "root", Delivered("root", PersonalisedModelRequest(SHARED)))
        assert (run.op, run.refs) == (KEEP_MODEL_OP, {"own": Handle("own"), "shared": SHARED})
        assert provider.step(machine, "root", end(run.tag)) == [
            Send("root", PersonalisedModelReply(answer), latest=True)
        ]


def test_a_node_that_withholds_its_model_gets_the_shared_weights_once_and_writes_it():
    collector, provider, machine = (
        started_collector(),
        ModelProvider(replace(POLICY, withheld=True)),
        Holder(model=Handle("own")),
    )
    (reply,) = provider.step(machine, "root", Delivered("root", PersonalisedModelRequest()))
    (again,) = collector.step(Delivered("t0", reply.message), 1.0)
    assert collector.step(Delivered("t0", reply.message), 1.0) == []
    (run,) = provider.step(machine, "root", Delivered("root", again.message))
    assert (run.op, run.refs) == (KEEP_MODEL_OP, {"own": Handle("own"), "shared": SHARED})


def test_a_derived_model_is_computed_from_the_newest_shared_weights():
    provider, machine, newer = ModelProvider(replace(POLICY, derived_from_shared=True)), Holder(), blob(5, 100)
    (first,) = provider.step(machine, "root", Delivered("root", PersonalisedModelRequest(SHARED)))
    assert provider.step(machine, "root", Delivered("root", PersonalisedModelRequest(newer))) == []
    (second,) = provider.step(machine, "root", OpCompleted(first.tag, {"own": Handle("old")}))
    assert second.refs == {"weights": newer}
    assert provider.step(machine, "root", OpCompleted(second.tag, {"own": Handle("new")})) == [
        Send("root", PersonalisedModelReply(Handle("new")), latest=True)
    ]
