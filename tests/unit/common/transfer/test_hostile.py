"""A member or a stranger that sends whatever it likes: it costs itself, no other sender, and never the process."""

from __future__ import annotations

import copy
import random
import tracemalloc
import zlib

import msgspec
import pytest
from blake3 import blake3
from hypothesis import example, given, settings
from hypothesis import strategies as st

from fog_common.transfer import frames
from fog_common.transfer.endpoint import Endpoint
from fog_common.transfer.frames import Chunk, ManifestEntry, Offer, StateProbe
from fog_common.transfer.incoming import MAX_REMEMBERED_MESSAGES
from fog_common.transfer.messages import Address, PublishFrame, TransferLimits
from fog_common.wire import topics
from support.endpoints import SMALL_LIMITS, random_bytes, unacked_messages
from support.faulty_network import TOPIC_KIND, EndpointHost, FaultyNetwork, content
from support.few import example_count

PLACES = {node: Address(node, "hall", "edge", TOPIC_KIND) for node in ("ada", "bob", "eve")}


def route(sender: str) -> topics.Route:
    return topics.Route("d2d", "hall", "bob", sender, TOPIC_KIND)


def feed(site: EndpointHost, *payloads: bytes | bytearray, sender: str = "eve") -> None:
    for payload in payloads:
        site.endpoint.on_frame(site_now(site), route(sender), payload)


def site_now(site: EndpointHost) -> float:
    return site.endpoint._now


def offer(
    number: int, *parts: ManifestEntry, view: int = 0, stream: str = "", inline: tuple[memoryview, ...] = ()
) -> bytearray:
    return frames.encode(Offer(1, view, -1, stream, number, 0, "s", "t", b"", parts, inline))


def chunk(number: int, place: int, total: int, body: bytes) -> bytes:
    return frames.encode_chunk(Chunk(2, 1, number, place, total), memoryview(body), zlib.crc32(body))


def assert_honest_message_arrives(net: FaultyNetwork, site: EndpointHost) -> None:
    ada, before = net.hosts["ada"], len(site.arrived)
    ada.endpoint.send(net.now, site.address, content("s", "t", b"", ada.add(random_bytes(100_000, before))), "honest")
    net.run(net.now + 60)
    assert len(site.arrived) == before + 1


def test_memory_use_is_proportional_to_the_bytes_received():
    """Many large blobs are announced; of some one piece is sent, the first or the last."""
    for place in (0, 59):
        site = FaultyNetwork().add_host("bob")
        tracemalloc.start()
        try:
            sent = 0
            for number in range(1, 257):
                part = ManifestEntry(blake3(bytes([place, number % 256])).hexdigest(), 60 << 20, number, 1 << 20)
                payloads = (
                    [offer(number, part), chunk(number, place, part.chunk_count, bytes(1 << 20))]
                    if number < 4
                    else [offer(number, part)]
                )
                sent += sum(map(len, payloads))
                feed(site, *payloads)
                site.endpoint.take()
            assert tracemalloc.get_traced_memory()[1] < 3 * sent + (2 << 20)
        finally:
            tracemalloc.stop()
        assert not site.endpoint.rejected


def test_a_complete_blob_lets_only_one_more_take_its_memory_in_advance():
    site, payload = FaultyNetwork().add_host("bob"), bytes(1 << 18)
    parts = [ManifestEntry(f"~eve-1-{number}", 16 << 18, number, 1 << 18) for number in range(1, 6)]
    feed(site, offer(1, parts[0]), *(chunk(1, place, 16, payload) for place in range(16)))
    tracemalloc.start()
    try:
        for part in parts[1:]:
            feed(site, offer(part.number, part), chunk(part.number, 0, 16, payload))
        assert 4 << 20 < tracemalloc.get_traced_memory()[0] < 6 << 20
    finally:
        tracemalloc.stop()


