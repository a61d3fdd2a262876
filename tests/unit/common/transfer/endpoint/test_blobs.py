"""The endpoint between two hosts: messages, blobs, chunks, windows."""

from __future__ import annotations

import pytest

from fog_common.errors import FogError, TooLarge
from fog_common.transfer.messages import Address, BlobMeta, PublishFrame, TransferLimits
from support.endpoints import (
    SMALL_LIMITS,
    chunk_index,
    frames_in_flight,
    host_pair,
    only_blob,
    random_bytes,
    unacked_messages,
)
from support.faulty_network import TOPIC_KIND, FaultyNetwork, NetworkFaults, content


def test_a_message_without_blobs_is_two_frames() -> None:
    net = FaultyNetwork()
    ada, bob = host_pair(net)
    ada.endpoint.set_header(0.0, view=3, root_safe_label=7)
    ada.endpoint.send(0.0, bob.address, content("server", "trainer-1", b"hello"), "k")
    net.run()
    (message,) = bob.arrived
    assert message.content == content("server", "trainer-1", b"hello")
    assert (message.view, message.root_safe_label, message.incarnation, message.node) == (3, 7, 1, "ada")
    assert ada.acked == [("k", "bob")]
    assert net.frame_count == 2


def test_small_blobs_travel_inside_the_message() -> None:
    net = FaultyNetwork()
    ada, bob = host_pair(net)
    blobs = [ada.add(random_bytes(30_000, seed)) for seed in range(2)]
    ada.endpoint.send(0.0, bob.address, content("s", "t", b"", *blobs, ada.add(b"")), "k")
    net.run()
    assert [len(bob.blobs[blob.digest]) for blob in bob.arrived[0].content.blobs] == [30_000, 30_000, 0]
    assert net.frame_count == 2


@pytest.mark.parametrize("name", ["", "~ada-1-1"])
def test_sending_a_model_adds_at_most_two_percent_of_overhead(name: str) -> None:
    net = FaultyNetwork()
    ada, bob = host_pair(net)
    model = random_bytes(4 << 20)
    ada.endpoint.send(0.0, bob.address, content("s", "t", b"", ada.add(model, name)), "k")
    net.run()
    assert only_blob(bob) == model
    assert sum(net.payload_bytes.values()) <= 1.02 * len(model)


def test_frames_keep_to_the_brokers_limit() -> None:
    net = FaultyNetwork()
    limits = TransferLimits(chunk_bytes=2048, inline_bytes=64 * 1024)
    ada, bob = host_pair(net, limits)
    sizes: list[int] = []
    net.should_drop = lambda frame, receiver: sizes.append(len(frame.payload)) is not None
    blobs = [ada.add(random_bytes(700, seed)) for seed in range(4)]
    ada.endpoint.send(0.0, bob.address, content("s", "t", random_bytes(50_000), *blobs), "long body")
    ada.endpoint.send(0.0, bob.address, content("s", "t", b"", *blobs), "no room inside")
    net.run()
    assert sorted(message.content.body for message in bob.arrived) == [b"", random_bytes(50_000)]
    assert max(sizes) <= 2048
    assert set(bob.blobs) == {blob.digest for blob in blobs}  # a body is no blob


def test_smaller_limits_cut_what_is_on_the_way_anew() -> None:
    net = FaultyNetwork()
    ada, bob = host_pair(net, TransferLimits(chunk_bytes=64 * 1024, inline_bytes=8000))
    model = random_bytes(900_000)
    ada.endpoint.send(0.0, bob.address, content("s", "t", random_bytes(5000), ada.add(model)), "k1")
    ada.endpoint.send(0.0, bob.address, content("s", "u", random_bytes(9000), ada.add(random_bytes(3000))), "k2")
    net.should_drop = lambda frame, receiver: len(frame.payload) > 2000  # the broker drops what is too large for it
    net.call_at(1.0, lambda: ada.endpoint.set_limits(TransferLimits(chunk_bytes=2000, inline_bytes=1000)))
    net.call_at(1.0, lambda: net.pump(ada))
    net.run()
    assert sorted(ada.acked) == [("k1", "bob"), ("k2", "bob")]
    assert {message.content.to: message.content.body for message in bob.arrived} == {
        "t": random_bytes(5000),
        "u": random_bytes(9000),
    }


