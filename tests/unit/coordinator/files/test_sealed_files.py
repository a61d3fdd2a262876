"""Sealed file chunks from the coordinator, through a broker that reads, alters, reorders and replays them."""

from __future__ import annotations

import random
from collections.abc import Callable

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from fog_common.files import fetch as fetching
from fog_common.files.chunk_transfer import OutgoingChunk
from fog_common.files.fetch import FileFetch
from fog_common.files.sealed_chunks import ChunkOpener, ChunkPolicy, ChunkSealer, open_spool, spool_chunk, spool_name
from fog_common.files.store import MIN_FREE_BYTES, MemoryFileStore, load_file, partial_name, stored_file
from fog_common.identity.authority import CertificateAuthority
from fog_common.wire.files import chunks
from fog_common.wire.files.chunks import ChunkQuery
from fog_common.wire.security.signatures import SealedEnvelope
from fog_coordinator.files.stored_files import FileGrant, StoredFiles
from fog_coordinator.files.uploads import FilePeer
from fog_coordinator.state.credentials import Credentials
from fog_coordinator.state.effects import EffectQueue
from support.few import example_count
from support.identities import keyring

CONTENT = random.Random(1).randbytes(400_000)
FILE = stored_file(CONTENT)
CA = CertificateAuthority.new("main")
COORDINATOR, NODE, OTHER = keyring(CA, "coordinator", "coordinator"), keyring(CA, "pi-1"), keyring(CA, "pi-2")
SEAL, OPENER = ChunkSealer(COORDINATOR, NODE.local_holder), ChunkOpener(NODE)
IN_PROCESS, SPOOLING = ChunkPolicy(False, OPENER), ChunkPolicy(False, spool_sealed=True)
CHUNK_BYTES = 64 << 10
Responder = Callable[[bytes], list[bytes]]


def coordinator(grant: FileGrant = FileGrant({FILE.digest}, NODE.local_holder), insecure: bool = False) -> Responder:
    stored_files = StoredFiles(
        MemoryFileStore(), lambda node: grant, EffectQueue(), Credentials(COORDINATOR, insecure=insecure)
    )
    stored_files.store.put(CONTENT)
    return lambda payload: stored_files.on_frame(0.0, FilePeer("pi-1"), payload, 0)


def fetched(
    responder: Responder, policy: ChunkPolicy, disk: MemoryFileStore | None = None, seen: list[bytes] | None = None
) -> FileFetch:
    disk = disk or MemoryFileStore()
    fetch = FileFetch(0.0, disk, FILE, policy=policy)
    for _ in range(1000):
        fetch.on_timer(0.0)
        for frame in [frame for payload in fetch.take_frames() for frame in responder(payload)]:
            fetch.on_frame(0.0, frame)
            if seen is not None:
                seen.append(frame)
        if fetch.awaits_unsealing:
            fetch.on_unsealed(0.0, open_spool(disk, FILE.digest, OPENER))
        if fetch.ended:
            return fetch
    raise AssertionError("the fetch does not end")


def is_readable(frames: list[bytes]) -> bool:
    traffic = b"".join(frames)
    return any(CONTENT[at : at + 16] in traffic for at in range(0, len(CONTENT), 10_000))


@pytest.mark.parametrize("policy", [IN_PROCESS, SPOOLING])
def test_a_file_arrives_and_the_broker_reads_none_of_it(policy: ChunkPolicy):
    disk, seen = MemoryFileStore(), []
    assert fetched(coordinator(), policy, disk, seen).done and not is_readable(seen)
    assert load_file(disk, FILE) == CONTENT and disk.names() == [FILE.digest]
    assert len(CONTENT) < sum(map(len, seen)) < 1.02 * len(CONTENT)


@pytest.mark.parametrize(
    ("insecure", "unsealed", "sent"), [(False, (), False), (True, (), True), (False, (FILE.digest,), True)]
)
def test_a_node_without_a_certificate_gets_a_file_only_during_a_migration(
    insecure: bool, unsealed: tuple[str, ...], sent: bool
):
    seen: list[bytes] = []
    fetch = fetched(coordinator(FileGrant({FILE.digest}, None, unsealed), insecure), ChunkPolicy(), seen=seen)
    assert (fetch.done, is_readable(seen), "fogctl enroll" in (fetch.error or "")) == (sent, sent, not sent)


def test_a_node_with_a_certificate_gets_the_files_of_an_unsealed_job_sealed():
    assert fetched(
        coordinator(FileGrant({FILE.digest}, NODE.local_holder, {FILE.digest}), insecure=True), SPOOLING
    ).done


def test_a_receiver_without_an_identity_reports_the_missing_setting():
    assert "no `identity:`" in fetched(coordinator(), ChunkPolicy()).error


