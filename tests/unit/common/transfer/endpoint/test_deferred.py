"""Messages whose blobs another host brings."""

from __future__ import annotations

import pytest

from fog_common.transfer.messages import TransferLimits
from support.endpoints import only_blob, random_bytes, unacked_messages
from support.faulty_network import FaultyNetwork, NetworkFaults, blob_meta, content


@pytest.mark.parametrize("size", [2000, 3 << 20])
@pytest.mark.parametrize("first", ["head", "neighbour"])
def test_a_blob_that_a_neighbour_brings_costs_its_sender_nothing(size: int, first: str) -> None:
    """Whoever comes first, and whether the blob travels inside the neighbour's message or in chunks."""
    net = FaultyNetwork()
    head, neighbour, member = (net.add_host(name) for name in ("head", "neighbour", "member"))
    model = random_bytes(size)
    later = 0.0 if first == "neighbour" else 1.0

    def pass_on() -> None:
        neighbour.endpoint.send(net.now, member.address, content("t1", "t2", b"bytes", neighbour.add(model)), "bytes")
        net.pump(neighbour)

    def send_deferred() -> None:
        head.endpoint.send(
            net.now, member.address, content("head", "t2", b"word", head.add(model)), "word", defer_s=30.0
        )
        net.pump(head)

    net.call_at(later, pass_on)
    net.call_at(1.0 - later, send_deferred)
    net.run(until=20.0)
    assert [message.content.body for message in member.arrived] == [b"bytes", b"word"]
    assert (head.acked, neighbour.acked) == ([("word", "member")], [("bytes", "member")])
    assert sum(net.payload_bytes.values()) < size + 1500 + 0.01 * size
    assert unacked_messages(member.endpoint) == unacked_messages(head.endpoint) == []


@pytest.mark.parametrize("brought", ["nothing", "other bytes"])
def test_the_sender_sends_a_deferred_blob_itself_after_the_delay(brought: str) -> None:
    net = FaultyNetwork()
    head, neighbour, member = (net.add_host(name) for name in ("head", "neighbour", "member"))
    model = random_bytes(100_000)
    if brought == "other bytes":
        neighbour.endpoint.send(
            0.0, member.address, content("t1", "t2", b"bytes", neighbour.add(random_bytes(100_000, 1))), "bytes"
        )
    head.endpoint.send(0.0, member.address, content("head", "t2", b"word", head.add(model)), "word", defer_s=30.0)
    net.run(until=29.0)
    assert "word" not in {message.content.body.decode() for message in member.arrived}
    assert sum(head.endpoint.counters.values()) == 0, "no probes meanwhile"
    net.run(until=33.0)
    member.arrived = member.arrived[-1:]
    assert only_blob(member) == model


def test_a_blob_that_another_message_needs_leaves_at_once() -> None:
    net = FaultyNetwork()
    head, member = net.add_host("head"), net.add_host("member")
    model = head.add(random_bytes(100_000))
    head.endpoint.send(0.0, member.address, content("head", "t2", b"later", model), 1, defer_s=30.0)
    net.run(until=1.0)
    head.endpoint.send(net.now, member.address, content("head", "t2", b"now", model), 2)
    net.run(until=2.0)
    assert {message.content.body for message in member.arrived} == {b"now", b"later"}


@pytest.mark.parametrize("seed", range(8))
def test_a_deferred_message_survives_a_storm(seed: int) -> None:
    net = FaultyNetwork(seed, NetworkFaults(loss=0.3, repeat=0.1, corrupt=0.05, reorder=True, until=50.0))
    small = TransferLimits(chunk_bytes=4096, inline_bytes=1000, window_chunks=8)
    head, neighbour, member = (net.add_host(name, limits=small) for name in ("head", "neighbour", "member"))
    model = random_bytes(50_000, seed)
    head.endpoint.send(0.0, member.address, content("head", "t2", b"word", head.add(model)), "word", defer_s=10.0)
    if seed % 2:
        neighbour.endpoint.send(0.0, member.address, content("t1", "t2", b"bytes", neighbour.add(model)), "bytes")
    net.run()
    assert bytes(member.blobs[blob_meta(model).digest]) == model
    assert head.acked == [("word", "member")]
    assert [message.content.body for message in member.arrived].count(b"word") == 1
