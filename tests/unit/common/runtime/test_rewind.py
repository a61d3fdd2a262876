"""The command Rewind: a task goes back to an older Save; what it did since is undone here, on the disk and at the buddy."""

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


Orders = dict[str, list[Command]]


def puppets(
    root: Orders | None = None, leaf: Orders | None = None, near: Orders | None = None, lockstep: bool = False
) -> ScriptedHosts:
    return ScriptedHosts(
        {"root": root or {}, "leaf": leaf or {}, "near": near or {}}, ROOT, LEAF, NEAR, lockstep=lockstep
    )


def say(net: ScriptedHosts, task: str, *words: str) -> None:
    """Messages to a task of node n or m; each is one step, and its Saves are written."""
    host = next(host for host in net.hosts.values() if task in host._host_state.tasks)
    for word in words:
        host._host_state.post(task, Delivered("near", TextMessage(word)))
        host.on_timer(net.now)
        net.settle()


def saves(*labels: int) -> Orders:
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


def test_a_task_goes_back_to_its_newest_save_at_or_below_the_label_and_hears_why():
    net = puppets(leaf=saves(1, 4, 6))
    net.publish_placement(buddies={"leaf": "n"})
    for word in ("1", "4"):
        say(net, "leaf", word)
        net.finish_writes()
    assert labels(net, "n", "leaf") == ((1, 4), (1, 4))
    net.machine_of("leaf").scripts["leaf"]["word back 3"] = [
        RollBack(3, "near lost steps"),
        Send("near", TextMessage("behind it")),
    ]
    say(net, "leaf", "back 3")
    assert net.received_by("leaf") == ["Started", "word 1", "Rewound 1 near lost steps"]
    assert net.finish_writes() == ["m leaf 1", "n leaf 1 copy"]
    for node in ("m", "n"):
        assert labels(net, node, "leaf") == ((1,), (1,)), "what lies above the label is forgotten"
    assert "word behind it" not in net.received_by("near")
    restart(net, "m")
    assert net.received_by("leaf") == ["Started", "word 1", "Rewound 1"], "after a crash there is no reason"


def test_without_a_save_below_the_label_a_task_begins_anew_and_stays_there_over_a_crash_and_a_move():
    net = puppets(leaf=saves(4, 5))
    net.publish_placement(buddies={"leaf": "n"})
    say(net, "leaf", "4")
    net.finish_writes()
    say(net, "leaf", "back -1")
    assert net.received_by("leaf") == ["Started"]
    assert net.finish_writes() == ["m leaf -1", "n leaf -1 copy"]
    assert labels(net, "m", "leaf") == labels(net, "n", "leaf") == ((-1,), (-1,))
    restart(net, "m")
    assert net.received_by("leaf") == ["Started"]
    net.publish_placement(ROOT, moved_peer(LEAF, "n", net.view + 1), NEAR)
    assert net.received_by("leaf") == ["Started"]
    say(net, "leaf", "5")
    net.finish_writes()
    assert net.checkpoint_indexes["n"].labels("leaf") == (-1, 5)


def test_what_the_old_instance_computed_and_had_in_hand_does_nothing():
    steps: list[Command] = [
        RunOp("op", {}, ("a",)),
        RunOp("op", {}, ("b",)),
        SaveCheckpoint(2),
        Send("near", TextMessage("held")),
        Send("leaf", TextMessage("held")),
    ]
    net = puppets(root={**saves(1), "word on": steps, "Ran a": [Send("near", TextMessage("a"))]})
    net.publish_placement()
    say(net, "root", "1")
    net.finish_writes()
    net.partitioned.add("m")
    net.hosts["n"]._outbound.perform(
        0.0, net.hosts["n"]._host_state.tasks["root"], Send("leaf", TextMessage("on its way"))
    )
    say(net, "root", "on", "back 1")
    net.finish_op()
    net.finish_op()
    net.finish_writes()
    net.partitioned.clear()
    for _ in range(10):
        net.advance(10.0)
    assert net.received_by("root") == ["Started", "word 1", "Rewound 1 leaf lost steps"]
    assert (net.received_by("near"), net.received_by("leaf")) == (["Started"], ["Started"])


def test_a_message_for_a_silent_task_is_undone_with_its_sender():
    net = puppets(root={**saves(1), "word on": [Send("leaf", TextMessage("undone"))]})
    net.publish_placement()
    say(net, "root", "1")
    net.finish_writes()
    net.partitioned.add("m")
    net.publish_placement(ROOT, gone_peer(LEAF), NEAR)
    say(net, "root", "on", "back 1")
    net.partitioned.clear()
    net.publish_placement(ROOT, LEAF, NEAR)
    net.finish_writes()
    net.advance(30.0)
    assert "word undone" not in net.received_by("leaf")


