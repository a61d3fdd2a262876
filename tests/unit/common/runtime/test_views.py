"""Messages between hosts whose tables have different views, because a change concerned only one of them."""

from __future__ import annotations

import pytest

from fog_common.runtime.machine import Broadcast, Send
from support.scripted_hosts import ScriptedHosts, TextMessage, gone_peer, peer

ROOT, LEAF, NEAR = peer("root", "n"), peer("leaf-0", "m"), peer("near", "n")
PINGS = pytest.mark.parametrize(
    "ping", [Send("leaf-0", TextMessage("ping")), Broadcast("leaf", TextMessage("ping"))], ids=["send", "cast"]
)


def scripted_hosts(ping: Send | Broadcast) -> ScriptedHosts:
    return ScriptedHosts(
        {"root": {"Left near": [ping]}, "leaf-0": {"word ping": [Send("root", TextMessage("pong"))]}, "near": {}},
        ROOT,
        LEAF,
        NEAR,
    )


@PINGS
def test_a_node_unaffected_by_a_new_view_still_exchanges_messages(ping: Send | Broadcast):
    net = scripted_hosts(ping)
    net.publish_placement()
    net.publish_placement(ROOT, LEAF, gone_peer(NEAR), only=("n",), base_view=1, views={"n": 2})
    assert (net.hosts["m"].view, net.received_by("root")[-1]) == (1, "word pong")


@PINGS
def test_a_task_whose_table_comes_late_misses_nothing(ping: Send | Broadcast):
    net = scripted_hosts(ping)
    net.publish_placement(ROOT, gone_peer(LEAF), NEAR)
    for node in ("n", "m"):
        net.view = 1
        net.publish_placement(ROOT, LEAF, gone_peer(NEAR), only=(node,), base_view=1, views={"n": 2, "m": 2})
        net.advance(1.0)
    assert net.received_by("leaf-0") == ["Started", "word ping"]
    assert not net.hosts["n"].outbox.has_in_flight("root")


def test_messages_of_a_node_are_refused_until_it_has_its_required_view():
    net = scripted_hosts(Broadcast("leaf", TextMessage("ping")))
    net.publish_placement()
    for node, last_event in (("n", "Left near"), ("m", "word pong")):
        net.view = 1
        net.publish_placement(ROOT, LEAF, gone_peer(NEAR), only=(node,), base_view=1, views={"n": 2, "m": 2})
        net.advance(1.0)
        assert net.received_by("root")[-1] == last_event
    assert net.hosts["n"].counters["rejected_stale_view_total"] == 1
