"""RollBack: a task returns to an older checkpoint, and its later work is undone in memory, on disk and in its replicas."""

from __future__ import annotations

import random
from typing import Any

import pytest

from fog_common.runtime.host.garbage_collection import collect_garbage
from fog_common.runtime.machine import (
    CloseRound,
    Command,
    Delivered,
    Finish,
    Handle,
    Ref,
    RollBack,
    RoundRecord,
    RunOp,
    SaveCheckpoint,
    Send,
)
from support.few import tiered_cases
from support.scripted_hosts import ScriptedHosts, ScriptedMachine, TextMessage, gone_peer, moved_peer, peer

ROOT, LEAF, NEAR = peer("root", "n"), peer("leaf", "m"), peer("near", "n")


class Holder(ScriptedMachine):
    """Has the value of an op in its state, and its name from the beginning on."""

    ref: Ref | None = Handle("x")


Script = dict[str, list[Command]]


def scripted_hosts(
    root: Script | None = None, leaf: Script | None = None, near: Script | None = None, lockstep: bool = False
) -> ScriptedHosts:
    return ScriptedHosts(
        {"root": root or {}, "leaf": leaf or {}, "near": near or {}}, ROOT, LEAF, NEAR, lockstep=lockstep
    )


def deliver(net: ScriptedHosts, task: str, *words: str) -> None:
    """Messages to a task of node n or m; each is one step, and its checkpoints are written."""
    host = next(host for host in net.hosts.values() if task in host._host_state.tasks)
    for word in words:
        host._host_state.post(task, Delivered("near", TextMessage(word)))
        host.on_timer(net.now)
        net.settle()


def checkpoint_script(*labels: int) -> Script:
    """Orders to save by `word LABEL`, and to go back by `word back LABEL`."""
    return {f"word {label}": [SaveCheckpoint(label)] for label in labels} | {
        f"word back {label}": [RollBack(label, "leaf lost steps")] for label in (-1, *labels)
    }


def labels(net: ScriptedHosts, node: str, task: str) -> tuple[tuple[int, ...], tuple[int, ...]]:
    """Labels that the host knows of, and those on the disk."""
    return net.checkpoint_indexes[node].labels(task), net.disks[node].load().labels(task)


def restart(net: ScriptedHosts, node: str, **table: Any) -> None:
    """The process on that node dies and is there again."""
    view = net.view + 1
    net.boot(node, incarnation=view)
    net.publish_placement(
        *(moved_peer(task, node, view, view) if task.node == node else task for task in net.peers), **table
    )


# -- one task ------------------------------------------------------------------------------


def test_a_rollback_restores_the_newest_checkpoint_up_to_the_label_with_a_reason():
    net = scripted_hosts(leaf=checkpoint_script(1, 4, 6))
    net.publish_placement(buddies={"leaf": "n"})
    for word in ("1", "4"):
        deliver(net, "leaf", word)
        net.finish_writes()
    assert labels(net, "n", "leaf") == ((1, 4), (1, 4))
    net.machine_of("leaf").scripts["leaf"]["word back 3"] = [
        RollBack(3, "near lost steps"),
        Send("near", TextMessage("behind it")),
    ]
    deliver(net, "leaf", "back 3")
    assert net.received_by("leaf") == ["Started", "word 1", "Restored 1 near lost steps"]
    assert net.finish_writes() == ["m leaf 1", "n leaf 1 copy"]
    for node in ("m", "n"):
        assert labels(net, node, "leaf") == ((1,), (1,)), "what lies above the label is forgotten"
    assert "word behind it" not in net.received_by("near")
    restart(net, "m")
    assert net.received_by("leaf") == ["Started", "word 1", "Restored 1"], "after a crash there is no reason"


def test_a_rollback_before_all_checkpoints_restarts_the_task_durably():
    net = scripted_hosts(leaf=checkpoint_script(4, 5))
    net.publish_placement(buddies={"leaf": "n"})
    deliver(net, "leaf", "4")
    net.finish_writes()
    deliver(net, "leaf", "back -1")
    assert net.received_by("leaf") == ["Started"]
    assert net.finish_writes() == ["m leaf -1", "n leaf -1 copy"]
    assert labels(net, "m", "leaf") == labels(net, "n", "leaf") == ((-1,), (-1,))
    restart(net, "m")
    assert net.received_by("leaf") == ["Started"]
    net.publish_placement(ROOT, moved_peer(LEAF, "n", net.view + 1), NEAR)
    assert net.received_by("leaf") == ["Started"]
    deliver(net, "leaf", "5")
    net.finish_writes()
    assert net.checkpoint_indexes["n"].labels("leaf") == (-1, 5)


