"""The root's collector of the nodes' own models, and a node's answer, by plain calls."""

from __future__ import annotations

from typing import Any

from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from fog_common.runtime.machine import (
    Blob,
    Cast,
    Delivered,
    Failed,
    Finish,
    Handle,
    Joined,
    Left,
    Machine,
    Peer,
    Ran,
    Ref,
    Run,
    Send,
    Started,
    WakeAt,
    Woke,
)
from fog_common.runtime.personalised_models import GRACE_S, KEEP, Collector, Giver, OwnModel, OwnTerms, OwnWanted

TERMS = OwnTerms("trainer", derived=False, overlays=True, stays=False, wait_s=100.0, most_bytes=100)
PEERS = [Peer(f"t{slot}", "trainer", slot, f"n{slot}", "home", "edge", 1) for slot in range(3)]


def blob(size: int, name: int = 0) -> Blob:
    return Blob(f"{name:064x}", size)


SHARED = blob(5, 99)
FINISH = Finish({"weights": SHARED}, {"accuracy": 0.5})


def begun(terms: OwnTerms = TERMS, peers: list[Peer] = PEERS) -> Collector:
    collector = Collector.of(terms, FINISH, peers, 0.0)
    collector.step(Started(), 0.0)
    return collector


def test_the_shared_weights_travel_only_to_nodes_that_need_them():
    for terms, shared in ((TERMS, None), (replace(TERMS, derived=True), SHARED), (replace(TERMS, stays=True), SHARED)):
        assert Collector.of(terms, FINISH, PEERS, 0.0).step(Started(), 0.0) == [Cast("trainer", OwnWanted(shared)), WakeAt(100.0)]


@given(st.lists(st.sampled_from([0, 1, 2, 7])).flatmap(lambda more: st.permutations([0, 1, 2, *more])))
def test_in_any_order_the_largest_model_is_left_out_and_the_job_finishes_once(order: list[int]):
    collector, sizes = begun(), {0: 40, 1: 70, 2: 50, 7: 1}
    commands = [command for slot in order for command in collector.step(Delivered(f"t{slot}", OwnModel(blob(sizes[slot], slot))), 1.0)]
    assert commands == [FINISH]
    assert collector.models == {0: blob(40, 0), 1: "too_large", 2: blob(50, 2)}


def test_a_silent_node_is_waited_for_until_the_deadline_and_one_that_is_away_for_a_moment():
    collector = begun()
    collector.step(Delivered("t0", OwnModel("untrained")), 1.0)
    assert collector.step(Left(PEERS[1]), 2.0) == []
    assert collector.step(Left(PEERS[2]), 3.0) == [WakeAt(3.0 + GRACE_S)]
    assert collector.step(Joined(PEERS[2]), 4.0) == [Send("t2", OwnWanted(), latest=True), WakeAt(100.0)]
    assert collector.waiting(5.0).who == ("t1", "t2")
    assert collector.step(Woke(), 100.0) == [FINISH]
    assert collector.models == {0: "untrained", 1: "away", 2: "silent"}


def test_bytes_without_a_hash_do_not_enter_the_result():
    collector = begun()
    collector.step(Delivered("t0", OwnModel(Blob("~once", 1))), 1.0)
    assert collector.models == {0: "unfit"}


class Holder(Machine):
    model: Any = None

    def own_model(self, shared: Ref | None) -> Ref | Run | None:
        return Run("adapt", {"weights": shared}, ()) if shared is not None else self.model


def test_a_node_answers_its_root_only():
    giver, machine = Giver(TERMS), Holder(model=Handle("own"))
    assert giver.step(machine, "root", Delivered("t1", OwnWanted())) == []
    assert giver.step(machine, "root", Ran(("trained", 1))) is None
    assert giver.step(machine, "root", Delivered("root", OwnWanted(SHARED))) == [Send("root", OwnModel(Handle("own")), latest=True)]
    assert giver.step(Holder(), "root", Delivered("root", OwnWanted())) == [Send("root", OwnModel("untrained"), latest=True)]


def test_a_model_that_is_to_stay_is_written_and_never_sent():
    giver, machine = Giver(replace(TERMS, stays=True)), Holder(model=Handle("own"))
    for end, answer in ((Ran, "stays"), (lambda tag: Failed(tag, "full"), "failed")):
        (run,) = giver.step(machine, "root", Delivered("root", OwnWanted(SHARED)))
        assert (run.op, run.refs) == (KEEP, {"own": Handle("own"), "shared": SHARED})
        assert giver.step(machine, "root", end(run.tag)) == [Send("root", OwnModel(answer), latest=True)]


def test_a_node_that_withholds_its_model_gets_the_shared_weights_once_and_writes_it():
    collector, giver, machine = begun(), Giver(replace(TERMS, withheld=True)), Holder(model=Handle("own"))
    (lack,) = giver.step(machine, "root", Delivered("root", OwnWanted()))
    (again,) = collector.step(Delivered("t0", lack.message), 1.0)
    assert collector.step(Delivered("t0", lack.message), 1.0) == []
    (run,) = giver.step(machine, "root", Delivered("root", again.message))
    assert (run.op, run.refs) == (KEEP, {"own": Handle("own"), "shared": SHARED})


def test_a_derived_model_is_that_of_the_newest_weights():
    giver, machine, newer = Giver(replace(TERMS, derived=True)), Holder(), blob(5, 100)
    (first,) = giver.step(machine, "root", Delivered("root", OwnWanted(SHARED)))
    assert giver.step(machine, "root", Delivered("root", OwnWanted(newer))) == []
    (second,) = giver.step(machine, "root", Ran(first.tag, {"own": Handle("old")}))
    assert second.refs == {"weights": newer}
    assert giver.step(machine, "root", Ran(second.tag, {"own": Handle("new")})) == [Send("root", OwnModel(Handle("new")), latest=True)]
