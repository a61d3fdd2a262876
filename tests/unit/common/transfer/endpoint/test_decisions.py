"""The endpoint: what the host decides about a message, and hosts that restart."""

from __future__ import annotations

import pytest

from fog_common.transfer.messages import MessageArrived, PublishFrame
from fog_common.wire import topics
from support.endpoints import SMALL_LIMITS, host_pair, only_blob, random_bytes, unacked_messages
from support.faulty_network import FaultyNetwork, content

# -- the host's decision -------------------------------------------------------------------


def test_a_parked_message_is_reported_once_and_acknowledged_when_it_is_taken() -> None:
    net = FaultyNetwork()
    ada, bob = host_pair(net)
    net.decide = lambda site, message: "park"
    ada.endpoint.send(0.0, bob.address, content("s", "t", b""), "k")
    net.run(until=100.0)
    assert len(bob.arrived) == 1
    assert ada.acked == []
    bob.endpoint.accept(bob.arrived[0])
    net.run()
    assert ada.acked == [("k", "bob")]
    assert len(bob.arrived) == 1


@pytest.mark.parametrize(("message_count", "waits"), [(3, True), (4, False)])
def test_non_urgent_messages_share_an_ack_after_half_a_window_or_a_short_delay(message_count: int, waits: bool) -> None:
    net = FaultyNetwork()
    ada, bob = host_pair(net, SMALL_LIMITS)
    for key in range(message_count):
        ada.endpoint.send(0.0, bob.address, content("s", "t", b""), key)
    for frame in ada.endpoint.take():
        assert isinstance(frame, PublishFrame)
        bob.endpoint.on_frame(0.0, topics.parse(frame.topic), frame.payload)
        (arrived,) = bob.endpoint.take_arrivals()
        assert isinstance(arrived, MessageArrived)
        bob.endpoint.accept(arrived.message, ack_at_once=False)
        outputs = bob.endpoint.take()
    if waits:
        assert (outputs, bob.endpoint.next_timer()) == ([], 0.1)
        bob.endpoint.on_timer(0.1)
        outputs = bob.endpoint.take()
    (ack,) = outputs
    assert isinstance(ack, PublishFrame)
    ada.endpoint.on_frame(0.1, topics.parse(ack.topic), ack.payload)
    assert unacked_messages(ada.endpoint) == []


def test_a_stale_message_waits_for_the_next_view() -> None:
    net = FaultyNetwork()
    ada, bob = host_pair(net)
    net.decide = lambda site, message: "accept" if message.view >= 2 else "stale_view"
    ada.endpoint.set_header(0.0, 1, 0)
    ada.endpoint.send(0.0, bob.address, content("s", "t", b""), "k")
    net.run()
    assert (ada.refused, ada.acked) == ([("k", "bob", "stale_view")], [])
    frames_before = net.frame_count
    net.run(until=net.now + 1000)
    assert net.frame_count == frames_before
    ada.endpoint.set_header(net.now, 2, 0)
    net.run()
    assert [message.view for message in bob.arrived] == [1, 2]
    assert ada.acked == [("k", "bob")]


def test_a_message_refused_for_a_reason_other_than_its_view_is_not_retried() -> None:
    net = FaultyNetwork()
    ada, bob = host_pair(net)
    net.decide = lambda site, message: "no_such_task"
    ada.endpoint.send(0.0, bob.address, content("s", "t", b""), "k")
    net.run()
    assert ada.refused == [("k", "bob", "no_such_task")]
    assert unacked_messages(ada.endpoint) == []


def test_a_parked_message_later_refused_as_stale_is_resent_under_the_newer_view() -> None:
    net = FaultyNetwork()
    ada, bob = host_pair(net)
    net.decide = lambda site, message: "park" if message.view == 1 else "accept"
    ada.endpoint.set_header(0.0, 1, 0)
    ada.endpoint.send(0.0, bob.address, content("s", "t", b""), "k")
    net.run(until=10.0)
    ada.endpoint.set_header(10.0, 2, 0)
    net.run(until=20.0)
    assert len(bob.arrived) == 1
    bob.endpoint.refuse(bob.arrived[0], "stale_view")
    net.run()
    assert [message.view for message in bob.arrived] == [1, 2]
    assert ada.acked == [("k", "bob")]