def test_a_rollback_discards_the_old_instances_ops_and_unsent_messages():
    steps: list[Command] = [
        RunOp("op", {}, ("a",)),
        RunOp("op", {}, ("b",)),
        SaveCheckpoint(2),
        Send("near", TextMessage("held")),
        Send("leaf", TextMessage("held")),
    ]
    net = scripted_hosts(
        root={**checkpoint_script(1), "word on": steps, "OpCompleted a": [Send("near", TextMessage("a"))]}
    )
    net.publish_placement()
    deliver(net, "root", "1")
    net.finish_writes()
    net.partitioned.add("m")
    net.hosts["n"]._outbound.perform(
        0.0, net.hosts["n"]._host_state.tasks["root"], Send("leaf", TextMessage("on its way"))
    )
    deliver(net, "root", "on", "back 1")
    net.finish_op()
    net.finish_op()
    net.finish_writes()
    net.partitioned.clear()
    for _ in range(10):
        net.advance(10.0)
    assert net.received_by("root") == ["Started", "word 1", "Restored 1 leaf lost steps"]
    assert (net.received_by("near"), net.received_by("leaf")) == (["Started"], ["Started"])


def test_a_message_for_a_silent_task_is_undone_with_its_sender():
    net = scripted_hosts(root={**checkpoint_script(1), "word on": [Send("leaf", TextMessage("undone"))]})
    net.publish_placement()
    deliver(net, "root", "1")
    net.finish_writes()
    net.partitioned.add("m")
    net.publish_placement(ROOT, gone_peer(LEAF), NEAR)
    deliver(net, "root", "on", "back 1")
    net.partitioned.clear()
    net.publish_placement(ROOT, LEAF, NEAR)
    net.finish_writes()
    net.advance(30.0)
    assert "word undone" not in net.received_by("leaf")


# -- checkpoints on their way to the disk --------------------------------------------------------


@pytest.mark.parametrize("begun", [False, True], ids=["it waited", "it was being written"])
def test_an_unfinished_checkpoint_above_the_label_does_not_come_back(begun: bool):
    net = scripted_hosts(
        leaf={**checkpoint_script(1, 2, 3), "Restored 1 leaf lost steps": [Send("near", TextMessage("I am back"))]}
    )
    net.publish_placement(buddies={"leaf": "n"})
    deliver(net, "leaf", "1")
    net.finish_writes()
    deliver(net, "leaf", "2")
    ((node, persist),) = net.persists
    if begun:
        net.persists.clear()
        net.disks[node].write(persist.record, False, net.hosts[node].refs.blobs.get)
    deliver(net, "leaf", "back 1")
    assert "word I am back" not in net.received_by("near"), "the disk may still have the newer checkpoint"
    if begun:
        net.hosts[node].on_persisted(net.now, persist.record, False)
        net.settle()
        assert net.checkpoint_indexes["m"].labels("leaf") == (1,)
    assert net.finish_writes() == ["m leaf 1", "n leaf 1 copy"]
    assert "word I am back" in net.received_by("near")
    assert labels(net, "m", "leaf") == labels(net, "n", "leaf") == ((1,), (1,))
    assert net.hosts["m"]._host_state.undone_writes == []
    restart(net, "m")
    assert net.received_by("leaf")[-1] == "Restored 1"


def test_a_checkpoint_just_replaced_on_disk_is_not_restored():
    keep: list[Command] = [SaveCheckpoint(1), Send("near", TextMessage("saved"))]
    net = scripted_hosts(
        leaf={
            **checkpoint_script(2, 3),
            "word make": [RunOp("make", {}, ("make",), into={"out": Handle("x")})],
            "OpCompleted make": keep,
            "word back": [RollBack(1)],
        }
    )
    net.machine_type = Holder
    net.boot("m")
    net.publish_placement()
    deliver(net, "leaf", "make")
    net.finish_op()
    net.finish_writes()
    net.machine_of("leaf").ref = None  # type: ignore[attr-defined]
    deliver(net, "leaf", "2")
    net.finish_writes()
    deliver(net, "leaf", "3")
    host, (_, persist) = net.hosts["m"], net.persists[0]
    collect_garbage(host._host_state)
    net.disks["m"].write(persist.record, False, host.refs.blobs.get)  # its end is not reported yet
    assert net.checkpoint_indexes["m"].labels("leaf") == (1, 2)
    deliver(net, "leaf", "back")
    assert net.received_by("leaf") == ["Started"]