def altered(chunk: bytes) -> bytes:
    envelope = msgspec.msgpack.decode(chunk, type=SealedEnvelope)
    return msgspec.msgpack.encode(
        replace(envelope, wrapped=envelope.wrapped[:100] + bytes([envelope.wrapped[100] ^ 1]) + envelope.wrapped[101:])
    )


SECOND_CHUNK = CONTENT[CHUNK_BYTES : 2 * CHUNK_BYTES]
FORGERIES = {
    "altered": altered(SEAL(FILE.digest, CHUNK_BYTES, SECOND_CHUNK)),
    "cut": SEAL(FILE.digest, CHUNK_BYTES, SECOND_CHUNK)[:-1],
    "replayed": SEAL(FILE.digest, 0, CONTENT[:CHUNK_BYTES]),
    "reordered": SEAL(FILE.digest, 2 * CHUNK_BYTES, CONTENT[2 * CHUNK_BYTES : 3 * CHUNK_BYTES]),
    "of another file": SEAL("0" * 64, CHUNK_BYTES, SECOND_CHUNK),
    "for another node": ChunkSealer(COORDINATOR, OTHER.local_holder)(FILE.digest, CHUNK_BYTES, SECOND_CHUNK),
    "a right guess of another node": ChunkSealer(OTHER, NODE.local_holder)(FILE.digest, CHUNK_BYTES, SECOND_CHUNK),
    "of another fleet": ChunkSealer(
        keyring(CertificateAuthority.new("main"), "coordinator", "coordinator"), NODE.local_holder
    )(FILE.digest, CHUNK_BYTES, SECOND_CHUNK),
    "plain": SECOND_CHUNK,
}


@pytest.mark.parametrize("policy", [IN_PROCESS, SPOOLING], ids=["in process", "spooling"])
@pytest.mark.parametrize("forgery", FORGERIES)
def test_a_forged_chunk_is_never_written_and_a_retry_resumes_before_it(forgery: str, policy: ChunkPolicy):
    honest, disk = coordinator(), MemoryFileStore()

    def broker(payload: bytes) -> list[bytes]:
        query = chunks.decode(payload)
        if isinstance(query, ChunkQuery) and query.offset == CHUNK_BYTES:
            return OutgoingChunk(0.0, query, FORGERIES[forgery], 1, 0, forgery != "plain").take_frames()
        return honest(payload)

    assert fetched(broker, policy, disk).error and (disk.size(partial_name(FILE.digest)) or 0) <= CHUNK_BYTES
    again = fetched(honest, policy, disk)
    assert again.done and len(CONTENT) - CHUNK_BYTES < again.received_bytes < len(CONTENT) - CHUNK_BYTES + 5000


def test_the_same_bytes_are_never_sealed_alike():
    first, second = (
        msgspec.msgpack.decode(SEAL(FILE.digest, 0, CONTENT[:length]), type=SealedEnvelope).wrapped
        for length in (1000, 2000)
    )
    assert first[100:116] not in second


@pytest.mark.thorough
@settings(max_examples=example_count(25))
@given(st.lists(st.integers(1, 60_000), min_size=1, max_size=5), st.floats(0, 1), st.floats(0, 1))
def test_a_crash_during_a_spool_or_file_write_costs_at_most_one_chunk(lengths: list[int], torn: float, opened: float):
    disk, offset = MemoryFileStore(), 0
    for length in lengths:
        before = disk.size(spool_name(FILE.digest)) or 0
        offset += spool_chunk(disk, FILE.digest, offset, SEAL(FILE.digest, offset, CONTENT[offset : offset + length]))
    spooled = disk.contents[spool_name(FILE.digest)]
    disk.contents[spool_name(FILE.digest)] = spooled[: before + int(torn * (len(spooled) - before))]
    disk.append(partial_name(FILE.digest), CONTENT[: int(opened * offset)])
    fetch = fetched(coordinator(), SPOOLING, disk)
    assert (
        fetch.done and fetch.received_bytes < len(CONTENT) - sum(lengths[:-1]) + 5000 and disk.names() == [FILE.digest]
    )


def test_a_sealed_fetch_needs_disk_space_for_the_file_and_one_spool(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(fetching, "SPOOL_THRESHOLD_BYTES", 50_000)
    monkeypatch.setattr(fetching, "MAX_CHUNK_BYTES", CHUNK_BYTES)
    needed, free_after_writes = len(CONTENT) + 50_000 + CHUNK_BYTES, []

    class Watched(MemoryFileStore):
        def append(self, name: str, content: bytes | memoryview) -> None:
            super().append(name, content)
            free_after_writes.append(self.free_bytes())

    assert fetched(coordinator(), SPOOLING, Watched(MIN_FREE_BYTES + needed - 1)).disk_full and not free_after_writes
    assert (
        fetched(coordinator(), SPOOLING, Watched(MIN_FREE_BYTES + needed + 5000)).done
        and min(free_after_writes) >= MIN_FREE_BYTES
    )