def test_short_frames_cost_little():
    """5.6 kB in 64 messages, each with a chunk of 1 kB or less."""
    site = FaultyNetwork().add_host("bob")
    tracemalloc.start()
    try:
        for number in range(1, 65):
            size = 2 * frames.MIN_CHUNK_CONTENT_BYTES - 990
            part = ManifestEntry(blake3(bytes([number])).hexdigest(), size, number, frames.MIN_CHUNK_CONTENT_BYTES)
            feed(site, offer(number, part), chunk(number, 1, 2, bytes(size - frames.MIN_CHUNK_CONTENT_BYTES)))
            site.endpoint.take()
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()
    assert not site.endpoint.rejected


def test_a_small_blob_does_not_keep_its_frame():
    net = FaultyNetwork()
    site = net.add_host("bob")
    site.endpoint.take()
    tracemalloc.start()
    try:
        for number in range(1, 30):
            small, large = b"%d" % number, bytes(200_000)
            parts = (
                ManifestEntry(blake3(small).hexdigest(), len(small)),
                ManifestEntry(f"~eve-1-{number}", len(large)),
            )
            feed(site, offer(number, *parts, inline=(memoryview(small), memoryview(large))))
            net.pump(site)
            del site.blobs[f"~eve-1-{number}"]
        assert len(site.arrived) == 29
        assert tracemalloc.get_traced_memory()[0] < 1 << 20
    finally:
        tracemalloc.stop()


def test_each_peer_has_its_own_byte_quota():
    net = FaultyNetwork()
    site = net.add_host("bob", limits=TransferLimits(peer_bytes=1_000_000))
    net.add_host("ada")
    feed(site, *(offer(number, ManifestEntry(f"~eve-1-{number}", 300_000, number, 4000)) for number in range(1, 9)))
    assert site.endpoint.rejected == {"full": 5}
    feed(site, offer(9, ManifestEntry("~eve-1-9", 1_000_001, 9, 4000)))
    assert site.endpoint.rejected == {"full": 5, "too_large": 1}
    assert_honest_message_arrives(net, site)


def test_the_memory_of_refused_messages_is_bounded():
    net = FaultyNetwork()
    site = net.add_host("bob")
    net.add_host("ada")
    large = ManifestEntry("0" * 64, site.endpoint.limits.max_blob_bytes, 1, 1 << 20)
    parts = tuple(msgspec.structs.replace(large, digest=f"{number:064x}", number=number + 1) for number in range(9))
    feed(site, *(offer(number, *parts) for number in range(MAX_REMEMBERED_MESSAGES + 100)))
    assert sum(map(len, site.endpoint._receiver._sources["eve"].streams.values())) == MAX_REMEMBERED_MESSAGES
    assert_honest_message_arrives(net, site)


def test_messages_refused_as_full_arrive_once_there_is_capacity():
    net = FaultyNetwork()
    ada, site = net.add_host("ada", limits=SMALL_LIMITS), net.add_host("bob", limits=TransferLimits(peer_bytes=250_000))
    for number in range(6):
        ada.endpoint.send(0.0, site.address, content("s", "t", b"", ada.add(random_bytes(100_000, number))), number)
    net.run()
    assert len(site.arrived) == 6 and site.endpoint.rejected["full"] > 0


