"""Timeouts for nodes that neither accept a replica nor send a requested checkpoint."""

from __future__ import annotations

from fog_common.runtime.machine import RunOp, SaveCheckpoint
from fog_common.runtime.replicas.timeouts import MIN_PROGRESS_BYTES, TIMEOUT_S, ProgressTimeouts
from support.endpoints import unacked_messages
from support.scripted_hosts import ScriptedHosts, moved_peer, peer

ROOT, LEAF, NEAR = peer("root", "n"), peer("leaf-0", "m"), peer("near", "k")
CHECKPOINT_SCRIPT = {
    "Started": [SaveCheckpoint(1), RunOp("op", {}, ("a",))],
    "OpCompleted a": [SaveCheckpoint(2), RunOp("op", {}, ("b",))],
    "OpCompleted b": [SaveCheckpoint(3)],
}


def fleet() -> ScriptedHosts:
    return ScriptedHosts({"root": CHECKPOINT_SCRIPT, "leaf-0": {}, "near": {}}, ROOT, LEAF, NEAR, nodes=("n", "m", "k"))


def test_a_replica_holder_that_never_answers_stops_no_job():
    net = fleet()
    net.publish_placement(buddies={"root": "m"})
    net.partitioned = {"m"}
    net.finish_writes()
    host = net.hosts["n"]
    net.advance(TIMEOUT_S / 2)
    net.publish_placement(buddies={"root": "m"})  # tables make the wait no longer
    assert host.root_safe_label == -1
    net.advance(TIMEOUT_S / 2 + 1)
    assert host.root_safe_label == 1
    assert host.problems == ("m holds no replicas of root's checkpoints: it does not accept them",)
    assert host.task_states(net.now)[0].refusing_holders == ("m",)
    net.finish_op()
    net.finish_writes()
    assert host.root_safe_label == 2, "the next checkpoint does not wait at all"
    net.partitioned = set()
    net.advance(40.0)
    net.finish_writes()
    assert (host.problems, host.task_states(net.now)[0].refusing_holders) == ((), ())
    net.finish_op()
    assert net.finish_writes("n") == ["n root 3"] and host.root_safe_label == 2, "it is a replica holder again"
    assert net.finish_writes("m") == ["m root 3 copy"] and host.root_safe_label == 3


def test_time_without_a_connection_does_not_count():
    net = fleet()
    net.publish_placement(buddies={"root": "m"})
    net.partitioned, host = {"m"}, net.hosts["n"]
    net.finish_writes()
    host.on_disconnected(net.now)
    net.advance(10 * TIMEOUT_S)
    host.on_connected(net.now)
    net.advance(TIMEOUT_S - 1)
    assert host.root_safe_label == -1
    net.advance(2)
    assert host.root_safe_label == 1


def test_a_checkpoint_that_its_node_does_not_send_comes_from_the_replica_holder():
    net = fleet()
    net.publish_placement(buddies={"root": "m"})
    net.finish_writes()
    net.partitioned = {"n"}
    here = moved_peer(ROOT, "k", 2)
    net.publish_placement(here, LEAF, NEAR, buddies={"root": "m"}, fetch={"root": "n"}, places={"n": ("s", "edge")})
    net.advance(TIMEOUT_S + 1)
    net.finish_writes()
    assert net.running_tasks("k") == ["near", "root"]
    assert net.hosts["k"]._host_state.tasks["root"].checkpoint_label == 1
    assert net.hosts["k"].problems == ()


def test_a_task_starts_afresh_only_if_every_node_reports_no_checkpoint():
    """The replica holder has none, and the node that has one is silent: it is asked again, and a newer table changes
    nothing.
    """
    net = fleet()
    net.publish_placement()
    net.finish_writes()
    net.partitioned = {"n"}
    table = {"buddies": {"root": "m"}, "fetch": {"root": "n"}, "places": {"n": ("s", "edge")}}
    net.publish_placement(moved_peer(ROOT, "k", 2), LEAF, NEAR, **table)
    for _ in range(3):
        net.advance(TIMEOUT_S + 1)
        net.publish_placement(**table)
        assert net.running_tasks("k") == ["near"]
    assert net.hosts["k"].problems == ("n does not send the latest checkpoint of root",)
    net.partitioned = set()
    net.advance(TIMEOUT_S + 1)
    net.finish_writes()
    assert net.hosts["k"]._host_state.tasks["root"].checkpoint_label == 1


def test_repeated_fetches_of_a_checkpoint_leave_one_reply_in_flight():
    net = fleet()
    net.publish_placement(buddies={"root": "m"})
    net.finish_writes()
    table = {"fetch": {"root": "m"}, "places": {"m": ("s", "edge")}}
    net.frames_in_flight = []
    for view in range(2, 12):
        net.publish_placement(moved_peer(ROOT, "k", view), LEAF, NEAR, **table)
        for route, payload in [each for each in net.frames_in_flight if each[0].target == "m"]:
            net.hosts["m"].on_frame(net.now, route, payload)
        net.settle()
    assert len(unacked_messages(net.hosts["m"].endpoint)) == 1


def test_a_transfer_with_too_little_progress_times_out():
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
