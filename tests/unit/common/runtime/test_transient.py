"""Transient handles: values that live with one instance of a task, and are in no Save and no message."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from fog_common.errors import WireError
from fog_common.runtime.checkpoints.record import Codebook, Program
from fog_common.runtime.host.garbage_collection import sweep
from fog_common.runtime.machine import Cast, Command, Delivered, Finish, Handle, Ref, Rewind, Run, RunOn, Save, Send
from support.puppets import Asker, Puppet, Puppets, Word, moved, peer

ROOT, LEAF = peer("root", "n"), peer("leaf", "m")
CACHE = Handle("~cache")
FILL = Run("fill", {"cache": CACHE}, ("fill",), into={"cache": CACHE})


class Caching(Puppet):
    cache: Ref = CACHE


def begun(*commands: Command, kind: type[Puppet] = Caching, tolerant: bool = False) -> Puppets:
    """The root has filled its cache with 7, and then returned these commands."""
    orders: dict[str, list[Command]] = {"Started": [FILL], "Ran fill": list(commands), "word back": [Rewind(1)], "word fill": [FILL]}
    orders["word on"] = [RunOn("on", {}, ("on",), argument=b"raw")]
    net = Puppets({"root": orders, "leaf": {}}, ROOT, LEAF, kind=kind, lockstep=True)
    net.tolerant = tolerant
    net.place(buddies={"root": "m"})
    net.compute(7)
    return net


def say(net: Puppets, word: str) -> None:
    net.hosts["n"]._hosted.post("root", Delivered("leaf", Word(word)))
    net.later(0.0)


def cached(net: Puppets, node: str = "n") -> Any:
    host = net.hosts[node]
    return host.refs.value("root", CACHE, host._hosted.tasks["root"].epoch)


@pytest.mark.parametrize("kind", [Caching, Puppet])
def test_the_value_outlives_saves_and_sweeps_and_no_disk_has_it(kind: type[Puppet]):
    net = begun(Save(1), FILL, kind=kind)
    assert net.write() == ["n root 1", "m root 1 copy"]
    net.compute(8)
    sweep(net.hosts["n"]._hosted)
    assert cached(net) == 8 and net.hosts["n"].root_saved == 1
    assert not net.disks["n"].blobs and not net.disks["m"].blobs


@pytest.mark.parametrize("loss", ["crash", "move", "rewind"])
def test_after_a_loss_the_state_has_the_name_and_no_value(loss: str):
    net = begun(Save(1))
    net.write()
    if loss == "crash":
        net.boot("n", 2)
        net.place(replace(ROOT, incarnation=2), LEAF)
    elif loss == "move":
        net.place(moved(ROOT, "m", 2), LEAF)
    else:
        say(net, "back")
    assert "Rewound 1" in net.heard("root") and getattr(net.puppet("root"), "cache", None) == CACHE
    assert cached(net, "m" if loss == "move" else "n") is None


def test_an_op_that_ends_after_a_rewind_leaves_no_value():
    net = begun(Save(1))
    net.write()
    say(net, "fill")
    say(net, "back")
    net.compute(9)
    assert cached(net) is None


SENT = Word("look", CACHE)


@pytest.mark.parametrize(
    "commands",
    [
        [Send("leaf", SENT)],
        [Send("root", SENT, keep=1)],
        [Cast("leaf", SENT)],
        [Save(1), Send("leaf", SENT)],
        [Save(1), Finish({"weights": CACHE})],
        [Finish({"weights": CACHE})],
    ],
)
def test_a_task_that_sends_one_ends_with_the_reason(commands: list[Command]):
    net = begun(*commands, tolerant=True)
    assert not net.write() and "word look" not in net.heard("leaf")
    assert "handle '~cache' of root is transient and cannot be sent" in net.hosts["n"].task_states(0.0)[0].why


def test_a_letter_or_a_copy_that_sends_one_is_refused():
    net = begun()
    asker = net.askers["ann"] = Asker("ann")
    net.place(ingress={"ann": ("root",)})
    asker.ask(net.now, "root", "look", "n", ref=CACHE)
    net.settle()
    assert asker.refused == ["malformed"]
    book = Codebook(Program({"root": Caching}, (Word,)))
    sends: list[Send] = [Send("leaf", SENT, keep=1)]
    for rest, kept in ((sends, []), ([], sends)):
        with pytest.raises(WireError):
            book.check(book.encode_record("root", "root", 1, 0.0, Caching(me="root"), list(rest), kept, None))


def test_a_run_on_works_between_the_saves_of_a_lockstep_task_and_is_refused_behind_one():
    net = begun(RunOn("on", {}, ("on",), argument=b"raw"), Save(1))
    say(net, "on")
    assert net.write() == ["n root 1", "m root 1 copy"]
    assert [compute.argument for _, compute in net.computes] == [b"raw", b"raw"]
    net.compute()
    say(net, "back")
    net.compute()
    assert net.heard("root") == ["Started", "Ran fill", "Rewound 1"]
    net = begun(Save(1), RunOn("on", {}, ("on",), argument=b"raw"), tolerant=True)
    assert "the RunOn of on follows checkpoint 1" in net.hosts["n"].task_states(0.0)[0].why
