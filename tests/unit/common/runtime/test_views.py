"""Letters between hosts whose tables have different views, because a change concerned only one of them."""

from __future__ import annotations

import pytest

from fog_common.runtime.machine import Cast, Send
from support.puppets import Puppets, Word, gone, peer

ROOT, LEAF, NEAR = peer("root", "n"), peer("leaf-0", "m"), peer("near", "n")
PINGS = pytest.mark.parametrize("ping", [Send("leaf-0", Word("ping")), Cast("leaf", Word("ping"))], ids=["send", "cast"])


def puppets(ping: Send | Cast) -> Puppets:
    return Puppets({"root": {"Left near": [ping]}, "leaf-0": {"word ping": [Send("root", Word("pong"))]}, "near": {}}, ROOT, LEAF, NEAR)


@PINGS
def test_a_node_that_is_not_told_a_view_hears_and_is_heard(ping: Send | Cast):
    net = puppets(ping)
    net.place()
    net.place(ROOT, LEAF, gone(NEAR), only=("n",), base_view=1, views={"n": 2})
    assert (net.hosts["m"].view, net.heard("root")[-1]) == (1, "word pong")


@PINGS
def test_a_task_whose_table_comes_late_misses_nothing(ping: Send | Cast):
    net = puppets(ping)
    net.place(ROOT, gone(LEAF), NEAR)
    for node in ("n", "m"):
        net.view = 1
        net.place(ROOT, LEAF, gone(NEAR), only=(node,), base_view=1, views={"n": 2, "m": 2})
        net.later(1.0)
    assert net.heard("leaf-0") == ["Started", "word ping"]
    assert not net.hosts["n"].mail.under_way("root")


def test_a_node_that_lacks_the_view_that_it_is_told_is_refused_until_it_has_it():
    net = puppets(Cast("leaf", Word("ping")))
    net.place()
    for node, heard in (("n", "Left near"), ("m", "word pong")):
        net.view = 1
        net.place(ROOT, LEAF, gone(NEAR), only=(node,), base_view=1, views={"n": 2, "m": 2})
        net.later(1.0)
        assert net.heard("root")[-1] == heard
    assert net.hosts["n"].counters["rejected_stale_view_total"] == 1
