"""Several sessions of one external peer: each receives its own replies, and none holds the host's memory for long."""

from __future__ import annotations

import msgspec

from fog_common.runtime.delivery import ingress_sessions
from fog_common.runtime.machine import Delivered, Send
from fog_common.transfer.messages import PublishFrame
from fog_common.wire import topics
from support.endpoints import unacked_messages
from support.scripted_hosts import ExternalSender, ScriptedHosts, ScriptedMachine, TextMessage, peer

USERS = {"ada": ("server",), "bob": ("server",)}


class Echo(ScriptedMachine):
    def step(self, event, now):
        return [Send(event.sender, event.message)] if isinstance(event, Delivered) else []


def job() -> ScriptedHosts:
    net = ScriptedHosts({"server": {}}, peer("server", "n"), machine_type=Echo)
    net.publish_placement(ingress=USERS)
    return net


def answered(
    net: ScriptedHosts, user: str, session: int, call: int = 1, claims: str = "", text: str = "ask"
) -> list[str]:
    """Inboxes to which the answer goes; it is never acknowledged. session: -1 for frames without one."""
    client, host, name = ExternalSender(user, incarnation=call), net.hosts["n"], f"{session:012x}"
    client.send(net.now, "server", text, "n", claims or f"{user}~{name}")
    for topic, frame in client.take(net.now):
        host.on_frame(
            net.now,
            topics.parse(topic),
            ingress_sessions.add_session_header(name, call, frame) if session >= 0 else frame,
        )
    routes = [
        topics.parse(each.topic)
        for each in host.take_effects()
        if isinstance(each, PublishFrame) and msgspec.msgpack.encode(TextMessage(text)) in each.payload
    ]
    return [f"{route.target} {int(route.kind.removeprefix('bulk~'), 16)}" for route in routes]


def test_each_session_receives_its_own_replies_once():
    net = job()
    assert [answered(net, *who) for who in (("ada", 1, 5), ("ada", 2), ("bob", 1), ("ada", 1, 6))] == [
        ["ada 1"],
        ["ada 2"],
        ["bob 1"],
        ["ada 1"],
    ]
    assert answered(net, "ada", 1, 5) == answered(net, "ada", 1, 6) == []
    assert len(unacked_messages(net.hosts["n"].endpoint)) == 3


def test_nobody_asks_in_the_name_of_another_user_or_session():
    net, name = job(), f"ada~{1:012x}"
    assert answered(net, "ada", 1)
    for user, session in (("eve", 1), ("bob", 1), ("ada", 2), ("ada", -1), (name, -1)):
        assert answered(net, user, session, 2, claims=name) == []
    assert answered(net, "eve", 1) == []


def test_sessions_are_bounded_in_number_and_bytes_and_leave_nothing(monkeypatch):
    monkeypatch.setattr(ingress_sessions, "MAX_SESSIONS", 4)
    monkeypatch.setattr(ingress_sessions, "MAX_TOTAL_CALL_BYTES", 25_000)
    net = job()
    host = net.hosts["n"]
    assert all(answered(net, "ada", session) for session in range(20)) and len(unacked_messages(host.endpoint)) == 4
    assert (
        all(answered(net, "ada", session, text="a" * 10_000) for session in range(4))
        and len(unacked_messages(host.endpoint)) == 2
    )
    net.advance(ingress_sessions.IDLE_TIMEOUT_S)
    kept = (
        host.endpoint._sender.outbox._streams,
        host.endpoint._receiver._sources,
        host.outbox.messaged_nodes,
        host.outbox.pending_sends(),
        unacked_messages(host.endpoint),
    )
    assert not any(kept)


def test_sessions_end_when_their_user_leaves_the_table():
    net = job()
    assert answered(net, "ada", 1)
    net.publish_placement(ingress={"bob": ("server",)})
    assert unacked_messages(net.hosts["n"].endpoint) == answered(net, "ada", 1, 2) == []