# -- Saves on their way to the disk --------------------------------------------------------


@pytest.mark.parametrize("begun", [False, True], ids=["it waited", "it was being written"])
def test_an_unfinished_save_above_the_label_does_not_come_back(begun: bool):
    net = puppets(leaf={**saves(1, 2, 3), "Rewound 1 leaf lost steps": [Send("near", TextMessage("I am back"))]})
    net.publish_placement(buddies={"leaf": "n"})
    say(net, "leaf", "1")
    net.finish_writes()
    say(net, "leaf", "2")
    ((node, persist),) = net.persists
    if begun:
        net.persists.clear()
        net.disks[node].write(persist.record, False, net.hosts[node].refs.blobs.get)
    say(net, "leaf", "back 1")
    assert "word I am back" not in net.received_by("near"), "the disk may still have the newer Save"
    if begun:
        net.hosts[node].on_persisted(net.now, persist.record, False)
        net.settle()
        assert net.checkpoint_indexes["m"].labels("leaf") == (1,)
    assert net.finish_writes() == ["m leaf 1", "n leaf 1 copy"]
    assert "word I am back" in net.received_by("near")
    assert labels(net, "m", "leaf") == labels(net, "n", "leaf") == ((1,), (1,))
    assert net.hosts["m"]._host_state.undone_writes == []
    restart(net, "m")
    assert net.received_by("leaf")[-1] == "Rewound 1"


def test_a_save_that_a_newer_one_has_just_replaced_on_the_disk_is_gone():
    keep: list[Command] = [SaveCheckpoint(1), Send("near", TextMessage("saved"))]
    net = puppets(
        leaf={
            **saves(2, 3),
            "word make": [RunOp("make", {}, ("make",), into={"out": Handle("x")})],
            "Ran make": keep,
            "word back": [RollBack(1)],
        }
    )
    net.machine_type = Holder
    net.boot("m")
    net.publish_placement()
    say(net, "leaf", "make")
    net.finish_op()
    net.finish_writes()
    net.machine_of("leaf").ref = None  # type: ignore[attr-defined]
    say(net, "leaf", "2")
    net.finish_writes()
    say(net, "leaf", "3")
    host, (_, persist) = net.hosts["m"], net.persists[0]
    collect_garbage(host._host_state)
    net.disks["m"].write(persist.record, False, host.refs.blobs.get)  # its end is not reported yet
    assert net.checkpoint_indexes["m"].labels("leaf") == (1, 2)
    say(net, "leaf", "back")
    assert net.received_by("leaf") == ["Started"]


def test_the_end_of_an_undone_save_does_not_let_go_what_waits_for_one_with_the_same_label():
    net = puppets(leaf={**saves(1), "word 2": [SaveCheckpoint(2), Send("near", TextMessage("saved 2"))]})
    net.publish_placement()
    say(net, "leaf", "1")
    net.finish_writes()
    say(net, "leaf", "2")
    old = net.persists.pop()[1]
    say(net, "leaf", "back 1", "2")
    net.hosts["m"].on_persisted(net.now, old.record, False)
    net.settle()
    assert "word saved 2" not in net.received_by("near")
    assert net.finish_writes() == ["m leaf 1", "m leaf 2"]
    assert net.received_by("near").count("word saved 2") == 1


def test_an_unfinished_save_at_or_below_the_label_is_where_the_task_goes_back_to():
    net = puppets(leaf={**saves(1, 2, 3), "word both": [SaveCheckpoint(2), Send("near", TextMessage("saved 2"))]})
    net.publish_placement()
    say(net, "leaf", "1", "both", "3", "back 2")
    assert net.received_by("leaf") == ["Started", "word 1", "word both", "Rewound 2 leaf lost steps"]
    net.finish_writes()
    assert labels(net, "m", "leaf") == ((1, 2), (1, 2))
    assert net.received_by("near") == ["Started", "word saved 2"]


def test_a_crash_before_the_disk_has_forgotten_begins_as_if_there_had_been_no_rewind():
    net = puppets(leaf={**saves(1, 2), "Rewound 1 leaf lost steps": [Send("near", TextMessage("I am back"))]})
    net.publish_placement()
    say(net, "leaf", "1", "2")
    net.finish_writes()
    say(net, "leaf", "back 1")
    restart(net, "m")
    assert net.received_by("leaf") == ["Started", "word 1", "word 2", "Rewound 2"]
    assert "word I am back" not in net.received_by("near")


