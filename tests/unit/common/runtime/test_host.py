"""The host: placements, the checkpoint barrier, held messages, refusals, early messages and the event log."""

from __future__ import annotations

from fog_common.runtime.effects import Persist
from fog_common.runtime.machine import (
    Blob,
    Broadcast,
    Command,
    Delivered,
    Finish,
    Handle,
    RunOp,
    SaveCheckpoint,
    Send,
    SetTimer,
)
from fog_common.transfer.messages import TransferLimits
from fog_testkit.host_invariants import violated_invariants
from support.scripted_hosts import ScriptedHosts, TextMessage, gone_peer, moved_peer, peer

ROOT, LEAF, NEAR = peer("root", "n"), peer("leaf", "m"), peer("near", "n")


def scripted_hosts(
    root: dict[str, list[Command]] | None = None, leaf: dict[str, list[Command]] | None = None, **nodes: tuple[str, ...]
) -> ScriptedHosts:
    return ScriptedHosts({"root": root or {}, "leaf": leaf or {}, "near": {}}, ROOT, LEAF, NEAR, **nodes)


# -- placement -----------------------------------------------------------------------------


def test_a_task_starts_on_the_node_that_the_table_names():
    net = scripted_hosts()
    net.publish_placement()
    assert net.running_tasks("n") == ["near", "root"] and net.running_tasks("m") == ["leaf"]
    assert net.received_by("root") == ["Started"]
    assert "n listen near<m root<m" in net.effect_log and "m listen leaf<n" in net.effect_log


def test_an_older_or_equal_view_changes_nothing():
    net = scripted_hosts()
    net.publish_placement()
    net.view = 0
    net.publish_placement(ROOT, only=("n",))
    assert net.running_tasks("n") == ["near", "root"]


def test_a_restarted_peer_causes_left_then_joined_then_its_first_message():
    net = scripted_hosts(leaf={"Started": [Send("root", TextMessage("hello"))]})
    net.publish_placement()
    assert net.received_by("root") == ["Started", "word hello"]
    net.hosts["m"].take_effects()
    net.boot("m", incarnation=2)
    net.publish_placement(ROOT, moved_peer(LEAF, "m", 2, incarnation=2), NEAR)
    assert net.received_by("root") == ["Started", "word hello", "Left leaf", "Joined leaf", "word hello"]
    assert net.received_by("near") == ["Started", "Left leaf", "Joined leaf"]


def test_a_moved_task_stops_on_the_old_node_and_resumes_from_its_replica():
    net = scripted_hosts(root={"Started": [SaveCheckpoint(3)]})
    net.publish_placement(buddies={"root": "m"})
    assert net.finish_writes() == ["n root 3", "m root 3 copy"]
    net.publish_placement(moved_peer(ROOT, "m", 2), LEAF, NEAR)
    assert net.running_tasks("n") == ["near"] and net.running_tasks("m") == ["leaf", "root"]
    assert net.received_by("root") == ["Started", "Restored 3"]


def test_a_silent_task_keeps_running_and_receives_missed_messages_on_its_return():
    net = scripted_hosts(root={"Left leaf": [Send("leaf", TextMessage("while you were away"))]})
    net.publish_placement()
    net.partitioned.add("m")
    net.publish_placement(ROOT, gone_peer(LEAF), NEAR)
    assert net.running_tasks("m") == ["leaf"]
    net.partitioned.clear()
    net.publish_placement(ROOT, LEAF, NEAR)
    net.advance(30.0)
    assert "word while you were away" in net.received_by("leaf")
    assert net.received_by("root") == ["Started", "Left leaf", "Joined leaf"]


def test_kept_messages_are_resent_to_a_new_instance_until_the_root_checkpoints():
    root: dict[str, list[Command]] = {"word one": [SaveCheckpoint(1), Send("leaf", TextMessage("thanks"))]}
    net = scripted_hosts(root=root, leaf={"Started": [Send("root", TextMessage("one"), keep=1)]})
    net.publish_placement()
    assert net.received_by("root") == ["Started", "word one"]
    assert net.hosts["m"].spooled_bytes == 0  # a word has no blobs
    net.boot("n", incarnation=2)
    net.publish_placement(moved_peer(ROOT, "n", 2, 2), LEAF, moved_peer(NEAR, "n", 2, 2))
    assert net.received_by("root") == ["Started", "word one"], "the new instance hears it too"
    net.finish_writes()
    net.boot("n", incarnation=3)
    net.publish_placement(moved_peer(ROOT, "n", 3, 3), LEAF, moved_peer(NEAR, "n", 3, 3))
    assert net.received_by("root") == ["Started", "word one", "Restored 1"], (
        "the root has it in its checkpoint: it is not sent again"
    )


