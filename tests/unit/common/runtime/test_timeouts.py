"""Other nodes that owe a task something and keep silent: nobody waits for them for ever."""

from __future__ import annotations

from fog_common.runtime.machine import Run, Save
from fog_common.runtime.replicas.timeouts import LEAST_BYTES, PATIENCE_S, Timeouts
from support.endpoints import outstanding
from support.puppets import Puppets, moved, peer

ROOT, LEAF, NEAR = peer("root", "n"), peer("leaf-0", "m"), peer("near", "k")
SAVES = {"Started": [Save(1), Run("op", {}, ("a",))], "Ran a": [Save(2), Run("op", {}, ("b",))], "Ran b": [Save(3)]}


def fleet() -> Puppets:
    return Puppets({"root": SAVES, "leaf-0": {}, "near": {}}, ROOT, LEAF, NEAR, nodes=("n", "m", "k"))


def test_a_buddy_that_never_answers_stops_no_job():
    puppets = fleet()
    puppets.place(buddies={"root": "m"})
    puppets.deaf = {"m"}
    puppets.write()
    host = puppets.hosts["n"]
    puppets.later(PATIENCE_S / 2)
    puppets.place(buddies={"root": "m"})  # tables make the wait no longer
    assert host.root_saved == -1
    puppets.later(PATIENCE_S / 2 + 1)
    assert host.root_saved == 1
    assert host.problems == ("m holds no replicas of root's checkpoints: it does not accept them",)
    assert host.task_states(puppets.now)[0].refusers == ("m",)
    puppets.compute()
    puppets.write()
    assert host.root_saved == 2, "the next Save does not wait at all"
    puppets.deaf = set()
    puppets.later(40.0)
    puppets.write()
    assert (host.problems, host.task_states(puppets.now)[0].refusers) == ((), ())
    puppets.compute()
    assert puppets.write("n") == ["n root 3"] and host.root_saved == 2, "it is a buddy again"
    assert puppets.write("m") == ["m root 3 copy"] and host.root_saved == 3


def test_time_without_a_connection_does_not_count():
    puppets = fleet()
    puppets.place(buddies={"root": "m"})
    puppets.deaf, host = {"m"}, puppets.hosts["n"]
    puppets.write()
    host.on_disconnected(puppets.now)
    puppets.later(10 * PATIENCE_S)
    host.on_connected(puppets.now)
    puppets.later(PATIENCE_S - 1)
    assert host.root_saved == -1
    puppets.later(2)
    assert host.root_saved == 1


def test_a_save_that_its_node_does_not_send_comes_from_the_buddy():
    puppets = fleet()
    puppets.place(buddies={"root": "m"})
    puppets.write()
    puppets.deaf = {"n"}
    here = moved(ROOT, "k", 2)
    puppets.place(here, LEAF, NEAR, buddies={"root": "m"}, fetch={"root": "n"}, places={"n": ("s", "edge")})
    puppets.later(PATIENCE_S + 1)
    puppets.write()
    assert puppets.running("k") == ["near", "root"]
    assert puppets.hosts["k"]._hosted.tasks["root"].saved == 1
    assert puppets.hosts["k"].problems == ()


def test_a_task_begins_anew_only_if_everybody_says_that_there_is_no_save():
    """The buddy has none, and the node that has one is silent: it is asked again, and a newer table changes nothing."""
    puppets = fleet()
    puppets.place()
    puppets.write()
    puppets.deaf = {"n"}
    table = {"buddies": {"root": "m"}, "fetch": {"root": "n"}, "places": {"n": ("s", "edge")}}
    puppets.place(moved(ROOT, "k", 2), LEAF, NEAR, **table)
    for _ in range(3):
        puppets.later(PATIENCE_S + 1)
        puppets.place(**table)
        assert puppets.running("k") == ["near"]
    assert puppets.hosts["k"].problems == ("n does not send the latest checkpoint of root",)
    puppets.deaf = set()
    puppets.later(PATIENCE_S + 1)
    puppets.write()
    assert puppets.hosts["k"]._hosted.tasks["root"].saved == 1


def test_who_asks_again_and_again_for_a_save_has_one_answer_on_its_way():
    puppets = fleet()
    puppets.place(buddies={"root": "m"})
    puppets.write()
    table = {"fetch": {"root": "m"}, "places": {"m": ("s", "edge")}}
    puppets.carried = []
    for view in range(2, 12):
        puppets.place(moved(ROOT, "k", view), LEAF, NEAR, **table)
        for route, payload in [each for each in puppets.carried if each[0].target == "m"]:
            puppets.hosts["m"].on_frame(puppets.now, route, payload)
        puppets.settle()
    assert len(outstanding(puppets.hosts["m"].endpoint)) == 1


def test_who_gets_on_too_slowly_is_waited_for_no_longer():
    taken = 0
    timeouts = Timeouts(lambda task, node: taken)
    timeouts.wait(0.0, "root", "m")
    for at in range(1, 4):
        taken += LEAST_BYTES
        assert timeouts.over(at * PATIENCE_S) == []
    taken += LEAST_BYTES - 1
    assert timeouts.next_timer() == 4 * PATIENCE_S
    assert timeouts.over(4 * PATIENCE_S) == [("root", "m")]
    assert timeouts.over(9 * PATIENCE_S) == []