@pytest.mark.parametrize("label", [1, 2, 9])
def test_a_rewind_behind_a_save_is_performed_again_after_a_crash_if_it_leads_elsewhere(label: int):
    net = puppets(leaf={**saves(1), "word 2": [SaveCheckpoint(2), RollBack(label, "why")]})
    net.publish_placement()
    say(net, "leaf", "1")
    net.finish_writes()
    say(net, "leaf", "2")
    persist = net.persists[0][1]
    net.disks["m"].write(persist.record, False, net.hosts["m"].refs.blobs.get)
    restart(net, "m")
    assert net.received_by("leaf")[1:] == (
        ["word 1", "Rewound 1 why"] if label == 1 else ["word 1", "word 2", "Rewound 2"]
    )


@pytest.mark.parametrize("lockstep", [False, True])
@pytest.mark.parametrize("seed", tiered_cases(range(40), 5, 20))
def test_in_any_order_of_saves_rewinds_writes_and_crashes_a_task_is_where_its_disk_and_its_buddy_say(
    seed: int, lockstep: bool
):
    """The words that a task has heard are its state; those before a label are always the same, so the state says where it stands."""
    rng = random.Random(seed)
    net = puppets(leaf=saves(*range(30)), lockstep=lockstep)
    net.publish_placement(buddies={"leaf": "n"})
    newest, at = -1, -1
    for _ in range(60):
        match rng.randrange(6):
            case 0 | 1 if at < 29:
                at += 1
                say(net, "leaf", str(at))
            case 2:
                back = rng.randrange(-1, at + 2) if at < 28 else at
                say(net, "leaf", f"back {back}")
                at = standing(net)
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
                at = standing(net)
                assert at == newest
    net.finish_writes()
    assert net.hosts["m"]._host_state.undone_writes == []
    for node in ("m", "n"):
        known, on_disk = labels(net, node, "leaf")
        assert known == on_disk and (known[-1:] == (at,) or (at == -1 and not known))


def standing(net: ScriptedHosts) -> int:
    """Label of the Save with which the task `leaf` is level."""
    words = [int(word.split()[1]) for word in net.received_by("leaf") if word.startswith("word")]
    assert words == list(range(len(words))), "no step is missing, and none is there twice"
    return len(words) - 1


# -- the root ------------------------------------------------------------------------------


def test_after_a_root_went_back_nobody_counts_on_its_undone_saves():
    """Otherwise an answer to a round that is open again is dropped as one that the root has saved."""
    root: Orders = {
        **saves(5, 6, 9),
        "Rewound 5 leaf lost steps": [Send("leaf", TextMessage("again"))],
        "word six": [SaveCheckpoint(6), Send("leaf", TextMessage("thanks"))],
    }
    net = puppets(root=root, leaf={"word again": [Send("root", TextMessage("six"), keep=6)]})
    net.publish_placement()
    for word in ("5", "9"):
        say(net, "root", word)
        net.finish_writes()
    say(net, "near", "")
    net.hosts["n"]._outbound.perform(0.0, net.hosts["n"]._host_state.tasks["near"], Send("leaf", TextMessage("hello")))
    net.settle()
    assert [host.root_safe_label for host in net.hosts.values()] == [9, 9]
    say(net, "root", "back 5")
    assert net.hosts["n"].root_safe_label == -1
    net.finish_writes("n")
    assert net.received_by("root") == ["Started", "word 5", "Rewound 5 leaf lost steps", "word six"]
    assert [host.root_safe_label for host in net.hosts.values()] == [6, 6]


def test_a_late_letter_from_before_the_root_went_back_does_not_count():
    net = puppets(root=saves(5, 9))
    net.publish_placement()
    for word in ("5", "9"):
        say(net, "root", word)
        net.finish_writes()
    net.frames_in_flight = []
    net.hosts["n"]._outbound.perform(0.0, net.hosts["n"]._host_state.tasks["near"], Send("leaf", TextMessage("late")))
    net.settle()
    late, net.frames_in_flight = net.frames_in_flight, None
    say(net, "root", "back 5")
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
    net = puppets(root={**saves(2), **{f"word {n}": close(n, 1) for n in (1, 2, 3, 4)}, **again}, lockstep=True)
    host = net.hosts["n"]

    def reported() -> list[tuple[int, int]]:
        (state,) = [state for state in host.task_states(net.now) if state.task == "root"]
        return [(record.round, record.updates) for record in state.history]

    net.publish_placement()
    say(net, "root", "1", "2", "3", "4")
    net.finish_writes()
    host.on_history_seen(4)
    assert reported() == []
    say(net, "root", "back 2", "again 3", "again 4")
    net.finish_writes()
    net.publish_placement(history_seen=4)
    assert reported() == [(1, 1), (2, 1), (3, 2)], "the coordinator has the round 3 that was undone"
    host.on_history_seen(3)
    assert reported() == [(4, 2)]
    host.on_history_seen(4)
    assert reported() == []