def test_finishing_an_undone_write_does_not_release_messages_of_the_same_label():
    net = scripted_hosts(
        leaf={**checkpoint_script(1), "word 2": [SaveCheckpoint(2), Send("near", TextMessage("saved 2"))]}
    )
    net.publish_placement()
    deliver(net, "leaf", "1")
    net.finish_writes()
    deliver(net, "leaf", "2")
    old = net.persists.pop()[1]
    deliver(net, "leaf", "back 1", "2")
    net.hosts["m"].on_persisted(net.now, old.record, False)
    net.settle()
    assert "word saved 2" not in net.received_by("near")
    assert net.finish_writes() == ["m leaf 1", "m leaf 2"]
    assert net.received_by("near").count("word saved 2") == 1


def test_a_rollback_can_restore_a_checkpoint_that_is_still_being_written():
    net = scripted_hosts(
        leaf={**checkpoint_script(1, 2, 3), "word both": [SaveCheckpoint(2), Send("near", TextMessage("saved 2"))]}
    )
    net.publish_placement()
    deliver(net, "leaf", "1", "both", "3", "back 2")
    assert net.received_by("leaf") == ["Started", "word 1", "word both", "Restored 2 leaf lost steps"]
    net.finish_writes()
    assert labels(net, "m", "leaf") == ((1, 2), (1, 2))
    assert net.received_by("near") == ["Started", "word saved 2"]


def test_a_crash_before_a_rollback_is_durable_resumes_from_the_newer_checkpoint():
    net = scripted_hosts(
        leaf={**checkpoint_script(1, 2), "Restored 1 leaf lost steps": [Send("near", TextMessage("I am back"))]}
    )
    net.publish_placement()
    deliver(net, "leaf", "1", "2")
    net.finish_writes()
    deliver(net, "leaf", "back 1")
    restart(net, "m")
    assert net.received_by("leaf") == ["Started", "word 1", "word 2", "Restored 2"]
    assert "word I am back" not in net.received_by("near")


@pytest.mark.parametrize("label", [1, 2, 9])
def test_a_rollback_after_a_checkpoint_is_repeated_after_a_crash_if_it_goes_back(label: int):
    net = scripted_hosts(leaf={**checkpoint_script(1), "word 2": [SaveCheckpoint(2), RollBack(label, "why")]})
    net.publish_placement()
    deliver(net, "leaf", "1")
    net.finish_writes()
    deliver(net, "leaf", "2")
    persist = net.persists[0][1]
    net.disks["m"].write(persist.record, False, net.hosts["m"].refs.blobs.get)
    restart(net, "m")
    assert net.received_by("leaf")[1:] == (
        ["word 1", "Restored 1 why"] if label == 1 else ["word 1", "word 2", "Restored 2"]
    )


@pytest.mark.parametrize("lockstep", [False, True])
@pytest.mark.parametrize("seed", tiered_cases(range(40), 5, 20))
def test_task_disk_and_replica_agree_after_random_checkpoints_rollbacks_and_crashes(seed: int, lockstep: bool):
    """The words that a task has heard are its state; those before a label are always the same, so the state says where
    it stands.
    """
    rng = random.Random(seed)
    net = scripted_hosts(leaf=checkpoint_script(*range(30)), lockstep=lockstep)
    net.publish_placement(buddies={"leaf": "n"})
    newest, at = -1, -1
    for _ in range(60):
        match rng.randrange(6):
            case 0 | 1 if at < 29:
                at += 1
                deliver(net, "leaf", str(at))
            case 2:
                back = rng.randrange(-1, at + 2) if at < 28 else at
                deliver(net, "leaf", f"back {back}")
                at = current_label(net)
                assert at <= back
            case 3 | 4 if net.persists:
                node, persist = net.persists.pop(0)
                if net.hosts[node].should_persist(persist):
                    net.disks[node].write(persist.record, persist.replica, net.hosts[node].refs.blobs.get)
                    net.hosts[node].on_persisted(net.now, persist.record, persist.replica)
                    newest = newest if persist.replica else persist.record.label
                    net.settle()
            case 5 if rng.random() < 0.3:
                restart(net, "m", buddies={"leaf": "n"})
                at = current_label(net)
                assert at == newest
    net.finish_writes()
    assert net.hosts["m"]._host_state.undone_writes == []
    for node in ("m", "n"):
        known, on_disk = labels(net, node, "leaf")
        assert known == on_disk and (known[-1:] == (at,) or (at == -1 and not known))