@pytest.mark.parametrize("chunk_bytes", [1024, 262_144])
def test_no_answer_is_longer_than_a_frame(chunk_bytes: int):
    """Every question, and every blob with gaps; the broker would refuse a longer answer."""
    site = FaultyNetwork().add_host("bob", limits=TransferLimits(chunk_bytes=chunk_bytes, inline_bytes=10))
    for number in range(1, 200):
        feed(site, offer(number, ManifestEntry(f"~eve-1-{number}", 900_000_000, number, 1000), stream="x" * 150))
        feed(site, chunk(number, 899_999, 900_000, bytes(1000)), chunk(number, 5000, 900_000, bytes(1000)))
    streams = [f"{number:0>150}" for number in range(900)]
    feed(site, frames.encode(StateProbe(1, 0, 1, (), tuple((stream, 1) for stream in streams), tuple(range(1, 1000)))))
    answers = [output.payload for output in site.endpoint.take() if isinstance(output, PublishFrame)]
    assert max(map(len, answers)) <= chunk_bytes
    acks = [frames.decode(answer, chunk_bytes) for answer in answers]
    assert all(isinstance(ack, frames.Ack) for ack in acks)
    statuses = [(state.stream, state.status) for ack in acks if isinstance(ack, frames.Ack) for state in ack.messages]
    assert {stream for stream, status in statuses if status == frames.UNKNOWN} == set(streams)
    assert sum(len(state.bitmap) for ack in acks if isinstance(ack, frames.Ack) for state in ack.blobs) <= 4096


@pytest.mark.thorough
def test_an_answer_in_pieces_repeats_no_chunk():
    """Many blobs on their way to a receiver that may only send short frames."""
    net = FaultyNetwork(delay_s=0.5)
    ada, site = (
        net.add_host("ada", limits=TransferLimits(chunk_bytes=4096, inline_bytes=10)),
        net.add_host("bob", limits=TransferLimits(chunk_bytes=1024)),
    )
    for number in range(300):
        ada.endpoint.send(0.0, site.address, content("s", "t", b"", ada.add(random_bytes(9000, number))), number)
    net.run()
    assert len(site.arrived) == 300
    assert "repaired_chunks" not in ada.endpoint.counters and "duplicate_chunks" not in site.endpoint.counters


@pytest.mark.thorough
def test_one_nodes_messages_lock_nobody_out():
    """More streams, messages and gaps than one peer may have."""
    net = FaultyNetwork()
    site = net.add_host("bob")
    net.add_host("ada")
    for number in range(1, 20_000):
        site.endpoint.on_frame(0.0, route("eve"), offer(2 * number, stream=f"{number % 50}"))
        net.pump(site)
    (memories,) = [source.streams for node, source in site.endpoint._receiver._sources.items() if node == "eve"]
    assert sum(map(len, memories.values())) <= 8192 and len(memories) <= 32
    assert_honest_message_arrives(net, site)


def test_an_internal_error_affects_only_the_frames_sender(monkeypatch: pytest.MonkeyPatch):
    net = FaultyNetwork()
    site = net.add_host("bob")
    net.add_host("ada")

    def broken(*_: object) -> None:
        raise RuntimeError("a bug")

    with monkeypatch.context() as patch:
        patch.setattr(site.endpoint._receiver, "on_probe", broken)
        assert site.endpoint.on_frame(0.0, route("eve"), frames.encode(StateProbe(1, 0, 1, (), (), ()))) == "internal"
    assert (site.endpoint.rejected, site.endpoint.rejected_by_node) == ({"internal": 1}, {"eve": 1})
    assert_honest_message_arrives(net, site)


def test_a_node_cannot_send_a_blob_under_another_nodes_name():
    """A blob that is sent once has no hash: its name is its sender's."""
    net = FaultyNetwork()
    site = net.add_host("bob")
    ada = net.add_host("ada")
    feed(site, offer(1, ManifestEntry("~ada-1-1", 5), inline=(memoryview(b"wrong"),)))
    assert site.endpoint.rejected == {"foreign_name": 1}
    ada.endpoint.send(0.0, site.address, content("s", "t", b"", ada.add(b"right", "~ada-1-1")), "k")
    net.run()
    assert bytes(site.blobs["~ada-1-1"]) == b"right"


# -- nodes that the table does not name ----------------------------------------------------


