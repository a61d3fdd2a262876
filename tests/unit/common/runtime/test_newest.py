"""Letters with `newest` to a task that never acknowledges."""

from __future__ import annotations

from fog_common.runtime.machine import Send
from support.puppets import Puppets, Word, peer


def test_a_silent_receiver_costs_only_the_newest_letters_and_gets_these_when_it_is_back() -> None:
    flood = [Send("b-1", Word(str(number)), newest=3) for number in range(50)]
    net = Puppets({"a-1": {"Started": [Send("b-1", Word("plain")), *flood]}, "b-1": {}}, peer("a-1", "n"), peer("b-1", "m"))
    net.deaf.add("m")
    net.place()
    assert len(net.hosts["n"].mail.sends()) == 4
    net.deaf.clear()
    for _ in range(30):
        net.later(1.0)
    assert [each for each in net.heard("b-1") if each.startswith("word")] == ["word plain", "word 47", "word 48", "word 49"]
    assert not net.hosts["n"].mail.sends()
