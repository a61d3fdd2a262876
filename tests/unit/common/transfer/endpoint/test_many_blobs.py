"""A message takes any number of blobs, also through a broker that takes only small frames."""

from __future__ import annotations

import msgspec
import pytest

from fog_common.runtime.refs import BlobTable
from fog_common.transfer import frames
from fog_common.transfer.messages import PublishFrame, TransferLimits
from fog_common.wire import topics
from support.endpoints import SMALL_LIMITS, host_pair, random_bytes
from support.faulty_network import FaultyNetwork, NetworkFaults, content

LIMITS = TransferLimits(stall_s=0.5)


@pytest.mark.thorough
@pytest.mark.parametrize("limits", [LIMITS, SMALL_LIMITS], ids=["usual", "small"])
@pytest.mark.parametrize("count", [3, 255, 256, 257, 1000])
def test_a_message_of_any_number_of_blobs_arrives_intact(count: int, limits: TransferLimits) -> None:
    net = FaultyNetwork(seed=count, faults=NetworkFaults(loss=0.05, repeat=0.05, reorder=True, until=20.0))
    ada, bob = host_pair(net, limits)
    blobs = tuple(ada.add(random_bytes(200 + 7 * number, number)) for number in range(count))
    sizes: list[int] = []
    net.should_drop = lambda frame, receiver: bool(sizes.append(len(frame.payload)))
    ada.endpoint.send(0.0, bob.address, content("s", "t", b"body", *blobs), "k")
    net.run()
    (message,) = bob.arrived
    assert message.content.body == b"body"
    assert set(message.content.blobs) == set(blobs)
    assert ada.acked == [("k", "bob")]
    assert max(sizes) <= limits.chunk_bytes, "a frame over the broker's limit"
    assert not ada.endpoint.digests(), "nothing of it stays"


def test_a_message_on_its_way_is_packed_anew_for_a_broker_that_takes_less() -> None:
    net = FaultyNetwork()
    ada, bob = host_pair(net, TransferLimits(chunk_bytes=60_000, inline_bytes=0))
    blobs = tuple(ada.add(random_bytes(3000 + number, number)) for number in range(400))
    ada.endpoint.send(0.0, bob.address, content("s", "t", b"body", *blobs), "k")
    max_frame_bytes = 60_000
    net.should_drop = lambda frame, receiver: len(frame.payload) > max_frame_bytes

    def shrink(to: int) -> None:
        nonlocal max_frame_bytes
        max_frame_bytes = to
        ada.endpoint.set_limits(msgspec.structs.replace(ada.endpoint.limits, chunk_bytes=to))

    net.call_at(0.015, lambda: shrink(20_000))
    net.call_at(0.045, lambda: shrink(4096))
    net.run()
    (message,) = bob.arrived
    assert set(message.content.blobs) == set(blobs)
    assert ada.acked == [("k", "bob")]
    assert not ada.endpoint.digests() and not bob.endpoint.digests()


@pytest.mark.parametrize(
    ("last", "reason"),
    [
        (b"nonsense", "malformed"),
        (msgspec.msgpack.encode((b"body", [("0" * 64, b"other bytes")])), "wrong_hash"),
        (msgspec.msgpack.encode((b"body", [("../name", b"bytes")])), "malformed"),
        (msgspec.msgpack.encode((bytes(2000), [])), "too_large"),
    ],
)
def test_an_invalid_overflow_part_is_refused_once(last: bytes, reason: str) -> None:
    net = FaultyNetwork()
    ada, bob = host_pair(net, TransferLimits(max_body_bytes=1000))
    offer = frames.Offer(
        1, 0, -1, "", 1, 1, "s", "t", b"",
        manifest=(frames.ManifestEntry("~~1-1", len(last)),), inline=(memoryview(last),), has_overflow=True,
    )  # fmt: skip
    ada.endpoint.send(0.0, bob.address, content("s", "t", b"x"), "k")
    (frame,) = ada.endpoint.take()
    assert isinstance(frame, PublishFrame)
    bob.endpoint.on_frame(0.0, topics.parse(frame.topic), bytes(frames.encode(offer)))
    net.run()
    assert bob.arrived == []
    assert bob.endpoint.rejected == {reason: 1}
    assert ada.refused == [("k", "bob", reason)]


def test_a_blob_that_was_on_the_disk_outlives_its_file() -> None:
    """Another task's checkpoint removes files as soon as it does not need them, perhaps before the message's own
    checkpoint is written.
    """
    net = FaultyNetwork()
    ada, bob = host_pair(net, SMALL_LIMITS)
    blob = ada.add(random_bytes(9000))
    files = {blob.digest: memoryview(random_bytes(9000))}

    class Disk:
        def read(self, digest: str) -> memoryview | None:
            return files.get(digest)

    table = bob.blobs = BlobTable(Disk())  # type: ignore[assignment]
    bob.__post_init__()
    ada.endpoint.send(0.0, bob.address, content("s", "t", b"body", blob), "k")
    net.run()
    assert len(bob.arrived) == 1
    files.clear()
    assert table.get(blob.digest) == random_bytes(9000)