def current_label(net: ScriptedHosts) -> int:
    """Label of the checkpoint with which the task `leaf` is level."""
    words = [int(word.split()[1]) for word in net.received_by("leaf") if word.startswith("word")]
    assert words == list(range(len(words))), "no step is missing, and none is there twice"
    return len(words) - 1


# -- the root ------------------------------------------------------------------------------


def test_a_rollback_of_the_root_lowers_the_safe_label_on_every_host():
    """Otherwise an answer to a round that is open again is dropped as one that the root has saved."""
    root: Script = {
        **checkpoint_script(5, 6, 9),
        "Restored 5 leaf lost steps": [Send("leaf", TextMessage("again"))],
        "word six": [SaveCheckpoint(6), Send("leaf", TextMessage("thanks"))],
    }
    net = scripted_hosts(root=root, leaf={"word again": [Send("root", TextMessage("six"), keep=6)]})
    net.publish_placement()
    for word in ("5", "9"):
        deliver(net, "root", word)
        net.finish_writes()
    deliver(net, "near", "")
    net.hosts["n"]._outbound.perform(0.0, net.hosts["n"]._host_state.tasks["near"], Send("leaf", TextMessage("hello")))
    net.settle()
    assert [host.root_safe_label for host in net.hosts.values()] == [9, 9]
    deliver(net, "root", "back 5")
    assert net.hosts["n"].root_safe_label == -1
    net.finish_writes("n")
    assert net.received_by("root") == ["Started", "word 5", "Restored 5 leaf lost steps", "word six"]
    assert [host.root_safe_label for host in net.hosts.values()] == [6, 6]


def test_a_message_from_before_a_rollback_does_not_raise_the_safe_label():
    net = scripted_hosts(root=checkpoint_script(5, 9))
    net.publish_placement()
    for word in ("5", "9"):
        deliver(net, "root", word)
        net.finish_writes()
    net.frames_in_flight = []
    net.hosts["n"]._outbound.perform(0.0, net.hosts["n"]._host_state.tasks["near"], Send("leaf", TextMessage("late")))
    net.settle()
    late, net.frames_in_flight = net.frames_in_flight, None
    deliver(net, "root", "back 5")
    net.finish_writes()
    net.hosts["n"]._outbound.perform(0.0, net.hosts["n"]._host_state.tasks["near"], Send("leaf", TextMessage("newer")))
    net.settle()
    assert net.hosts["m"].root_safe_label == 5
    for route, payload in late:
        net.hosts[route.target].on_frame(net.now, route, payload)
    net.settle()
    assert "word late" in net.received_by("leaf") and net.hosts["m"].root_safe_label == 5


def test_rounds_that_are_closed_again_are_reported_again():
    def close(number: int, updates: int) -> list[Command]:
        return [CloseRound(RoundRecord(number, 1.0, updates)), SaveCheckpoint(number)]

    again = {f"word again {n}": close(n, 2) for n in (3, 4)}
    net = scripted_hosts(
        root={**checkpoint_script(2), **{f"word {n}": close(n, 1) for n in (1, 2, 3, 4)}, **again}, lockstep=True
    )
    host = net.hosts["n"]

    def reported() -> list[tuple[int, int]]:
        (state,) = [state for state in host.task_states(net.now) if state.task == "root"]
        return [(record.round, record.updates) for record in state.history]

    net.publish_placement()
    deliver(net, "root", "1", "2", "3", "4")
    net.finish_writes()
    host.on_history_seen(4)
    assert reported() == []
    deliver(net, "root", "back 2", "again 3", "again 4")
    net.finish_writes()
    net.publish_placement(history_seen=4)
    assert reported() == [(1, 1), (2, 1), (3, 2)], "the coordinator has the round 3 that was undone"
    host.on_history_seen(3)
    assert reported() == [(4, 2)]
    host.on_history_seen(4)
    assert reported() == []


def test_a_finished_root_does_not_roll_back():
    net = scripted_hosts(
        root={
            **checkpoint_script(1),
            "word end": [Finish(why="done"), RollBack(1)],
            "stop": [RollBack(1), Finish(why="enough")],
        }
    )
    net.publish_placement()
    deliver(net, "root", "1")
    net.finish_writes()
    deliver(net, "root", "end")
    (state,) = [state for state in net.hosts["n"].task_states(net.now) if state.task == "root"]
    assert (state.finished, state.reason) == (True, "done")