def test_a_blob_that_is_there_is_not_sent_again() -> None:
    net = FaultyNetwork()
    ada, bob = host_pair(net)
    model = ada.add(random_bytes(3_000_000))
    ada.endpoint.send(0.0, bob.address, content("s", "t", b"1", model), "k1")
    net.run()
    before = net.payload_bytes["d2d"]
    ada.endpoint.send(net.now, bob.address, content("s", "t", b"2", model), "k2")
    net.run()
    assert len(bob.arrived) == 2
    assert net.payload_bytes["d2d"] - before < 2000


@pytest.mark.parametrize("place", range(3))
@pytest.mark.parametrize("brought", [False, True])
def test_a_blob_that_came_another_way_makes_no_chunk_seem_lost(place: int, brought: bool) -> None:
    """The receiver has the blob already, or a neighbour brings it, while earlier chunks of the other blobs are on their
    way.
    """
    net = FaultyNetwork()
    ada, bob = host_pair(net)
    cleo, blobs = net.add_host("cleo"), [ada.add(random_bytes(100_000, 1)), ada.add(random_bytes(100_000, 2))]
    blobs.insert(place, ada.add(random_bytes(5000)))
    ada.endpoint.send(0.0, bob.address, content("s", "t", b"", *blobs), "k")
    offer, *chunks = ada.endpoint.take()
    if not brought:
        bob.add(random_bytes(5000))
    net.publish(ada, offer)
    if brought:
        cleo.endpoint.send(0.0, bob.address, content("c", "t", b"", cleo.add(random_bytes(5000))), "k")
    net.run(until=0.5)
    for chunk in chunks:
        net.publish(ada, chunk)
    net.run(until=1.9)  # before any stall timer
    assert ada.acked == [("k", "bob")] and ada.endpoint.counters == {}


def test_a_complete_blob_shows_that_an_earlier_chunk_is_lost() -> None:
    net = FaultyNetwork()
    ada, bob = host_pair(net)
    blobs, lost = [ada.add(random_bytes(100_000, 1)), ada.add(random_bytes(100_000, 2))], [0]
    net.should_drop = lambda frame, receiver: chunk_index(frame) in lost and lost.pop() == 0
    ada.endpoint.send(0.0, bob.address, content("s", "t", b"", *blobs), "k")
    net.run(until=1.9)  # before any stall timer
    assert ada.acked == [("k", "bob")] and ada.endpoint.counters == {"repaired_chunks": 1}


def test_a_blob_that_was_dropped_there_is_sent_again() -> None:
    net = FaultyNetwork()
    ada, bob = host_pair(net)
    model = ada.add(random_bytes(3_000_000))
    ada.endpoint.send(0.0, bob.address, content("s", "t", b"1", model), "k1")
    net.run()
    bob.blobs.clear()
    ada.endpoint.send(net.now, bob.address, content("s", "t", b"2", model), "k2")
    started = net.now
    net.run(until=started + 1.0)
    assert len(bob.arrived) == 2
    assert bytes(bob.blobs[model.digest]) == random_bytes(3_000_000)


def test_two_messages_share_the_blob_on_its_way() -> None:
    net = FaultyNetwork()
    ada, bob = host_pair(net)
    model = ada.add(random_bytes(3_000_000))
    for key in ("k1", "k2"):
        ada.endpoint.send(0.0, bob.address, content("s", "t", key.encode(), model), key)
    net.run()
    assert len(bob.arrived) == 2
    assert net.payload_bytes["d2d"] < 1.02 * model.size


def test_a_blob_dropped_by_the_table_while_the_messages_other_blob_comes_is_put_back() -> None:
    net = FaultyNetwork()
    ada, bob = host_pair(net, SMALL_LIMITS)
    first, second = ada.add(random_bytes(5000, 1)), ada.add(random_bytes(200_000, 2))
    ada.endpoint.send(0.0, bob.address, content("s", "t", b"", first, second), "k")
    swept: list[float] = []

    def sweep(net: FaultyNetwork) -> None:
        if not bob.arrived and bob.blobs.pop(first.digest, None) is not None:
            swept.append(net.now)

    net.on_step = sweep
    net.run()
    assert swept
    assert {first.digest, second.digest} == set(bob.blobs)


