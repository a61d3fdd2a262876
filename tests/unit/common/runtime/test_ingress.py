"""Requests from external peers: a peer reaches only the roles that the table allows, and only under its own name."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fog_common.runtime.delivery.ingress_sessions import MAX_UNACKED_REPLIES
from fog_common.runtime.machine import SaveCheckpoint, Send
from fog_common.wire import topics
from support.endpoints import unacked_messages
from support.few import example_count
from support.scripted_hosts import ExternalSender, ScriptedHosts, TextMessage, gone_peer, peer

SERVER, HEAD, OTHER = peer("server", "n"), peer("head-0", "n"), peer("server-1", "m")
ANSWER = Send("gateway", TextMessage("42"))
ORDERS = {"server": {"word ask": [ANSWER]}, "head-0": {}, "server-1": {}}
INGRESS = {"gateway": ("server",)}
PLACES = {"gateway": ("out", "cloud")}


def job(*clients: ExternalSender, orders: dict[str, Any] = ORDERS, **placement: Any) -> ScriptedHosts:
    net = ScriptedHosts({task: dict(each) for task, each in orders.items()}, SERVER, HEAD, OTHER)
    net.external_senders = {client.name: client for client in clients}
    net.publish_placement(**placement)
    return net


def ask(
    net: ScriptedHosts,
    client: ExternalSender,
    to: str = "server",
    text: str = "ask",
    node: str = "n",
    sender: str = "",
) -> None:
    client.send(net.now, to, text, node, sender)
    net.settle()


def test_an_external_peer_gets_a_reply_from_an_allowed_role():
    gateway = ExternalSender("gateway")
    net = job(gateway, ingress=INGRESS, places=PLACES)
    ask(net, gateway)
    assert net.received_by("server") == ["Started", "word ask"]
    assert (gateway.received, gateway.refused) == (["server: 42"], [])


def test_all_tasks_of_the_role_may_be_asked_by_name_and_by_role():
    gateway = ExternalSender("gateway")
    net = job(gateway, ingress=INGRESS, places=PLACES)
    ask(net, gateway, to="server-1", text="one", node="m")
    ask(net, gateway, to="server", text="all", node="m")
    ask(net, gateway, to="server", text="mine", node="n")
    assert net.received_by("server-1") == ["Started", "word one"] and net.received_by("server") == [
        "Started",
        "word mine",
    ]
    assert gateway.refused == ["no_such_task"], "`server` is the name of a task of another node"


def test_a_request_to_a_role_that_is_not_allowed_is_refused():
    gateway = ExternalSender("gateway", view=1)
    net = job(gateway, ingress=INGRESS, places=PLACES)
    ask(net, gateway, to="head-0")
    ask(net, gateway, to="head", text="role")
    ask(net, gateway, to="@host", text="host")
    assert net.received_by("head-0") == ["Started"]
    assert gateway.refused == ["not_placed"] * 3


def test_another_sender_is_a_stranger_and_gets_no_answer():
    mallory, gateway = ExternalSender("mallory", view=1), ExternalSender("gateway", view=1)
    net = job(mallory, gateway, ingress=INGRESS, places=PLACES)
    ask(net, mallory)
    ask(net, mallory, text="as gateway", sender="gateway")
    ask(net, gateway, text="as task", sender="head-0")
    assert net.received_by("server") == ["Started"]
    assert (mallory.refused, gateway.refused) == ([], ["not_placed"])


def test_a_peer_removed_from_the_table_is_refused_and_its_replies_are_dropped():
    gateway = ExternalSender("gateway", view=2)
    net = job(gateway, ingress=INGRESS, places=PLACES)
    gateway.send(net.now, "server", "ask", "n")
    for topic, payload in gateway.take(net.now):
        net.hosts["n"].on_frame(net.now, topics.parse(topic), payload)
    net.external_senders = {}  # its line is dead when the answer leaves
    net.settle()
    host = net.hosts["n"]
    assert host.outbox.has_in_flight("server") and unacked_messages(host.endpoint)
    net.publish_placement()
    assert not host.outbox.has_in_flight("server") and not unacked_messages(host.endpoint)
    net.external_senders = {"gateway": gateway}
    ask(net, gateway, text="again")
    assert net.received_by("server") == ["Started", "word ask"]
    assert net.hosts["n"].endpoint.rejected == {"stranger": 1}
    net.publish_placement(ingress=INGRESS, places=PLACES)
    ask(net, gateway, text="ask")
    assert gateway.received == ["server: 42"]


def test_answers_that_a_peer_never_acknowledges_do_not_pile_up():
    gateway = ExternalSender("gateway")
    net = job(gateway, orders={**ORDERS, "server": {"word ask": [ANSWER] * 100}}, ingress=INGRESS, places=PLACES)
    gateway.send(net.now, "server", "ask", "n")
    for topic, payload in gateway.take(net.now):
        net.hosts["n"].on_frame(net.now, topics.parse(topic), payload)
    assert 0 < len(net.hosts["n"].outbox.pending_sends()) <= MAX_UNACKED_REPLIES


def test_a_request_waits_for_the_table_that_names_its_sender():
    gateway = ExternalSender("gateway", view=2)
    net = job(gateway)
    ask(net, gateway)
    assert net.received_by("server") == ["Started"] and not gateway.refused
    net.publish_placement(ingress=INGRESS, places=PLACES)
    assert net.received_by("server") == ["Started", "word ask"]
    assert gateway.received == ["server: 42"]


def test_a_reply_held_by_a_checkpoint_reaches_its_peer_after_a_restart():
    orders = {"server": {"word ask": [SaveCheckpoint(1), ANSWER]}, "head-0": {}, "server-1": {}}
    gateway = ExternalSender("gateway")
    net = job(gateway, orders=orders, ingress=INGRESS, places={"gateway": ("out", "cloud")})
    ask(net, gateway)
    assert gateway.received == []
    net.disks["n"].write(
        net.persists[0][1].record, False, net.hosts["n"].refs.blobs.get
    )  # and the process is gone before it leaves
    net.boot("n", 2)
    net.publish_placement(peer("server", "n", 2, 2), peer("head-0", "n", 2, 2), OTHER, ingress=INGRESS, places=PLACES)
    assert gateway.received == ["server: 42"]


def test_a_reply_to_a_peer_without_an_address_is_counted_as_undeliverable():
    orders = {"server": {"Started": [ANSWER]}, "head-0": {}, "server-1": {}}
    net = job(orders=orders, ingress=INGRESS, places={})
    assert net.hosts["n"].counters["sends_without_receiver_total"] == 1


def test_an_external_peer_cannot_use_the_name_of_a_task():
    head = ExternalSender("head-0", view=1)
    net = job(head, ingress={"head-0": ("server",)})
    ask(net, head)
    assert (net.received_by("server"), head.refused) == (["Started"], ["not_placed"])


def test_a_checkpoint_label_from_an_external_peer_frees_no_spool():
    orders = {"server": {"Started": [Send("server-1", TextMessage("kept"), keep=5)]}, "head-0": {}, "server-1": {}}
    gateway = ExternalSender("gateway", view=1, root_saved=9)
    net = job(gateway, orders=orders, ingress=INGRESS)
    ask(net, gateway)
    assert net.hosts["n"].root_safe_label == -1 and net.hosts["n"]._host_state.tasks["server"].spool


@pytest.mark.thorough
@settings(max_examples=example_count(400))
@given(
    ingress=st.dictionaries(
        st.sampled_from(["gateway", "portal", "server"]),
        st.lists(st.sampled_from(["server", "head"]), max_size=2).map(tuple),
    ),
    name=st.sampled_from(["gateway", "portal", "mallory", "m"]),
    claimed=st.sampled_from(["", "gateway", "portal", "server-1", "server"]),
    to=st.sampled_from(["server", "head-0", "head", "server-1", "@host", "nobody"]),
    view=st.integers(0, 2),
    incarnation=st.integers(1, 3),
    absent=st.booleans(),
)
def test_only_a_declared_peer_reaches_only_the_roles_named_for_it(
    ingress: dict[str, tuple[str, ...]], name: str, claimed: str, to: str, view: int, incarnation: int, absent: bool
) -> None:
    sender = claimed or name
    roles = {"server": "server", "head-0": "head", "head": "head"}
    allowed = sender == name and sender in ingress and sender not in ORDERS and roles.get(to) in ingress[sender]
    impostor = (sender, name, view) == (
        "server-1",
        "m",
        1,
    ) and not absent  # as good as the task's own host, whose credential it has
    outcomes = []
    for table in (ingress, {}):
        client = ExternalSender(name, view=view, root_saved=view, incarnation=incarnation)
        net = job(client, ingress=table)
        if absent:
            net.publish_placement(SERVER, HEAD, gone_peer(OTHER), ingress=table)
        ask(net, client, to=to, text="hello", sender=claimed)
        got = [task for task in ("server", "head-0") if "word hello" in net.received_by(task)]
        outcomes.append((got, client.refused, len(net.hosts["n"]._host_state.parked)))
    if allowed:
        assert outcomes[0] == ([{"head": "head-0"}.get(to, to)], [], 0)
    elif not impostor:
        assert outcomes[0][0] == outcomes[1][0] == []
        if sender in ingress and sender == name and sender not in ORDERS:
            elsewhere = to == "server-1" and "server" in ingress[sender]
            assert outcomes[0][1] == ["no_such_task" if elsewhere else "not_placed"]
