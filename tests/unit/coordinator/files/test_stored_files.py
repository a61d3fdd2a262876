"""The coordinator's stored files: memory use with many or hostile receivers, upload limits, and deletion."""

from __future__ import annotations

import contextlib
import gc
import random
import tracemalloc
from typing import Any

import pytest

from fog_common.bus.base import Received
from fog_common.errors import WireError
from fog_common.files.fetch import FileFetch
from fog_common.files.sender import IDLE_TIMEOUT_S, MAX_IN_FLIGHT_BYTES, MIN_SHARE_BYTES
from fog_common.files.store import MIN_FREE_BYTES, MemoryFileStore, partial_name, stored_file
from fog_common.transfer import frames
from fog_common.wire import topics
from fog_common.wire.control.messages import Announce, Profile, Reply, Request
from fog_common.wire.files import chunks
from fog_common.wire.files.chunks import MAX_CHUNK_BYTES, ChunkQuery
from fog_coordinator.core import Core
from fog_coordinator.files.stored_files import (
    DOWNLOAD_REFILL_S,
    MAX_DOWNLOAD_BURST,
    ORPHAN_TTL_S,
    UNCLAIMED_TTL_S,
    FileGrant,
    StoredFiles,
)
from fog_coordinator.files.uploads import MAX_CONCURRENT_UPLOADS, MAX_FILE_BYTES, SESSION_TIMEOUT_S, FilePeer
from fog_coordinator.messaging import request_dispatch
from fog_coordinator.messaging.exchange import Exchange
from fog_coordinator.state.effects import EffectQueue, EraseFiles, SendReply

CONTENT = random.Random(1).randbytes(5_000_000)
FILE = stored_file(CONTENT)


@pytest.fixture
def stored_files() -> StoredFiles:
    stored_files = StoredFiles(MemoryFileStore(), lambda node: FileGrant({FILE.digest}), EffectQueue())
    stored_files.store.put(CONTENT)
    return stored_files


def fetched(stored_files: StoredFiles, now: float = 0.0, payload_bytes: int = 0) -> FileFetch:
    fetch = FileFetch(now, MemoryFileStore(), FILE)
    fetch.max_payload_bytes = payload_bytes
    while not fetch.ended:
        fetch.on_timer(now)
        for frame in [
            frame
            for payload in fetch.take_frames()
            for frame in stored_files.on_frame(now, FilePeer("pi-1"), payload, 0)
        ]:
            assert len(frame) <= (payload_bytes or 256 << 10)
            fetch.on_frame(now, frame)
    return fetch


def send_request(core: Core, user: str, command: str, now: float = 0.0, **arguments: Any) -> Reply:
    request_dispatch.handle_request(
        core, now, user, "s", Request("r", command, {"digest": FILE.digest, "session": "s", **arguments})
    )
    return next(effect.reply for effect in core.take_effects() if isinstance(effect, SendReply))


def files_left_at(core: Core, now: float) -> list[str]:
    core.on_timer(now)
    for effect in core.take_effects():
        if isinstance(effect, EraseFiles):
            core.files.erase(now, effect)
    return core.files.store.names()


def test_concurrent_transfers_leave_the_disk_reserve_free():
    store, sender = MemoryFileStore(MIN_FREE_BYTES + 1_500_000), MemoryFileStore()
    fetches = {name: FileFetch(0.0, store, sender.put(name.encode() * 1_000_000)) for name in "ab"}
    stored_files = StoredFiles(sender, lambda node: FileGrant(sender.names()), EffectQueue())
    while not all(fetch.ended for fetch in fetches.values()):
        for name, fetch in fetches.items():
            fetch.on_timer(0.0)
            for frame in [
                frame
                for payload in fetch.take_frames()
                for frame in stored_files.on_frame(0.0, FilePeer(name), payload, 0)
            ]:
                fetch.on_frame(0.0, frame)
    assert store.free_bytes() >= MIN_FREE_BYTES
    assert [(fetch.done, fetch.disk_full) for fetch in fetches.values()] == [(True, False), (False, True)]


@pytest.mark.thorough
def test_a_thousand_silent_receivers_take_bounded_memory_and_keep_nobody_out(stored_files: StoredFiles):
    tracemalloc.start()
    try:
        for number in range(1000):
            assert stored_files.on_frame(
                0.0, FilePeer(f"n{number}"), chunks.encode(ChunkQuery(1, FILE.digest, 0, MAX_CHUNK_BYTES)), 0
            )
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert stored_files.sender.in_flight_bytes <= MAX_IN_FLIGHT_BYTES + 1000 * MIN_SHARE_BYTES and peak < 80e6
    assert fetched(stored_files).done
    stored_files.on_timer(IDLE_TIMEOUT_S)
    assert stored_files.sender.in_flight_bytes == 0


def test_chunks_are_freed_without_the_garbage_collector(stored_files: StoredFiles):
    gc.disable()
    tracemalloc.start()
    try:
        for request_id in range(3):
            stored_files.on_frame(
                0.0, FilePeer("pi-1"), chunks.encode(ChunkQuery(request_id, FILE.digest, 0, MAX_CHUNK_BYTES)), 0
            )
        assert fetched(stored_files).done
        assert tracemalloc.get_traced_memory()[0] < 500_000
    finally:
        tracemalloc.stop()
        gc.enable()


def test_frames_are_as_short_as_the_receiver_asks(stored_files: StoredFiles):
    assert fetched(stored_files, payload_bytes=8192).done


