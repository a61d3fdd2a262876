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
from fog_common.files.chunk_transfer import OutgoingPiece
from fog_common.files.fetch import FileFetch
from fog_common.files.sealed_chunks import PieceOpener, PieceSeal, PieceTerms, open_spool, spool, spool_name
from fog_common.files.store import SPARE_BYTES, MemoryFiles, load_file, partial_name, stored_file
from fog_common.identity.authority import Authority
from fog_common.wire.files import chunks
from fog_common.wire.files.chunks import PieceQuery
from fog_common.wire.security.signatures import SealedParcel
from fog_coordinator.files.stored_files import FileGrant, Holdings
from fog_coordinator.files.uploads import FilePeer
from fog_coordinator.state.credentials import Credentials
from fog_coordinator.state.effects import EffectQueue
from support.few import draws
from support.identities import keyring

CONTENT = random.Random(1).randbytes(400_000)
FILE = stored_file(CONTENT)
CA = Authority.new("main")
COORDINATOR, NODE, OTHER = keyring(CA, "coordinator", "coordinator"), keyring(CA, "pi-1"), keyring(CA, "pi-2")
SEAL, OPENER = PieceSeal(COORDINATOR, NODE.own), PieceOpener(NODE)
IN_PROCESS, SPOOLING = PieceTerms(False, OPENER), PieceTerms(False, spools=True)
FIRST = 64 << 10
Answering = Callable[[bytes], list[bytes]]


def coordinator(grant: FileGrant = FileGrant({FILE.digest}, NODE.own), insecure: bool = False) -> Answering:
    holdings = Holdings(MemoryFiles(), lambda node: grant, EffectQueue(), Credentials(COORDINATOR, insecure=insecure))
    holdings.store.put(CONTENT)
    return lambda payload: holdings.on_frame(0.0, FilePeer("pi-1"), payload, 0)


def fetched(answering: Answering, terms: PieceTerms, disk: MemoryFiles | None = None, seen: list[bytes] | None = None) -> FileFetch:
    disk = disk or MemoryFiles()
    fetch = FileFetch(0.0, disk, FILE, terms=terms)
    for _ in range(1000):
        fetch.on_timer(0.0)
        for frame in [frame for payload in fetch.take() for frame in answering(payload)]:
            fetch.on_frame(0.0, frame)
            if seen is not None:
                seen.append(frame)
        if fetch.awaits_opening:
            fetch.on_opened(0.0, open_spool(disk, FILE.digest, OPENER))
        if fetch.ended:
            return fetch
    raise AssertionError("the fetch does not end")


def is_readable(frames: list[bytes]) -> bool:
    heard = b"".join(frames)
    return any(CONTENT[at : at + 16] in heard for at in range(0, len(CONTENT), 10_000))


@pytest.mark.parametrize("terms", [IN_PROCESS, SPOOLING])
def test_a_file_arrives_and_the_broker_reads_none_of_it(terms: PieceTerms):
    disk, seen = MemoryFiles(), []
    assert fetched(coordinator(), terms, disk, seen).done and not is_readable(seen)
    assert load_file(disk, FILE) == CONTENT and disk.names() == [FILE.digest]
    assert len(CONTENT) < sum(map(len, seen)) < 1.02 * len(CONTENT)


@pytest.mark.parametrize(("insecure", "unsealed", "sent"), [(False, (), False), (True, (), True), (False, (FILE.digest,), True)])
def test_a_node_without_a_certificate_gets_a_file_only_during_a_migration(insecure: bool, unsealed: tuple[str, ...], sent: bool):
    seen: list[bytes] = []
    fetch = fetched(coordinator(FileGrant({FILE.digest}, None, unsealed), insecure), PieceTerms(), seen=seen)
    assert (fetch.done, is_readable(seen), "fogctl enroll" in (fetch.why or "")) == (sent, sent, not sent)


def test_a_node_with_a_certificate_gets_the_files_of_an_unsealed_job_sealed():
    assert fetched(coordinator(FileGrant({FILE.digest}, NODE.own, {FILE.digest}), insecure=True), SPOOLING).done


def test_a_receiver_without_an_identity_says_so():
    assert "no `identity:`" in fetched(coordinator(), PieceTerms()).why


