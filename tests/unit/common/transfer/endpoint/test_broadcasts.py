"""The endpoint: broadcasts from one host to many."""

from __future__ import annotations

from typing import Any

import pytest

from fog_common.transfer import frames
from fog_common.transfer.messages import TransferLimits
from support.endpoints import SMALL_LIMITS, chunk_index, host_group, only_blob, random_bytes, unacked_messages
from support.faulty_network import FaultyNetwork, content


def test_a_broadcast_is_published_once() -> None:
    net = FaultyNetwork()
    ada, nodes = host_group(net, 8)
    model = random_bytes(4 << 20)
    ada.endpoint.broadcast(
        0.0,
        "hall",
        "trainer",
        [node.address for node in nodes],
        content("server", "trainer", b"r1", ada.add(model)),
        "k",
    )
    net.run()
    assert all(only_blob(node) == model for node in nodes)
    assert net.payload_bytes["cast"] < 1.01 * len(model)
    assert net.payload_bytes["d2d"] < 0.01 * len(model)
    assert sorted(ada.acked) == [("k", node.address.node) for node in nodes]


def test_a_small_broadcast_is_one_frame() -> None:
    net = FaultyNetwork()
    ada, nodes = host_group(net, 5)
    ada.endpoint.broadcast(
        0.0,
        "all",
        "trainer",
        [node.address for node in nodes],
        content("server", "trainer", b"r1", ada.add(random_bytes(9000))),
        "k",
    )
    net.run()
    assert len(ada.acked) == 5
    assert net.frame_count == 1 + 5


def test_a_sender_does_not_receive_its_own_broadcast() -> None:
    net = FaultyNetwork()
    ada, bob = net.add_host("ada", roles=["peer"]), net.add_host("bob", roles=["peer"])
    ada.endpoint.broadcast(0.0, "hall", "peer", [bob.address], content("p1", "peer", b""), "k")
    net.run()
    assert (len(ada.arrived), len(bob.arrived)) == (0, 1)


def test_chunks_that_one_member_misses_go_to_it_alone() -> None:
    net = FaultyNetwork()
    ada, nodes = host_group(net, 4, SMALL_LIMITS)
    model = ada.add(random_bytes(400_000))
    net.should_drop = lambda frame, receiver: (
        frame.plane == "cast" and receiver == "n2" and (chunk_index(frame) or 0) % 10 == 1
    )
    ada.endpoint.broadcast(
        0.0, "hall", "trainer", [node.address for node in nodes], content("s", "trainer", b"", model), "k"
    )
    net.run()
    assert len(ada.acked) == 4
    assert "rebroadcast_frames" not in ada.endpoint.counters
    assert ada.endpoint.counters["repaired_chunks"] == 10
    assert net.payload_bytes["cast"] < 1.02 * model.size


def test_chunks_that_many_miss_are_broadcast_again() -> None:
    net = FaultyNetwork()
    ada, nodes = host_group(net, 4, SMALL_LIMITS)
    model = ada.add(random_bytes(400_000))
    lost = {(place, node) for place in (3, 50, 51) for node in ("n0", "n1", "n2")}
    net.should_drop = lambda frame, receiver: (
        (chunk_index(frame), receiver) in lost and not lost.discard((chunk_index(frame) or 0, receiver))
    )
    ada.endpoint.broadcast(
        0.0, "hall", "trainer", [node.address for node in nodes], content("s", "trainer", b"", model), "k"
    )
    net.run()
    assert len(ada.acked) == 4
    assert ada.endpoint.counters["rebroadcast_frames"] == 3
    assert "repaired_chunks" not in ada.endpoint.counters


def test_a_member_far_behind_keeps_the_chunks_that_it_receives() -> None:
    net = FaultyNetwork()
    ada, nodes = host_group(net, 4, SMALL_LIMITS)
    model = ada.add(random_bytes(400_000))
    net.should_drop = lambda frame, receiver: (
        frame.plane == "cast" and receiver == "n2" and 0 < (chunk_index(frame) or 0) < 60
    )
    ada.endpoint.broadcast(
        0.0, "hall", "trainer", [node.address for node in nodes], content("s", "trainer", b"", model), "k"
    )
    net.run()
    assert len(ada.acked) == 4
    assert only_blob(nodes[2]) == random_bytes(400_000)
    assert ada.endpoint.counters["repaired_chunks"] == 59


def test_a_frozen_member_does_not_stop_the_others() -> None:
    net = FaultyNetwork()
    ada, nodes = host_group(net, 2, SMALL_LIMITS)
    model = ada.add(random_bytes(1_000_000))
    net.freeze("n1", until=200.0)
    ada.endpoint.broadcast(
        0.0, "hall", "trainer", [node.address for node in nodes], content("s", "trainer", b"", model), "k"
    )
    net.run(until=10.0)
    assert ada.acked == [("k", "n0")]
    net.run()
    assert sorted(ada.acked) == [("k", "n0"), ("k", "n1")]