def test_a_node_is_not_sent_a_file_again_and_again(stored_files: StoredFiles):
    assert all(fetched(stored_files).done for _ in range(MAX_DOWNLOAD_BURST - 1))
    assert "too often" in fetched(stored_files).error + fetched(stored_files).error
    assert fetched(stored_files, 2 * DOWNLOAD_REFILL_S).done


def test_false_loss_reports_cause_a_bounded_number_of_resends(stored_files: StoredFiles):
    query, peer = chunks.encode(ChunkQuery(1, FILE.digest, 0, 100_000)), FilePeer("pi-1")
    offer, sent = frames.decode(stored_files.on_frame(0.0, peer, query, 0)[0], 1000), 0
    lost = (
        (frames.MessageState("", offer.seq, frames.LOST),),
        (frames.BlobState(offer.manifest[0].number, frames.UNKNOWN),),
    )
    for number in range(1, 100):
        sent += sum(
            map(
                len,
                stored_files.on_frame(
                    0.0, peer, bytes(frames.encode(frames.Ack(number, offer.incarnation, number, 0, 32, *lost))), 0
                ),
            )
        )
    assert 100_000 < sent < 500_000


def test_mutated_payloads_raise_nothing_but_wire_errors_and_write_nothing(stored_files: StoredFiles):
    query, rng, published = chunks.encode(ChunkQuery(1, FILE.digest, 0, 20_000)), random.Random(1), []
    valid = [
        query,
        chunks.encode(chunks.ChunkRefusal(1, "missing")),
        *stored_files.on_frame(0.0, FilePeer("pi-1"), query, 0),
    ]
    core = Core("c1", files=stored_files.store)
    exchange = Exchange("main", core, 1, lambda topic, payload: published.append(topic))
    send_request(core, "ada", "file.open")
    for _ in range(2000):
        payload = bytearray(rng.choice(valid))
        payload[rng.randrange(len(payload))] = rng.randrange(256)
        topic = topics.to_coordinator(
            "main", rng.choice(["ada", "pi-1"]), rng.choice(["files", "files~", "files~s", "files~t"])
        )
        with contextlib.suppress(WireError):
            exchange.on_bus(0.0, Received(topic, bytes(payload[: rng.choice([0, 30, None, None])])))
    assert set(published) == {
        topics.from_coordinator("main", "cloud", "ada", "files~s")
    } and stored_files.store.names() == [FILE.digest]


def test_downloads_need_the_read_role_and_uploads_the_submit_role(stored_files: StoredFiles):
    core = Core("c1", operators={"ada": "submit", "bob": "read"}, files=stored_files.store)
    core.on_announce(0.0, Announce("pi-1", "n", Profile("edge", "home")))
    users = ("ada", "bob", "eve", "pi-1")
    assert [send_request(core, user, "file.open").exit_code for user in users] == [0, 0, 4, 4]
    assert [send_request(core, user, "file.put", size_bytes=1).exit_code for user in users] == [0, 4, 4, 4]
    assert (
        send_request(core, "ada", "file.open", digest="../journal.db").exit_code
        == send_request(core, "ada", "file.open", session="#").exit_code
        == 2
    )


def test_an_upload_with_a_false_size_leaves_the_stored_file_alone(stored_files: StoredFiles):
    core = Core("c1", files=stored_files.store)
    send_request(core, "ada", "file.put", size_bytes=1)
    while core.files.uploads.active_digests():
        core.on_timer(0.0)
    assert send_request(core, "ada", "file.upload").body.state == "failed" and core.files.has(FILE)


@pytest.mark.parametrize(("size", "taken"), [(1, MAX_CONCURRENT_UPLOADS), (MAX_FILE_BYTES, 4), (MAX_FILE_BYTES + 1, 0)])
def test_uploads_are_bounded(size: int, taken: int):
    core = Core("c1")
    replies = [
        send_request(core, "ada", "file.put", digest=f"{number:064x}", size_bytes=size, session=f"s{number}")
        for number in range(20)
    ]
    assert sum(not reply.exit_code for reply in replies) == taken
    core.on_timer(SESSION_TIMEOUT_S)
    assert not send_request(core, "ada", "file.put", SESSION_TIMEOUT_S, size_bytes=1).exit_code


def test_a_file_is_deleted_when_nothing_claims_it():
    core = Core("c1")
    store = core.files.store
    orphan, claimed = store.put(b"from before the start").digest, [store.put(b"a version").digest]
    core.files.claims.append(lambda: claimed)
    files_left_at(core, 0.0)
    store.put(b"never pushed")
    store.append(partial_name(FILE.digest), b"given up")
    assert len(files_left_at(core, 100.0)) == len(files_left_at(core, UNCLAIMED_TTL_S)) == 4
    assert files_left_at(core, UNCLAIMED_TTL_S + 100.0) == [orphan, *claimed]
    core.files.erase(UNCLAIMED_TTL_S + 100.0, EraseFiles(tuple(claimed)))
    assert store.names() == [orphan, claimed.pop()]
    assert files_left_at(core, UNCLAIMED_TTL_S + 200.0) == [orphan]
    assert files_left_at(core, ORPHAN_TTL_S) == []


def test_no_file_is_deleted_while_the_journal_cannot_be_read(stored_files: StoredFiles):
    core = Core("c1", {"jobs": [(("digits",), b"\xc1")]}, files=stored_files.store)
    assert files_left_at(core, 0.0) == files_left_at(core, 2 * ORPHAN_TTL_S) == [FILE.digest]