# -- checkpoints that stay -----------------------------------------------------------------------


def test_lockstep_tasks_keep_checkpoints_from_just_before_the_roots_safe_label():
    """The copies of the root do not arrive for a while, and then its node is lost."""
    steps = range(1, 9)
    ready: dict[str, Script] = {task: checkpoint_script(*steps) for task in ("root", "leaf", "near")}
    net = scripted_hosts(**ready, lockstep=True)  # type: ignore[arg-type]
    replica_holders = {"root": "m", "leaf": "n"}
    net.publish_placement(buddies=replica_holders)
    for step in steps:
        for task in ready:
            deliver(net, task, str(step))
        net.finish_writes("n")
        if step <= 3:
            net.finish_writes()  # later ones wait for the disk of m, the replica holder of the root
            net.hosts["n"]._outbound.perform(
                0.0, net.hosts["n"]._host_state.tasks["near"], Send("leaf", TextMessage("hello"))
            )
            net.settle()
    assert net.hosts["n"].root_safe_label == 3
    assert labels(net, "n", "near") == ((2, 3, 4, 5, 6, 7, 8), (2, 3, 4, 5, 6, 7, 8))
    net.persists = [(node, persist) for node, persist in net.persists if not persist.replica]
    net.finish_writes()
    assert labels(net, "m", "leaf")[1][:3] == (2, 3, 4) and labels(net, "m", "leaf")[1][-1] == 8
    assert net.disks["m"].load().newest("root").label == 3  # type: ignore[union-attr]
    assert 3 in labels(net, "n", "leaf")[1], "the copies of a task stay as its own checkpoints do"
    net.publish_placement(moved_peer(ROOT, "m", 2), LEAF, NEAR)
    assert net.received_by("root")[-1] == "Restored 3"
    for task in ("leaf", "near"):
        deliver(net, task, "back 3")
        assert net.received_by(task)[-1] == "Restored 3 leaf lost steps"


@pytest.mark.parametrize("lockstep", [False, True])
def test_replicas_in_lockstep_skip_no_label_however_late_they_are(lockstep: bool):
    """Tasks whose nodes are lost together would begin at labels of which none is common."""
    net = scripted_hosts(leaf=checkpoint_script(*range(1, 9)), lockstep=lockstep)
    net.publish_placement(buddies={"leaf": "n"})
    for step in range(1, 6):
        deliver(net, "leaf", str(step))
        net.finish_writes("m")
    assert net.finish_writes() == [f"n leaf {step} copy" for step in ((1, 2, 3, 4, 5) if lockstep else (1, 5))]
    deliver(net, "leaf", "back 3")
    if lockstep:
        assert net.finish_writes() == ["m leaf 3", "n leaf 3 copy"]
        assert labels(net, "n", "leaf") == ((1, 2, 3), (1, 2, 3))
    deliver(net, "leaf", "4")
    assert net.finish_writes()[-1] == "n leaf 4 copy"


def test_a_task_that_moved_can_go_back_to_checkpoints_that_it_made_elsewhere():
    net = ScriptedHosts(
        {"root": {}, "leaf": checkpoint_script(*range(1, 9)), "near": {}},
        ROOT,
        LEAF,
        NEAR,
        nodes=("n", "m", "k"),
        lockstep=True,
    )
    net.publish_placement(buddies={"leaf": "n"})
    for step in range(1, 6):
        deliver(net, "leaf", str(step))
        net.finish_writes()
    net.partitioned.add("m")
    del net.hosts["m"]
    net.publish_placement(ROOT, moved_peer(LEAF, "k", 2), NEAR, fetch={"leaf": "n"})
    net.finish_writes()
    assert labels(net, "k", "leaf") == ((1, 2, 3, 4, 5), (1, 2, 3, 4, 5))
    assert net.received_by("leaf")[-1] == "Restored 5"
    deliver(net, "leaf", "back 2")
    assert net.received_by("leaf") == ["Started", "word 1", "word 2", "Restored 2 leaf lost steps"]


def test_tasks_outside_lockstep_keep_two_checkpoints():
    net = scripted_hosts(near=checkpoint_script(*range(1, 9)))
    net.publish_placement()
    for step in range(1, 9):
        deliver(net, "near", str(step))
        net.finish_writes()
    assert labels(net, "n", "near") == ((7, 8), (7, 8))