def altered(piece: bytes) -> bytes:
    parcel = msgspec.msgpack.decode(piece, type=SealedParcel)
    return msgspec.msgpack.encode(replace(parcel, wrapped=parcel.wrapped[:100] + bytes([parcel.wrapped[100] ^ 1]) + parcel.wrapped[101:]))


RIGHT = CONTENT[FIRST : 2 * FIRST]
FORGERIES = {
    "altered": altered(SEAL(FILE.digest, FIRST, RIGHT)),
    "cut": SEAL(FILE.digest, FIRST, RIGHT)[:-1],
    "replayed": SEAL(FILE.digest, 0, CONTENT[:FIRST]),
    "reordered": SEAL(FILE.digest, 2 * FIRST, CONTENT[2 * FIRST : 3 * FIRST]),
    "of another file": SEAL("0" * 64, FIRST, RIGHT),
    "for another node": PieceSeal(COORDINATOR, OTHER.own)(FILE.digest, FIRST, RIGHT),
    "a right guess of another node": PieceSeal(OTHER, NODE.own)(FILE.digest, FIRST, RIGHT),
    "of another fleet": PieceSeal(keyring(Authority.new("main"), "coordinator", "coordinator"), NODE.own)(FILE.digest, FIRST, RIGHT),
    "plain": RIGHT,
}


@pytest.mark.parametrize("terms", [IN_PROCESS, SPOOLING], ids=["in process", "spooling"])
@pytest.mark.parametrize("forgery", FORGERIES)
def test_a_forged_piece_is_never_written_and_the_next_try_goes_on_before_it(forgery: str, terms: PieceTerms):
    honest, disk = coordinator(), MemoryFiles()

    def broker(payload: bytes) -> list[bytes]:
        query = chunks.decode(payload)
        if isinstance(query, PieceQuery) and query.offset == FIRST:
            return OutgoingPiece(0.0, query, FORGERIES[forgery], 1, 0, forgery != "plain").take()
        return honest(payload)

    assert fetched(broker, terms, disk).why and (disk.size(partial_name(FILE.digest)) or 0) <= FIRST
    again = fetched(honest, terms, disk)
    assert again.done and len(CONTENT) - FIRST < again.came_bytes < len(CONTENT) - FIRST + 5000


def test_the_same_bytes_are_never_sealed_alike():
    first, second = (msgspec.msgpack.decode(SEAL(FILE.digest, 0, CONTENT[:length]), type=SealedParcel).wrapped for length in (1000, 2000))
    assert first[100:116] not in second


@pytest.mark.thorough
@settings(max_examples=draws(25))
@given(st.lists(st.integers(1, 60_000), min_size=1, max_size=5), st.floats(0, 1), st.floats(0, 1))
def test_a_crash_in_a_write_of_the_daemon_or_of_its_child_costs_one_piece_at_most(lengths: list[int], torn: float, opened: float):
    disk, offset = MemoryFiles(), 0
    for length in lengths:
        before = disk.size(spool_name(FILE.digest)) or 0
        offset += spool(disk, FILE.digest, offset, SEAL(FILE.digest, offset, CONTENT[offset : offset + length]))
    spooled = disk.contents[spool_name(FILE.digest)]
    disk.contents[spool_name(FILE.digest)] = spooled[: before + int(torn * (len(spooled) - before))]
    disk.append(partial_name(FILE.digest), CONTENT[: int(opened * offset)])
    fetch = fetched(coordinator(), SPOOLING, disk)
    assert fetch.done and fetch.came_bytes < len(CONTENT) - sum(lengths[:-1]) + 5000 and disk.names() == [FILE.digest]


def test_the_disk_holds_the_file_and_one_spool(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(fetching, "SPOOL_BYTES", 50_000)
    monkeypatch.setattr(fetching, "MOST_PIECE_BYTES", FIRST)
    needed, least_free = len(CONTENT) + 50_000 + FIRST, []

    class Watched(MemoryFiles):
        def append(self, name: str, content: bytes | memoryview) -> None:
            super().append(name, content)
            least_free.append(self.free_bytes())

    assert fetched(coordinator(), SPOOLING, Watched(SPARE_BYTES + needed - 1)).disk_full and not least_free
    assert fetched(coordinator(), SPOOLING, Watched(SPARE_BYTES + needed + 5000)).done and min(least_free) >= SPARE_BYTES