def test_a_stranger_gets_no_answer_and_has_no_effect():
    net = FaultyNetwork()
    site = net.add_host("bob")
    site.endpoint.address_of = {"ada": PLACES["ada"]}.get
    blob = ManifestEntry(blake3(b"x").hexdigest(), 1)
    feed(
        site,
        offer(1, blob, inline=(memoryview(b"x"),)),
        chunk(1, 0, 1, b"x"),
        frames.encode(StateProbe(9, 0, 1, (), (("", 1),), ())),
    )
    feed(site, offer(1, blob, view=1 << 53, inline=(memoryview(b"x"),)))
    assert site.endpoint.take() == [] and not site.blobs and site.endpoint.next_timer() is None
    assert (site.endpoint.rejected, site.endpoint.rejected_by_node) == ({"stranger": 3}, {"eve": 3})


def test_a_flood_from_strangers_is_bounded_and_evicts_no_honest_frame():
    """The one with the most bytes loses first; what ada has said stays."""
    limits = TransferLimits(unknown_sender_bytes=400_000)
    site = EndpointHost(PLACES["bob"], limits, address_of={}.get)
    site.endpoint.on_frame(0.0, route("ada"), offer(1, view=1))
    for number in range(200):
        for sender in range(20):
            site.endpoint.on_frame(
                0.0, route(f"eve-{sender}"), offer(number, view=1 << 53, inline=(), stream="x" * 100)
            )
    assert site.endpoint._unknown_senders.size_bytes <= 400_000
    site.endpoint.address_of = PLACES.get
    site.endpoint.set_header(1.0, 1, -1)
    site.endpoint.on_table_changed(1.0)
    assert any(not isinstance(output, PublishFrame) for output in site.endpoint.take())


@settings(max_examples=example_count(60))
@given(st.integers(0, 1 << 32), st.integers(0, 3), st.sampled_from([0, 3000, 60_000, 400_000]))
@example(1214972, 2, 400_000)
def test_no_message_is_lost_whatever_order_the_tables_arrive_in(seed: int, views: int, size: int):
    """Each view names other nodes. No message is lost, and none waits for a question: all have come a moment after the
    last table.
    """
    rng = random.Random(seed)
    net = FaultyNetwork(delay_s=0.001)
    names = ["ada", "bob", "cyd"]
    tables: dict[str, set[str]] = {name: set() for name in names}
    sites = {name: net.add_host(name, limits=SMALL_LIMITS) for name in names}
    for name, site in sites.items():
        site.endpoint.address_of = lambda node, name=name: sites[node].address if node in tables[name] else None  # type: ignore[misc]

    def table(name: str, view: int, members: set[str]) -> None:
        tables[name] = members
        sites[name].endpoint.set_header(net.now, view, -1)
        sites[name].endpoint.on_table_changed(net.now)
        if view == views + 1:
            for other in names:
                if other != name:
                    blob = sites[name].add(random_bytes(size, hash((name, other)) % 1000)) if size else None
                    to = sites[other].address
                    sites[name].endpoint.send(
                        net.now, to, content(name, other, b"x", *([blob] if blob else [])), (name, other)
                    )
        net.pump(sites[name])

    last = 0.0
    for name in names:
        at = 0.0
        for view in range(1, views + 2):
            at += rng.random() * 0.5
            members = set(names) if view == views + 1 else set(rng.sample(names, rng.randint(0, 3)))
            net.call_at(at, lambda name=name, view=view, members=members: table(name, view, members))  # type: ignore[misc]
        last = max(last, at)
    net.run(last + 1.5)
    assert {message.content.sender + message.content.to for site in sites.values() for message in site.arrived} == {
        a + b for a in names for b in names if a != b
    }
    assert all(len(site.arrived) == 2 and not unacked_messages(site.endpoint) for site in sites.values())


# -- mutated frames ------------------------------------------------------------------------