def test_lost_chunks_alone_are_sent_again_and_soon() -> None:
    net = FaultyNetwork()
    ada, bob = host_pair(net, SMALL_LIMITS)
    model = ada.add(random_bytes(400_000))
    lost = {5, 40, 41, 42}
    net.should_drop = lambda frame, receiver: chunk_index(frame) in lost and not lost.discard(chunk_index(frame) or 0)
    ada.endpoint.send(0.0, bob.address, content("s", "t", b"", model), "k")
    net.run(until=1.9)  # before any stall timer
    assert only_blob(bob) == random_bytes(400_000)
    assert ada.endpoint.counters["repaired_chunks"] == 4
    assert "duplicate_chunks" not in bob.endpoint.counters


def test_a_lost_last_chunk_is_asked_for_after_the_stall_time() -> None:
    net = FaultyNetwork()
    ada, bob = host_pair(net, SMALL_LIMITS)
    model = ada.add(random_bytes(4096 * 10))
    lost = {10}
    net.should_drop = lambda frame, receiver: chunk_index(frame) in lost and not lost.discard(10)
    ada.endpoint.send(0.0, bob.address, content("s", "t", b"", model), "k")
    net.run(until=1.99)
    assert not bob.arrived
    net.run(until=2.5)
    assert only_blob(bob) == random_bytes(4096 * 10)
    assert ada.endpoint.counters == {"probes": 1, "repaired_chunks": 1}


def test_a_reconnect_resumes_and_repeats_nothing_that_arrived() -> None:
    net = FaultyNetwork()
    ada, bob = host_pair(net, SMALL_LIMITS)
    model = ada.add(random_bytes(4_000_000))
    ada.endpoint.send(0.0, bob.address, content("s", "t", b"", model), "k")
    net.call_at(1.0, lambda: net.disconnect("ada", reconnect_at=500.0))
    net.run(until=499.0)
    half = net.payload_bytes["d2d"]
    assert model.size * 0.1 < half < model.size * 0.9
    net.run()
    assert only_blob(bob) == random_bytes(4_000_000)
    assert net.payload_bytes["d2d"] < 1.05 * model.size


def test_nothing_is_published_while_the_bus_is_away() -> None:
    net = FaultyNetwork()
    ada, bob = host_pair(net)
    ada.endpoint.disconnected(0.0)
    ada.endpoint.send(0.0, bob.address, content("s", "t", b""), "k")
    assert ada.endpoint.take() == []
    assert ada.endpoint.next_timer() is None
    ada.endpoint.connected(5.0)
    net.run()
    assert ada.acked == [("k", "bob")]


def test_a_frozen_receiver_is_asked_ever_more_rarely_and_its_queue_stays_small() -> None:
    net = FaultyNetwork()
    ada, bob = host_pair(net, SMALL_LIMITS)
    for number in range(50):
        ada.endpoint.send(
            0.0, bob.address, content("s", "t", random_bytes(500), ada.add(random_bytes(40_000, number))), number
        )
    net.freeze("bob", until=300.0)
    net.run(until=299.0)
    assert len(bob.backlog) <= SMALL_LIMITS.window_chunks + 15
    assert frames_in_flight(ada.endpoint, "bob") <= SMALL_LIMITS.window_chunks + 1
    net.run()
    assert len(bob.arrived) == 50
    assert unacked_messages(ada.endpoint) == []


def test_windows_are_never_exceeded_and_used() -> None:
    net = FaultyNetwork(3, NetworkFaults(loss=0.05, repeat=0.05))
    ada, bob = host_pair(net, SMALL_LIMITS)
    for number in range(10):
        ada.endpoint.send(0.0, bob.address, content("s", "t", b"", ada.add(random_bytes(100_000, number))), number)
    in_flight: list[int] = []
    net.on_step = lambda net: in_flight.append(frames_in_flight(ada.endpoint, "bob"))
    net.run()
    assert max(in_flight) in {SMALL_LIMITS.window_chunks, SMALL_LIMITS.window_chunks + 1}
    assert len(bob.arrived) == 10