def test_the_job_ends_from_the_newest_checkpoint_if_the_table_says_stop():
    net = scripted_hosts(
        root={"Started": [SaveCheckpoint(2), RunOp("long", {}, ("a",))], "stop": [Finish(why="enough")]}
    )
    net.publish_placement()
    net.finish_writes()
    net.publish_placement(stop="enough")
    (state,) = [state for state in net.hosts["n"].task_states(net.now) if state.task == "root"]
    assert (state.finished, state.reason) == (True, "enough")
    assert net.received_by("root") == ["Started"], "its state is that of the checkpoint"
    assert net.results


# -- the checkpoint barrier ----------------------------------------------------------------------


def test_messages_after_a_checkpoint_are_sent_only_once_it_is_durable():
    orders: list[Command] = [
        Send("near", TextMessage("before")),
        SaveCheckpoint(1),
        Send("near", TextMessage("behind")),
        Broadcast("near", TextMessage("cast")),
        RunOp("op", {}, ("op",)),
    ]
    net = scripted_hosts(root={"Started": orders})
    net.publish_placement()
    assert net.received_by("near") == ["Started", "word before"]
    assert "n compute root op" in net.effect_log, "ops do not wait"
    net.finish_writes("n")
    assert net.received_by("near") == ["Started", "word before", "word behind", "word cast"]


def test_each_of_two_checkpoints_holds_back_the_messages_that_follow_it():
    net = scripted_hosts(
        root={
            "Started": [
                SaveCheckpoint(1),
                Send("near", TextMessage("one")),
                SaveCheckpoint(2),
                Send("near", TextMessage("two")),
            ]
        }
    )
    net.publish_placement()
    persist = net.persists.pop(0)[1]
    net.hosts["n"].on_persisted(0.0, persist.record, False)
    net.settle()
    assert net.received_by("near") == ["Started", "word one"]
    net.finish_writes()
    assert net.received_by("near") == ["Started", "word one", "word two"]


def test_a_checkpoint_holds_the_state_after_the_step_and_the_commands_behind_it():
    value, orders = Handle("x"), [RunOp("make", {}, ("make",), into={"out": Handle("x")})]
    net = scripted_hosts(
        root={
            "Started": orders,
            "OpCompleted make": [
                SaveCheckpoint(1),
                Send("near", TextMessage("behind")),
                SetTimer(9.0),
                RunOp("use", {"x": value}, ("use",)),
            ],
        }
    )
    net.publish_placement()
    net.finish_op(42)
    ((_, persist),) = net.persists
    assert isinstance(persist, Persist) and [type(blob) for blob in persist.record.blobs] == [Blob]
    net.disks["n"].write(
        persist.record, False, net.hosts["n"].refs.blobs.get
    )  # on the disk, and the process dies before it hears so
    net.boot("n", incarnation=2)
    net.publish_placement(moved_peer(ROOT, "n", 2, 2), LEAF, moved_peer(NEAR, "n", 2, 2))
    assert net.received_by("root") == ["Started", "OpCompleted make", "Restored 1"]
    assert net.received_by("near") == ["Started", "word behind"], "performed again"
    assert net.hosts["n"].next_timer() is not None
    (compute,) = [compute for _, compute in net.computes if compute.op == "use"]
    assert net.hosts["n"].refs.value("root", compute.refs["x"]) == 42


def test_a_root_checkpoint_is_safe_once_its_replica_is_on_disk():
    net = scripted_hosts(root={"Started": [SaveCheckpoint(5)]})
    net.publish_placement(buddies={"root": "m"})
    net.finish_writes("n")
    assert net.hosts["n"].root_safe_label == -1
    net.finish_writes("m")
    assert net.hosts["n"].root_safe_label == 5


def test_the_result_waits_for_the_replica_of_the_last_checkpoint():
    net = scripted_hosts(root={"Started": [SaveCheckpoint(5), Finish()]})
    net.publish_placement(buddies={"root": "m"})
    net.finish_writes("n")
    assert net.results == []
    net.finish_writes("m")
    assert net.results


def test_a_checkpoint_of_a_thousand_blobs_is_copied_and_its_result_leaves():
    blobs = {f"part{number}": Blob(f"~n-1-{number}", 50) for number in range(1000)}
    net = scripted_hosts(root={"Started": [SaveCheckpoint(5), Finish(dict(blobs))]})
    for blob in blobs.values():
        net.hosts["n"].refs.blobs.put(blob.digest, bytes(50))
    net.publish_placement(buddies={"root": "m"})
    assert net.finish_writes() == ["n root 5", "m root 5 copy"]
    assert net.hosts["n"].root_safe_label == 5
    assert net.results


