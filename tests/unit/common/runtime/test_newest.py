"""Messages with `newest` to a task that never acknowledges."""

from __future__ import annotations

from fog_common.runtime.machine import Send
from support.scripted_hosts import ScriptedHosts, TextMessage, peer


def test_only_the_newest_messages_are_kept_for_a_silent_receiver() -> None:
    flood = [Send("b-1", TextMessage(str(number)), newest=3) for number in range(50)]
    net = ScriptedHosts(
        {"a-1": {"Started": [Send("b-1", TextMessage("plain")), *flood]}, "b-1": {}}, peer("a-1", "n"), peer("b-1", "m")
    )
    net.partitioned.add("m")
    net.publish_placement()
    assert len(net.hosts["n"].outbox.pending_sends()) == 4
    net.partitioned.clear()
    for _ in range(30):
        net.advance(1.0)
    assert [each for each in net.received_by("b-1") if each.startswith("word")] == [
        "word plain",
        "word 47",
        "word 48",
        "word 49",
    ]
    assert not net.hosts["n"].outbox.pending_sends()
