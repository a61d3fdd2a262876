"""Other nodes that owe a task something and keep silent: nobody waits for them for ever."""

from __future__ import annotations

from fog_common.runtime.machine import RunOp, SaveCheckpoint
from fog_common.runtime.replicas.timeouts import MIN_PROGRESS_BYTES, TIMEOUT_S, ProgressTimeouts
from support.endpoints import unacked_messages
from support.scripted_hosts import ScriptedHosts, moved_peer, peer

ROOT, LEAF, NEAR = peer("root", "n"), peer("leaf-0", "m"), peer("near", "k")
SAVES = {
    "Started": [SaveCheckpoint(1), RunOp("op", {}, ("a",))],
    "Ran a": [SaveCheckpoint(2), RunOp("op", {}, ("b",))],
    "Ran b": [SaveCheckpoint(3)],
}


def fleet() -> ScriptedHosts:
    return ScriptedHosts({"root": SAVES, "leaf-0": {}, "near": {}}, ROOT, LEAF, NEAR, nodes=("n", "m", "k"))


def test_a_buddy_that_never_answers_stops_no_job():
    puppets = fleet()
    puppets.publish_placement(buddies={"root": "m"})
    puppets.partitioned = {"m"}
    puppets.finish_writes()
    host = puppets.hosts["n"]
    puppets.advance(TIMEOUT_S / 2)
    puppets.publish_placement(buddies={"root": "m"})  # tables make the wait no longer
    assert host.root_safe_label == -1
    puppets.advance(TIMEOUT_S / 2 + 1)
    assert host.root_safe_label == 1
    assert host.problems == ("m holds no replicas of root's checkpoints: it does not accept them",)
    assert host.task_states(puppets.now)[0].refusing_holders == ("m",)
    puppets.finish_op()
    puppets.finish_writes()
    assert host.root_safe_label == 2, "the next Save does not wait at all"
    puppets.partitioned = set()
    puppets.advance(40.0)
    puppets.finish_writes()
    assert (host.problems, host.task_states(puppets.now)[0].refusing_holders) == ((), ())
    puppets.finish_op()
    assert puppets.finish_writes("n") == ["n root 3"] and host.root_safe_label == 2, "it is a buddy again"
    assert puppets.finish_writes("m") == ["m root 3 copy"] and host.root_safe_label == 3


def test_time_without_a_connection_does_not_count():
    puppets = fleet()
    puppets.publish_placement(buddies={"root": "m"})
    puppets.partitioned, host = {"m"}, puppets.hosts["n"]
    puppets.finish_writes()
    host.on_disconnected(puppets.now)
    puppets.advance(10 * TIMEOUT_S)
    host.on_connected(puppets.now)
    puppets.advance(TIMEOUT_S - 1)
    assert host.root_safe_label == -1
    puppets.advance(2)
    assert host.root_safe_label == 1


def test_a_save_that_its_node_does_not_send_comes_from_the_buddy():
    puppets = fleet()
    puppets.publish_placement(buddies={"root": "m"})
    puppets.finish_writes()
    puppets.partitioned = {"n"}
    here = moved_peer(ROOT, "k", 2)
    puppets.publish_placement(here, LEAF, NEAR, buddies={"root": "m"}, fetch={"root": "n"}, places={"n": ("s", "edge")})
    puppets.advance(TIMEOUT_S + 1)
    puppets.finish_writes()
    assert puppets.running_tasks("k") == ["near", "root"]
    assert puppets.hosts["k"]._host_state.tasks["root"].checkpoint_label == 1
    assert puppets.hosts["k"].problems == ()


def test_a_task_begins_anew_only_if_everybody_says_that_there_is_no_save():
    """The buddy has none, and the node that has one is silent: it is asked again, and a newer table changes nothing."""
    puppets = fleet()
    puppets.publish_placement()
    puppets.finish_writes()
    puppets.partitioned = {"n"}
    table = {"buddies": {"root": "m"}, "fetch": {"root": "n"}, "places": {"n": ("s", "edge")}}
    puppets.publish_placement(moved_peer(ROOT, "k", 2), LEAF, NEAR, **table)
    for _ in range(3):
        puppets.advance(TIMEOUT_S + 1)
        puppets.publish_placement(**table)
        assert puppets.running_tasks("k") == ["near"]
    assert puppets.hosts["k"].problems == ("n does not send the latest checkpoint of root",)
    puppets.partitioned = set()
    puppets.advance(TIMEOUT_S + 1)
    puppets.finish_writes()
    assert puppets.hosts["k"]._host_state.tasks["root"].checkpoint_label == 1


def test_who_asks_again_and_again_for_a_save_has_one_answer_on_its_way():
    puppets = fleet()
    puppets.publish_placement(buddies={"root": "m"})
    puppets.finish_writes()
    table = {"fetch": {"root": "m"}, "places": {"m": ("s", "edge")}}
    puppets.frames_in_flight = []
    for view in range(2, 12):
        puppets.publish_placement(moved_peer(ROOT, "k", view), LEAF, NEAR, **table)
        for route, payload in [each for each in puppets.frames_in_flight if each[0].target == "m"]:
            puppets.hosts["m"].on_frame(puppets.now, route, payload)
        puppets.settle()
    assert len(unacked_messages(puppets.hosts["m"].endpoint)) == 1


def test_who_gets_on_too_slowly_is_waited_for_no_longer():
    taken = 0
    timeouts = ProgressTimeouts(lambda task, node: taken)
    timeouts.start(0.0, "root", "m")
    for at in range(1, 4):
        taken += MIN_PROGRESS_BYTES
        assert timeouts.take_expired(at * TIMEOUT_S) == []
    taken += MIN_PROGRESS_BYTES - 1
    assert timeouts.next_timer() == 4 * TIMEOUT_S
    assert timeouts.take_expired(4 * TIMEOUT_S) == [("root", "m")]
    assert timeouts.take_expired(9 * TIMEOUT_S) == []
