"""Sealed pieces between the coordinator's files and a receiver, with a broker that reads, alters, reorders and replays them."""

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
FIRST = 64 << 10
Answering = Callable[[bytes], list[bytes]]


def coordinator(grant: FileGrant = FileGrant({FILE.digest}, NODE.local_holder), insecure: bool = False) -> Answering:
    holdings = StoredFiles(
        MemoryFileStore(), lambda node: grant, EffectQueue(), Credentials(COORDINATOR, insecure=insecure)
    )
    holdings.store.put(CONTENT)
    return lambda payload: holdings.on_frame(0.0, FilePeer("pi-1"), payload, 0)


def fetched(
    answering: Answering, terms: ChunkPolicy, disk: MemoryFileStore | None = None, seen: list[bytes] | None = None
) -> FileFetch:
    disk = disk or MemoryFileStore()
    fetch = FileFetch(0.0, disk, FILE, policy=terms)
    for _ in range(1000):
        fetch.on_timer(0.0)
        for frame in [frame for payload in fetch.take_frames() for frame in answering(payload)]:
            fetch.on_frame(0.0, frame)
            if seen is not None:
                seen.append(frame)
        if fetch.awaits_unsealing:
            fetch.on_unsealed(0.0, open_spool(disk, FILE.digest, OPENER))
        if fetch.ended:
            return fetch
    raise AssertionError("the fetch does not end")


def is_readable(frames: list[bytes]) -> bool:
    heard = b"".join(frames)
    return any(CONTENT[at : at + 16] in heard for at in range(0, len(CONTENT), 10_000))


@pytest.mark.parametrize("terms", [IN_PROCESS, SPOOLING])
def test_a_file_arrives_and_the_broker_reads_none_of_it(terms: ChunkPolicy):
    disk, seen = MemoryFileStore(), []
    assert fetched(coordinator(), terms, disk, seen).done and not is_readable(seen)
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


def test_a_receiver_without_an_identity_says_so():
    assert "no `identity:`" in fetched(coordinator(), ChunkPolicy()).error


def altered(piece: bytes) -> bytes:
    parcel = msgspec.msgpack.decode(piece, type=SealedEnvelope)
    return msgspec.msgpack.encode(
        replace(parcel, wrapped=parcel.wrapped[:100] + bytes([parcel.wrapped[100] ^ 1]) + parcel.wrapped[101:])
    )


RIGHT = CONTENT[FIRST : 2 * FIRST]
FORGERIES = {
    "altered": altered(SEAL(FILE.digest, FIRST, RIGHT)),
    "cut": SEAL(FILE.digest, FIRST, RIGHT)[:-1],
    "replayed": SEAL(FILE.digest, 0, CONTENT[:FIRST]),
    "reordered": SEAL(FILE.digest, 2 * FIRST, CONTENT[2 * FIRST : 3 * FIRST]),
    "of another file": SEAL("0" * 64, FIRST, RIGHT),
    "for another node": ChunkSealer(COORDINATOR, OTHER.local_holder)(FILE.digest, FIRST, RIGHT),
    "a right guess of another node": ChunkSealer(OTHER, NODE.local_holder)(FILE.digest, FIRST, RIGHT),
    "of another fleet": ChunkSealer(
        keyring(CertificateAuthority.new("main"), "coordinator", "coordinator"), NODE.local_holder
    )(FILE.digest, FIRST, RIGHT),
    "plain": RIGHT,
}


@pytest.mark.parametrize("terms", [IN_PROCESS, SPOOLING], ids=["in process", "spooling"])
@pytest.mark.parametrize("forgery", FORGERIES)
def test_a_forged_piece_is_never_written_and_the_next_try_goes_on_before_it(forgery: str, terms: ChunkPolicy):
    honest, disk = coordinator(), MemoryFileStore()

    def broker(payload: bytes) -> list[bytes]:
        query = chunks.decode(payload)
        if isinstance(query, ChunkQuery) and query.offset == FIRST:
            return OutgoingChunk(0.0, query, FORGERIES[forgery], 1, 0, forgery != "plain").take_frames()
        return honest(payload)

    assert fetched(broker, terms, disk).error and (disk.size(partial_name(FILE.digest)) or 0) <= FIRST
    again = fetched(honest, terms, disk)
    assert again.done and len(CONTENT) - FIRST < again.received_bytes < len(CONTENT) - FIRST + 5000


def test_the_same_bytes_are_never_sealed_alike():
    first, second = (
        msgspec.msgpack.decode(SEAL(FILE.digest, 0, CONTENT[:length]), type=SealedEnvelope).wrapped
        for length in (1000, 2000)
    )
    assert first[100:116] not in second


@pytest.mark.thorough
@settings(max_examples=example_count(25))
@given(st.lists(st.integers(1, 60_000), min_size=1, max_size=5), st.floats(0, 1), st.floats(0, 1))
def test_a_crash_in_a_write_of_the_daemon_or_of_its_child_costs_one_piece_at_most(
    lengths: list[int], torn: float, opened: float
):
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


def test_the_disk_holds_the_file_and_one_spool(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(fetching, "SPOOL_THRESHOLD_BYTES", 50_000)
    monkeypatch.setattr(fetching, "MAX_CHUNK_BYTES", FIRST)
    needed, least_free = len(CONTENT) + 50_000 + FIRST, []

    class Watched(MemoryFileStore):
        def append(self, name: str, content: bytes | memoryview) -> None:
            super().append(name, content)
            least_free.append(self.free_bytes())

    assert fetched(coordinator(), SPOOLING, Watched(MIN_FREE_BYTES + needed - 1)).disk_full and not least_free
    assert (
        fetched(coordinator(), SPOOLING, Watched(MIN_FREE_BYTES + needed + 5000)).done
        and min(least_free) >= MIN_FREE_BYTES
    )
