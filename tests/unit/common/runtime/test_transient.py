"""Transient handles: values that live with one instance of a task, and are in no checkpoint and no message."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from fog_common.errors import WireError
from fog_common.runtime.checkpoints.record import MethodCodec, Program
from fog_common.runtime.host.garbage_collection import collect_garbage
from fog_common.runtime.machine import (
    Broadcast,
    Command,
    Delivered,
    Finish,
    Handle,
    Ref,
    RollBack,
    RunOp,
    RunOpWithArgument,
    SaveCheckpoint,
    Send,
)
from support.scripted_hosts import ExternalSender, ScriptedHosts, ScriptedMachine, TextMessage, moved_peer, peer

ROOT, LEAF = peer("root", "n"), peer("leaf", "m")
CACHE = Handle("~cache")
FILL = RunOp("fill", {"cache": CACHE}, ("fill",), into={"cache": CACHE})


class Caching(ScriptedMachine):
    cache: Ref = CACHE


def begun(*commands: Command, kind: type[ScriptedMachine] = Caching, tolerant: bool = False) -> ScriptedHosts:
    """The root has filled its cache with 7, and then returned these commands."""
    orders: dict[str, list[Command]] = {
        "Started": [FILL],
        "OpCompleted fill": list(commands),
        "word back": [RollBack(1)],
        "word fill": [FILL],
    }
    orders["word on"] = [RunOpWithArgument("on", {}, ("on",), argument=b"raw")]
    net = ScriptedHosts({"root": orders, "leaf": {}}, ROOT, LEAF, machine_type=kind, lockstep=True)
    net.records_errors = tolerant
    net.publish_placement(buddies={"root": "m"})
    net.finish_op(7)
    return net


def deliver(net: ScriptedHosts, word: str) -> None:
    net.hosts["n"]._host_state.post("root", Delivered("leaf", TextMessage(word)))
    net.advance(0.0)


def cached(net: ScriptedHosts, node: str = "n") -> Any:
    host = net.hosts[node]
    return host.refs.value("root", CACHE, host._host_state.tasks["root"].epoch)


@pytest.mark.parametrize("kind", [Caching, ScriptedMachine])
def test_a_transient_value_survives_checkpoints_and_gc_and_is_never_on_disk(kind: type[ScriptedMachine]):
    net = begun(SaveCheckpoint(1), FILL, kind=kind)
    assert net.finish_writes() == ["n root 1", "m root 1 copy"]
    net.finish_op(8)
    collect_garbage(net.hosts["n"]._host_state)
    assert cached(net) == 8 and net.hosts["n"].root_safe_label == 1
    assert not net.disks["n"].blobs and not net.disks["m"].blobs


@pytest.mark.parametrize("loss", ["crash", "move", "rewind"])
def test_after_a_crash_move_or_rollback_a_transient_handle_has_no_value(loss: str):
    net = begun(SaveCheckpoint(1))
    net.finish_writes()
    if loss == "crash":
        net.boot("n", 2)
        net.publish_placement(replace(ROOT, incarnation=2), LEAF)
    elif loss == "move":
        net.publish_placement(moved_peer(ROOT, "m", 2), LEAF)
    else:
        deliver(net, "back")
    assert "Restored 1" in net.received_by("root") and getattr(net.machine_of("root"), "cache", None) == CACHE
    assert cached(net, "m" if loss == "move" else "n") is None


def test_an_op_that_ends_after_a_rollback_leaves_no_value():
    net = begun(SaveCheckpoint(1))
    net.finish_writes()
    deliver(net, "fill")
    deliver(net, "back")
    net.finish_op(9)
    assert cached(net) is None


SENT = TextMessage("look", CACHE)


@pytest.mark.parametrize(
    "commands",
    [
        [Send("leaf", SENT)],
        [Send("root", SENT, keep=1)],
        [Broadcast("leaf", SENT)],
        [SaveCheckpoint(1), Send("leaf", SENT)],
        [SaveCheckpoint(1), Finish({"weights": CACHE})],
        [Finish({"weights": CACHE})],
    ],
)
def test_a_task_that_sends_a_transient_handle_fails_with_a_reason(commands: list[Command]):
    net = begun(*commands, tolerant=True)
    assert not net.finish_writes() and "word look" not in net.received_by("leaf")
    assert "handle '~cache' of root is transient and cannot be sent" in net.hosts["n"].task_states(0.0)[0].reason


def test_a_message_or_replica_with_a_transient_handle_is_refused():
    net = begun()
    client = net.external_senders["ann"] = ExternalSender("ann")
    net.publish_placement(ingress={"ann": ("root",)})
    client.send(net.now, "root", "look", "n", ref=CACHE)
    net.settle()
    assert client.refused == ["malformed"]
    codec = MethodCodec(Program({"root": Caching}, (TextMessage,)))
    sends: list[Send] = [Send("leaf", SENT, keep=1)]
    for rest, kept in ((sends, []), ([], sends)):
        with pytest.raises(WireError):
            codec.check(codec.encode_record("root", "root", 1, 0.0, Caching(task="root"), list(rest), kept, None))


def test_an_op_on_a_message_runs_between_checkpoints_and_is_refused_right_after_one():
    net = begun(RunOpWithArgument("on", {}, ("on",), argument=b"raw"), SaveCheckpoint(1))
    deliver(net, "on")
    assert net.finish_writes() == ["n root 1", "m root 1 copy"]
    assert [compute.argument for _, compute in net.computes] == [b"raw", b"raw"]
    net.finish_op()
    deliver(net, "back")
    net.finish_op()
    assert net.received_by("root") == ["Started", "OpCompleted fill", "Restored 1"]
    net = begun(SaveCheckpoint(1), RunOpWithArgument("on", {}, ("on",), argument=b"raw"), tolerant=True)
    assert "the RunOpWithArgument of on follows checkpoint 1" in net.hosts["n"].task_states(0.0)[0].reason