def test_unsendable_messages_are_reported_once_and_others_are_still_sent():
    large = Blob("~n-1-1", 2000)
    orders = [SaveCheckpoint(5), Finish({"weights": large})]
    net = scripted_hosts(
        root={
            "Started": [
                Send("leaf", TextMessage("x" * 3000)),
                Send("leaf", TextMessage("y" * 3000)),
                Send("leaf", TextMessage("short")),
            ],
            "word go": orders,
        }
    )
    host = net.hosts["n"]
    host.refs.blobs.put(large.digest, bytes(2000))
    host.endpoint.set_limits(TransferLimits(max_body_bytes=1000, max_blob_bytes=1000))
    net.publish_placement(buddies={"root": "m"})
    assert net.received_by("leaf") == ["Started", "word short"]
    (reason,) = host.outbox.send_errors.values()
    assert reason.startswith("root cannot send TextMessage to leaf: message body is 3") and "limit 1000 B" in reason
    host.outbox.send_errors.clear()
    host._host_state.post("root", Delivered("near", TextMessage("go")))
    net.advance(1.0)
    assert net.finish_writes() == ["n root 5"]
    assert host.root_safe_label == 5, "without a copy, the checkpoint on this disk has to do"
    (reason,) = host.outbox.send_errors.values()
    assert reason.startswith("root cannot send its state to m: blob is 2000 B")
    assert any(reason.encode() in frame for frame in net.results), "the job fails with it instead of waiting for ever"


# -- what comes in -------------------------------------------------------------------------


def test_a_message_of_a_newer_view_waits_for_the_table():
    net = scripted_hosts(leaf={"Joined near": [Send("root", TextMessage("from view 2"))]})
    net.publish_placement(ROOT, LEAF, gone_peer(NEAR))
    net.publish_placement(ROOT, LEAF, NEAR, only=("m",))
    assert net.received_by("root") == ["Started"] and net.hosts["n"].backlog == 1
    net.view = 1
    net.publish_placement(ROOT, LEAF, NEAR, only=("n",))
    assert net.received_by("root") == ["Started", "Joined near", "word from view 2"] and net.hosts["n"].backlog == 0


def test_a_message_of_an_older_view_is_refused():
    net = scripted_hosts(root={"Left near": [Send("leaf", TextMessage("late"))]})
    net.publish_placement()
    net.partitioned.add("m")
    net.publish_placement(ROOT, LEAF, gone_peer(NEAR), only=("n",))  # the message of view 2 is lost on its way
    net.publish_placement(ROOT, LEAF, NEAR, only=("m",))
    net.partitioned.clear()
    net.advance(30.0)
    assert net.hosts["m"].counters["rejected_stale_view_total"] >= 1
    assert "word late" not in net.received_by("leaf")


def test_a_message_from_a_task_that_has_moved_is_refused():
    other = peer("other", "m")
    net = ScriptedHosts(
        {"root": {}, "leaf": {"word go": [Send("root", TextMessage("stray"))]}, "other": {}}, ROOT, LEAF, other
    )
    net.publish_placement()
    net.publish_placement(ROOT, moved_peer(LEAF, "o", 2), other, only=("n",))
    net.view = 1
    net.publish_placement(ROOT, LEAF, other, only=("m",))
    host = net.hosts["m"]
    leaf = host._host_state.tasks["leaf"]
    host._outbound.perform(0.0, leaf, Send("root", TextMessage("stray")))
    net.advance(1.0)
    assert net.hosts["n"].counters["rejected_not_placed_total"] >= 1
    assert net.received_by("root") == ["Started", "Left leaf", "Joined leaf"]


def test_a_local_message_waits_until_its_receiver_has_fetched_its_checkpoint():
    net = ScriptedHosts(
        {"root": {}, "near": {"Joined root": [Send("root", TextMessage("early"))]}}, peer("root", "m"), NEAR
    )
    net.publish_placement()
    net.partitioned.add("m")  # who has the checkpoint does not answer yet
    net.publish_placement(moved_peer(peer("root", "m"), "n", 2), NEAR, fetch={"root": "m"}, places={"m": ("s", "edge")})
    assert net.running_tasks("n") == ["near"] and net.hosts["n"].backlog == 1
    net.partitioned.clear()
    net.advance(30.0)
    assert net.received_by("root") == ["Started", "word early"] and net.hosts["n"].backlog == 0


# -- the log of stimuli --------------------------------------------------------------------


def test_recent_events_are_filtered_by_task_and_bounded():
    net = scripted_hosts(root={"Started": [SaveCheckpoint(1)]})
    net.publish_placement()
    net.finish_writes()
    events = list(net.hosts["n"].recent_events("root"))
    assert [line.split()[1] for line in events] == ["placement", "Started", "persisted"]
    assert not any(" near" in line for line in events)
    for _ in range(300):
        net.hosts["n"].on_disconnected(1.0)
    assert len(list(net.hosts["n"].recent_events())) == 200


def test_validate_reports_a_spool_that_was_not_trimmed():
    net = scripted_hosts(leaf={"Started": [Send("root", TextMessage("one"), keep=1)]})
    net.publish_placement()
    host = net.hosts["m"]
    assert violated_invariants(host) == []
    host._host_state.root_safe_label = 4
    assert violated_invariants(host) == ["leaf: its spool holds what the root has saved (up to 4)"]
