"""Letters between hosts whose tables have different views, because a change concerned only one of them."""

from __future__ import annotations

import pytest

from fog_common.runtime.machine import Broadcast, Send
from support.scripted_hosts import ScriptedHosts, TextMessage, gone_peer, peer

ROOT, LEAF, NEAR = peer("root", "n"), peer("leaf-0", "m"), peer("near", "n")
PINGS = pytest.mark.parametrize(
    "ping", [Send("leaf-0", TextMessage("ping")), Broadcast("leaf", TextMessage("ping"))], ids=["send", "cast"]
)


def puppets(ping: Send | Broadcast) -> ScriptedHosts:
    return ScriptedHosts(
        {"root": {"Left near": [ping]}, "leaf-0": {"word ping": [Send("root", TextMessage("pong"))]}, "near": {}},
        ROOT,
        LEAF,
        NEAR,
    )


@PINGS
def test_a_node_that_is_not_told_a_view_hears_and_is_heard(ping: Send | Broadcast):
    net = puppets(ping)
    net.publish_placement()
    net.publish_placement(ROOT, LEAF, gone_peer(NEAR), only=("n",), base_view=1, views={"n": 2})
    assert (net.hosts["m"].view, net.received_by("root")[-1]) == (1, "word pong")


@PINGS
def test_a_task_whose_table_comes_late_misses_nothing(ping: Send | Broadcast):
    net = puppets(ping)
    net.publish_placement(ROOT, gone_peer(LEAF), NEAR)
    for node in ("n", "m"):
        net.view = 1
        net.publish_placement(ROOT, LEAF, gone_peer(NEAR), only=(node,), base_view=1, views={"n": 2, "m": 2})
        net.advance(1.0)
    assert net.received_by("leaf-0") == ["Started", "word ping"]
    assert not net.hosts["n"].outbox.has_in_flight("root")


def test_a_node_that_lacks_the_view_that_it_is_told_is_refused_until_it_has_it():
    net = puppets(Broadcast("leaf", TextMessage("ping")))
    net.publish_placement()
    for node, heard in (("n", "Left near"), ("m", "word pong")):
        net.view = 1
        net.publish_placement(ROOT, LEAF, gone_peer(NEAR), only=(node,), base_view=1, views={"n": 2, "m": 2})
        net.advance(1.0)
        assert net.received_by("root")[-1] == heard
    assert net.hosts["n"].counters["rejected_stale_view_total"] == 1