def test_a_cancelled_message_stops_and_the_receiver_drops_what_it_had() -> None:
    net = FaultyNetwork()
    ada, bob = host_pair(net, SMALL_LIMITS)
    ada.endpoint.send(0.0, bob.address, content("s", "t", b"old", ada.add(random_bytes(4_000_000))), "old")
    net.run(until=0.5)
    ada.endpoint.cancel("old")
    ada.endpoint.send(net.now, bob.address, content("s", "t", b"new"), "new")
    net.run()
    assert [message.content.body for message in bob.arrived] == [b"new"]
    assert net.payload_bytes["d2d"] < 2_000_000
    assert ada.endpoint.digests() == set()
    assert bob.endpoint.digests() == set()
    assert bob.endpoint.next_timer() is None


def test_a_forgotten_peer_gets_nothing_more() -> None:
    net = FaultyNetwork()
    ada, bob = host_pair(net, SMALL_LIMITS)
    ada.endpoint.send(0.0, bob.address, content("s", "t", b"", ada.add(random_bytes(4_000_000))), "k")
    net.run(until=0.5)
    ada.endpoint.forget_peer("bob")
    sent = net.frame_count
    net.run(until=400.0)
    assert net.frame_count - sent <= 1  # an acknowledgement that was due
    assert unacked_messages(ada.endpoint) == []
    assert ada.endpoint.digests() == set()
    ada.endpoint.send(net.now, bob.address, content("s", "t", b"again"), "k")
    net.run()
    assert [message.content.body for message in bob.arrived] == [b"again"]


# -- lives and deaths ----------------------------------------------------------------------


def test_a_receiver_that_restarts_gets_everything_again() -> None:
    net = FaultyNetwork()
    ada, bob = host_pair(net, SMALL_LIMITS)
    ada.endpoint.send(0.0, bob.address, content("s", "t", b"", ada.add(random_bytes(2_000_000))), "k")
    net.call_at(1.0, lambda: net.restart("bob") and None)
    net.run()
    assert only_blob(net.hosts["bob"]) == random_bytes(2_000_000)
    assert bob.arrived == []
    assert ada.acked == [("k", "bob")]


def test_frames_of_a_dead_incarnation_are_dropped() -> None:
    net = FaultyNetwork(delay_s=0.5)
    ada, bob = host_pair(net)
    ada.endpoint.send(0.0, bob.address, content("s", "t", b"late"), "k")
    late = next(frame for frame in ada.endpoint.take() if isinstance(frame, PublishFrame))
    reborn = net.restart("ada")
    reborn.endpoint.send(0.0, bob.address, content("s", "t", b"new"), "k")
    net.call_at(2.0, lambda: net.publish(reborn, late))
    net.run()
    assert [(message.incarnation, message.content.body) for message in bob.arrived] == [(2, b"new")]
    assert bob.endpoint.rejected == {"dead_incarnation": 1}


def test_a_stalled_transfer_is_dropped_after_the_idle_timeout() -> None:
    net = FaultyNetwork()
    ada, bob = host_pair(net, SMALL_LIMITS)
    ada.endpoint.send(0.0, bob.address, content("s", "t", b"", ada.add(random_bytes(2_000_000))), "k")
    net.call_at(0.5, lambda: net.disconnect("ada", reconnect_at=5000.0))
    net.run(until=400.0)
    assert bob.endpoint._receiver._sources["ada"].assemblies
    net.run(until=1000.0)
    assert not bob.endpoint._receiver._sources["ada"].assemblies
    assert bob.endpoint.counters["idle_dropped"] == 1
    net.run(until=6000.0)
    assert only_blob(bob) == random_bytes(2_000_000)


def test_the_memory_of_what_was_accepted_stays_small() -> None:
    net = FaultyNetwork()
    ada, bob = host_pair(net)
    net.decide = lambda site, message: "park" if message.content.body == b"0" else "accept"
    for number in range(2000):
        ada.endpoint.send(0.0, bob.address, content("s", "t", b"%d" % number), number)
    net.run(until=50.0)
    memory = bob.endpoint._receiver._sources["ada"].streams[""]
    assert len(bob.arrived) == 2000
    assert len(memory) <= 3


def test_too_many_parked_messages_are_refused_for_now_and_come_later(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fog_common.transfer.incoming.MAX_PENDING_MESSAGES", 20)
    net = FaultyNetwork()
    ada, bob = host_pair(net, SMALL_LIMITS)
    net.decide = lambda site, message: "park" if net.now < 60.0 else "accept"
    for number in range(50):
        ada.endpoint.send(0.0, bob.address, content("s", "t", b"%d" % number), number)
    net.run(until=59.0)
    assert len(bob.arrived) == 20
    assert bob.endpoint.rejected["full"] > 0
    net.call_at(60.0, lambda: [bob.endpoint.accept(message) for message in bob.arrived] and net.pump(bob))
    net.run()
    assert len(bob.arrived) == 50
    assert len(ada.acked) == 50