def test_many_senders_together_keep_the_receivers_inbox_bounded() -> None:
    net = FaultyNetwork(delay_s=0.001)
    root = net.add_host(
        "root", limits=TransferLimits(chunk_bytes=1024, inline_bytes=0, window_chunks=32, inbox_messages=60)
    )
    senders = [
        net.add_host(f"n{i}", limits=TransferLimits(chunk_bytes=1024, inline_bytes=0, window_chunks=32))
        for i in range(10)
    ]
    for number, site in enumerate(senders):
        site.endpoint.send(0.0, root.address, content("s", "t", b"", site.add(random_bytes(300_000, number))), "k")
    in_flight: list[int] = []
    net.on_step = lambda net: in_flight.append(
        sum(frames_in_flight(site.endpoint, "root") for site in senders) if net.now > 0.01 else 0
    )
    net.run()
    assert len(root.arrived) == 10
    assert max(in_flight) <= 60


def test_chunks_of_several_blobs_come_in_turn() -> None:
    net = FaultyNetwork()
    ada, bob = host_pair(net, SMALL_LIMITS)
    small, large = ada.add(random_bytes(20_000, 1)), ada.add(random_bytes(4_000_000, 2))
    ada.endpoint.send(0.0, bob.address, content("s", "t", b"large", large), "large")
    ada.endpoint.send(0.0, bob.address, content("s", "t", b"small", small), "small")
    net.run()
    assert [message.content.body for message in bob.arrived] == [b"small", b"large"]


def test_planes_follow_the_tiers_and_sites() -> None:
    net = FaultyNetwork()
    edge = net.add_host("edge-1", site="hall", tier="edge")
    other = net.add_host("edge-2", site="yard", tier="edge")
    cloud = net.add_host("cloud-1", site="cloud", tier="cloud")
    near = net.add_host("fog-1", site="hall", tier="fog")
    for target, plane in ((other, "up"), (cloud, "up"), (near, "d2d")):
        edge.endpoint.send(0.0, target.address, content("s", "t", b""), "k")
        (frame,) = edge.endpoint.take()
        assert isinstance(frame, PublishFrame)
        assert frame.plane == plane
    cloud.endpoint.send(0.0, edge.address, content("s", "t", b""), "k")
    assert [frame.plane for frame in cloud.endpoint.take() if isinstance(frame, PublishFrame)] == ["down"]


def test_an_oversized_or_missing_payload_is_refused_by_the_sender() -> None:
    ada = FaultyNetwork().add_host("ada", limits=TransferLimits(max_body_bytes=100, max_blob_bytes=1000))
    to = Address("bob", "hall", "edge", TOPIC_KIND)
    with pytest.raises(TooLarge, match="101 B, limit 100 B"):
        ada.endpoint.send(0.0, to, content("s", "t", bytes(101)), "k")
    with pytest.raises(TooLarge, match="1001 B, limit 1000 B"):
        ada.endpoint.send(0.0, to, content("s", "t", b"", ada.add(bytes(1001))), "k")
    with pytest.raises(FogError, match="is not here"):
        ada.endpoint.send(0.0, to, content("s", "t", b"", BlobMeta("0" * 64, 5)), "k")
    assert ada.endpoint.take() == []
    assert unacked_messages(ada.endpoint) == []


def test_unacknowledged_messages_show_their_remaining_bytes() -> None:
    net = FaultyNetwork()
    ada, bob = host_pair(net, SMALL_LIMITS)
    ada.endpoint.send(1.5, bob.address, content("s", "t", b"", ada.add(random_bytes(100_000))), "k")
    assert unacked_messages(ada.endpoint) == [("k", "bob", 100_000)]
    net.run(until=0.05)
    ((_, _, left),) = unacked_messages(ada.endpoint)
    assert 0 < left < 100_000
    net.run()
    assert unacked_messages(ada.endpoint) == []