@pytest.mark.thorough
@settings(max_examples=example_count(150))
@given(st.integers(0, 1 << 32))
def test_mutated_frames_of_a_member_and_a_stranger_disturb_nobody(seed: int):
    """Frames of a real sender, with fields changed and a right crc, while an honest node sends."""
    rng = random.Random(seed)
    net = FaultyNetwork()
    ada, site, eve = (
        net.add_host("ada", limits=SMALL_LIMITS),
        net.add_host("bob", limits=SMALL_LIMITS),
        net.add_host("eve", limits=SMALL_LIMITS),
    )
    site.endpoint.address_of = {name: PLACES[name] for name in ("ada", "eve")}.get
    for number in range(5):
        ada.endpoint.send(
            0.0, site.address, content("s", "t", random_bytes(100), ada.add(random_bytes(20_000, number))), number
        )
        eve.endpoint.send(
            0.0, site.address, content("s", "t", random_bytes(100), eve.add(random_bytes(20_000, 10 + number))), number
        )
        site.endpoint.send(
            0.0, eve.address, content("s", "t", random_bytes(100), site.add(random_bytes(20_000, 20 + number))), number
        )
    seen: list[bytes] = []
    inner = site.endpoint.on_frame

    def attacked(now: float, frame_route: topics.Route, payload: frames.Payload) -> str:
        if frame_route.sender == "eve":
            seen.append(bytes(payload))
        reason = inner(now, frame_route, payload)
        for _ in range(2 if seen else 0):
            inner(now, route(rng.choice(["eve", "mallory"])), mutated(rng, rng.choice(seen)))
        return reason

    site.endpoint.on_frame = attacked  # type: ignore[method-assign]
    net.run(600.0)
    assert "internal" not in site.endpoint.rejected
    assert sorted(key for key, _ in ada.acked) == [0, 1, 2, 3, 4]
    honest = {
        bytes(site.blobs[blob.digest])
        for message in site.arrived
        if message.node == "ada"
        for blob in message.content.blobs
    }
    assert honest == {random_bytes(20_000, number) for number in range(5)}
    assert all(
        len(output.payload) <= SMALL_LIMITS.chunk_bytes
        for output in site.endpoint.take()
        if isinstance(output, PublishFrame)
    )


VALUES = [
    0,
    1,
    2,
    255,
    1 << 16,
    (1 << 32) - 1,
    1 << 53,
    (1 << 64) - 1,
    -1,
    float("nan"),
    float("inf"),
    "",
    "x" * 300,
    b"",
    None,
    [],
    [[]],
]


def mutated(rng: random.Random, payload: bytes) -> bytes:
    if payload[0] == frames.CHUNK_MAGIC:
        head = list(frames.decode_chunk(payload))
        head[rng.randrange(len(head))] = rng.choice([0, 1, 2, 65_535])
        return chunk_of(Chunk(*head), payload[frames.CHUNK_HEADER_BYTES :][: rng.choice([None, 5])])
    fields = msgspec.msgpack.decode(payload[8:])
    for _ in range(rng.randint(1, 3)):
        at: list[object] = fields
        while (inner := [item for item in at if isinstance(item, list) and item]) and rng.random() < 0.7:
            at = rng.choice(inner)
        at[rng.randrange(len(at))] = copy.deepcopy(rng.choice(VALUES))
    body = msgspec.msgpack.encode(fields)
    return frames._MESSAGE_HEADER.pack(frames.MESSAGE_MAGIC, frames.VERSION, 0, zlib.crc32(body)) + body


def chunk_of(head: Chunk, body: bytes) -> bytes:
    return frames.encode_chunk(head, memoryview(body), zlib.crc32(body))


def test_an_endpoint_without_an_address_table_still_receives_acks():
    net = FaultyNetwork()
    ada, site = net.add_host("ada"), net.add_host("bob")
    ada.endpoint = Endpoint(ada.address, "main", "digits", 1, ada.blobs)
    ada.endpoint.send(0.0, site.address, content("s", "t", b"x"), "k")
    net.run()
    assert ada.acked == [("k", "bob")]
