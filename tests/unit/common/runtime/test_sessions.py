"""Several processes of one ingress peer: each hears its own answers, and none costs the host memory for long."""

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
    puppets = ScriptedHosts({"server": {}}, peer("server", "n"), machine_type=Echo)
    puppets.publish_placement(ingress=USERS)
    return puppets


def answered(
    puppets: ScriptedHosts, user: str, session: int, call: int = 1, claims: str = "", text: str = "ask"
) -> list[str]:
    """Inboxes to which the answer goes; it is never acknowledged. session: -1 for frames without one."""
    asker, host, name = ExternalSender(user, incarnation=call), puppets.hosts["n"], f"{session:012x}"
    asker.send(puppets.now, "server", text, "n", claims or f"{user}~{name}")
    for topic, frame in asker.take(puppets.now):
        host.on_frame(
            puppets.now,
            topics.parse(topic),
            ingress_sessions.add_session_header(name, call, frame) if session >= 0 else frame,
        )
    routes = [
        topics.parse(each.topic)
        for each in host.take_effects()
        if isinstance(each, PublishFrame) and msgspec.msgpack.encode(TextMessage(text)) in each.payload
    ]
    return [f"{route.target} {int(route.kind.removeprefix('bulk~'), 16)}" for route in routes]


def test_each_session_hears_its_own_answers_once():
    puppets = job()
    assert [answered(puppets, *who) for who in (("ada", 1, 5), ("ada", 2), ("bob", 1), ("ada", 1, 6))] == [
        ["ada 1"],
        ["ada 2"],
        ["bob 1"],
        ["ada 1"],
    ]
    assert answered(puppets, "ada", 1, 5) == answered(puppets, "ada", 1, 6) == []
    assert len(unacked_messages(puppets.hosts["n"].endpoint)) == 3


def test_nobody_asks_in_the_name_of_another_user_or_session():
    puppets, name = job(), f"ada~{1:012x}"
    assert answered(puppets, "ada", 1)
    for user, session in (("eve", 1), ("bob", 1), ("ada", 2), ("ada", -1), (name, -1)):
        assert answered(puppets, user, session, 2, claims=name) == []
    assert answered(puppets, "eve", 1) == []


def test_sessions_are_bounded_in_number_and_bytes_and_leave_nothing(monkeypatch):
    monkeypatch.setattr(ingress_sessions, "MAX_SESSIONS", 4)
    monkeypatch.setattr(ingress_sessions, "MAX_TOTAL_CALL_BYTES", 25_000)
    puppets = job()
    host = puppets.hosts["n"]
    assert all(answered(puppets, "ada", session) for session in range(20)) and len(unacked_messages(host.endpoint)) == 4
    assert (
        all(answered(puppets, "ada", session, text="a" * 10_000) for session in range(4))
        and len(unacked_messages(host.endpoint)) == 2
    )
    puppets.advance(ingress_sessions.IDLE_TIMEOUT_S)
    kept = (
        host.endpoint._sender.outbox._streams,
        host.endpoint._receiver._sources,
        host.outbox.messaged_nodes,
        host.outbox.pending_sends(),
        unacked_messages(host.endpoint),
    )
    assert not any(kept)


def test_sessions_end_with_their_users_place_in_the_table():
    puppets = job()
    assert answered(puppets, "ada", 1)
    puppets.publish_placement(ingress={"bob": ("server",)})
    assert unacked_messages(puppets.hosts["n"].endpoint) == answered(puppets, "ada", 1, 2) == []