def test_members_that_hold_the_blob_are_asked_before_it_is_broadcast() -> None:
    net = FaultyNetwork()
    ada, nodes = host_group(net, 4)
    model = ada.add(random_bytes(3_000_000))
    members = [node.address for node in nodes]
    ada.endpoint.broadcast(0.0, "hall", "trainer", members, content("s", "trainer", b"1", model), "k1")
    net.run()
    nodes[3].blobs.clear()
    before = dict(net.payload_bytes)
    ada.endpoint.broadcast(net.now, "hall", "trainer", members, content("s", "trainer", b"2", model), "k2")
    net.run()
    assert all(len(node.arrived) == 2 for node in nodes)
    assert net.payload_bytes["cast"] - before["cast"] < 2000
    assert net.payload_bytes["d2d"] - before["d2d"] < 1.02 * model.size  # the one that dropped it


def test_a_broadcast_refused_as_stale_by_all_is_broadcast_again_under_the_newer_view() -> None:
    net = FaultyNetwork()
    ada, nodes = host_group(net, 4)
    net.decide = lambda site, message: "accept" if message.view >= 1 else "stale_view"
    ada.endpoint.broadcast(
        0.0,
        "hall",
        "trainer",
        [node.address for node in nodes],
        content("s", "trainer", b"", ada.add(random_bytes(2_000_000))),
        "k",
    )
    net.run()
    assert len(ada.refused) == 4
    before = dict(net.payload_bytes)
    ada.endpoint.set_header(net.now, 1, 0)
    net.run()
    assert len(ada.acked) == 4
    assert net.payload_bytes["cast"] - before["cast"] < 3000
    assert net.payload_bytes["d2d"] - before["d2d"] < 3000


def test_a_forgotten_member_no_longer_counts() -> None:
    net = FaultyNetwork()
    ada, nodes = host_group(net, 3, SMALL_LIMITS)
    net.freeze("n0", until=10_000.0)
    ada.endpoint.broadcast(
        0.0,
        "hall",
        "trainer",
        [node.address for node in nodes],
        content("s", "trainer", b"", ada.add(random_bytes(200_000))),
        "k",
    )
    net.run(until=5.0)
    assert [node for _, node, _ in unacked_messages(ada.endpoint)] == ["n0"]
    ada.endpoint.forget_peer("n0")
    assert unacked_messages(ada.endpoint) == []
    assert ada.endpoint.digests() == set()


@pytest.mark.slow
def test_a_large_model_reaches_eight_nodes() -> None:
    net = FaultyNetwork(delay_s=0.001)
    ada, nodes = host_group(net, 8, TransferLimits(chunk_bytes=120 * 1024))
    model = random_bytes(64 << 20)
    named = ada.add(model)
    for node in nodes[:4]:
        ada.endpoint.send(0.0, node.address, content("s", "t", b"", named), "k")
    ada.endpoint.broadcast(
        0.0, "hall", "trainer", [node.address for node in nodes[4:]], content("s", "trainer", b"", named), "c"
    )
    net.run()
    assert all(bytes(node.blobs[named.digest]) == model for node in nodes)


@pytest.mark.parametrize("probes", [0, 7, 21])
def test_a_forgotten_peer_that_returns_answers_the_first_probe(probes: int) -> None:
    """The numbers of probes go on: with those of a new line the receiver's echo, of the old one, would mean nothing for
    a long time.
    """
    net = FaultyNetwork()
    ada, bob = net.add_host("ada"), net.add_host("bob")
    net.decide = lambda site, message: "park" if message.content.body == b"park" else "accept"
    ada.endpoint.send(net.now, bob.address, content("x", "y", b"park"), "parked")
    for each in range(probes):  # each reconnection asks once more
        net.call_at(
            1.0 + each, lambda: (ada.endpoint.disconnected(net.now), ada.endpoint.connected(net.now), net.pump(ada))
        )
    net.run(until=probes + 5.0)
    ada.endpoint.forget_peer("bob")
    net.run(until=probes + 6.0)
    model = ada.add(random_bytes(600_000))
    net.now = probes + 6.0
    lost: list[bytes] = []

    def lose(frame: Any, receiver: str) -> bool:
        chunk = (
            frames.decode_chunk(frame.payload) if receiver == "bob" and frame.payload[0] == frames.CHUNK_MAGIC else None
        )
        last = chunk is not None and chunk.chunk_index == chunk.chunk_count - 1
        if last:
            lost.append(frame.payload)
        return last and len(lost) == 1

    net.should_drop = lose
    ada.endpoint.send(net.now, bob.address, content("x", "y", b"", model), "model")
    arrived: list[float] = []
    net.on_step = lambda each: (
        arrived.append(each.now) if not arrived and any(key == "model" for key, _ in ada.acked) else None
    )
    net.run(until=net.now + 1000.0)
    assert len(lost) == 2 and arrived[0] - (probes + 6.0) < 5.0