def test_a_root_that_is_done_or_stops_does_not_go_back():
    net = puppets(
        root={**saves(1), "word end": [Finish(why="done"), RollBack(1)], "stop": [RollBack(1), Finish(why="enough")]}
    )
    net.publish_placement()
    say(net, "root", "1")
    net.finish_writes()
    say(net, "root", "end")
    (state,) = [state for state in net.hosts["n"].task_states(net.now) if state.task == "root"]
    assert (state.finished, state.reason) == (True, "done")


# -- Saves that stay -----------------------------------------------------------------------


def test_tasks_in_lockstep_keep_their_saves_since_the_one_before_that_at_which_the_root_would_begin_again():
    """The copies of the root do not arrive for a while, and then its node is lost."""
    steps = range(1, 9)
    ready: dict[str, Orders] = {task: saves(*steps) for task in ("root", "leaf", "near")}
    net = puppets(**ready, lockstep=True)  # type: ignore[arg-type]
    replica_holders = {"root": "m", "leaf": "n"}
    net.publish_placement(buddies=replica_holders)
    for step in steps:
        for task in ready:
            say(net, task, str(step))
        net.finish_writes("n")
        if step <= 3:
            net.finish_writes()  # later ones wait for the disk of m, the buddy of the root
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
    assert 3 in labels(net, "n", "leaf")[1], "the copies of a task stay as its own Saves do"
    net.publish_placement(moved_peer(ROOT, "m", 2), LEAF, NEAR)
    assert net.received_by("root")[-1] == "Rewound 3"
    for task in ("leaf", "near"):
        say(net, task, "back 3")
        assert net.received_by(task)[-1] == "Rewound 3 leaf lost steps"


@pytest.mark.parametrize("lockstep", [False, True])
def test_copies_in_lockstep_skip_no_label_however_late_they_are(lockstep: bool):
    """Tasks whose nodes are lost together would begin at labels of which none is common."""
    net = puppets(leaf=saves(*range(1, 9)), lockstep=lockstep)
    net.publish_placement(buddies={"leaf": "n"})
    for step in range(1, 6):
        say(net, "leaf", str(step))
        net.finish_writes("m")
    assert net.finish_writes() == [f"n leaf {step} copy" for step in ((1, 2, 3, 4, 5) if lockstep else (1, 5))]
    say(net, "leaf", "back 3")
    if lockstep:
        assert net.finish_writes() == ["m leaf 3", "n leaf 3 copy"]
        assert labels(net, "n", "leaf") == ((1, 2, 3), (1, 2, 3))
    say(net, "leaf", "4")
    assert net.finish_writes()[-1] == "n leaf 4 copy"


def test_a_task_that_moved_can_go_back_to_saves_that_it_made_elsewhere():
    net = ScriptedHosts(
        {"root": {}, "leaf": saves(*range(1, 9)), "near": {}}, ROOT, LEAF, NEAR, nodes=("n", "m", "k"), lockstep=True
    )
    net.publish_placement(buddies={"leaf": "n"})
    for step in range(1, 6):
        say(net, "leaf", str(step))
        net.finish_writes()
    net.partitioned.add("m")
    del net.hosts["m"]
    net.publish_placement(ROOT, moved_peer(LEAF, "k", 2), NEAR, fetch={"leaf": "n"})
    net.finish_writes()
    assert labels(net, "k", "leaf") == ((1, 2, 3, 4, 5), (1, 2, 3, 4, 5))
    assert net.received_by("leaf")[-1] == "Rewound 5"
    say(net, "leaf", "back 2")
    assert net.received_by("leaf") == ["Started", "word 1", "word 2", "Rewound 2 leaf lost steps"]


def test_other_tasks_keep_two():
    net = puppets(near=saves(*range(1, 9)))
    net.publish_placement()
    for step in range(1, 9):
        say(net, "near", str(step))
        net.finish_writes()
    assert labels(net, "n", "near") == ((7, 8), (7, 8))
