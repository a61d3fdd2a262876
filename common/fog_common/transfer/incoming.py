"""Incoming transfers of one peer: memory of its streams of letters, its blobs on the way in, the states for its next Ack."""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from fog_common.transfer.assembly import Assembly
from fog_common.transfer.frames import BUSY, CUT, DONE, ELSEWHERE, KNOWN, LOST, REFUSED, UNKNOWN, BlobState, LetterState, Offer
from fog_common.transfer.messages import Address, BlobMeta, Content, Letter
from fog_common.transfer.number_sets import Ranges, beyond_bytes
from fog_common.transfer.resumable_blobs import Leftovers
from fog_common.wire.topics import Route

MAX_LETTERS: Final = 1024
"""Largest number of letters of one peer that wait for their blobs or the host."""
MAX_ASSEMBLIES: Final = 256
MAX_STREAMS: Final = 32
"""Largest number of streams of one peer: one to this node, and two for each role that hears its casts."""
REMEMBERED: Final = 8192
"""Entries in the memory of one peer's letters. With more, its next letters wait until it has none older than these."""
FINISHED: Final = 1024
"""Numbers of complete blobs that are remembered per peer."""
BITMAP_BYTES: Final = 4096
"""Room for bitmaps in all Acks to one peer at one time: an answer is never much longer than what it answers."""


def offered(route: Route, address: Address, offer: Offer) -> Letter:
    """The letter of an offer. address: of its sender."""
    parts = offer.parts[:-1] if offer.long else offer.parts
    content = Content(offer.sender, offer.to, offer.body, tuple(BlobMeta(part.digest, part.size) for part in parts))
    id_ = (address.kind, offer.stream, offer.seq)
    return Letter(content, offer.view, offer.incarnation, offer.root_saved, route.sender, id_, offer.rewinds, offer.lag)


class PendingLetter:
    """A letter that waits for blobs."""

    __slots__ = ("bytes", "chunked", "content", "letter", "missing", "rest", "touched")

    def __init__(self, letter: Letter, offer: Offer, now: float) -> None:
        self.content: dict[str, memoryview] = {}
        """Received bytes by digest, kept even if the host's table drops them meanwhile."""
        self.missing: dict[str, None] = {}
        self.bytes = len(offer.body)
        """Received bytes that stay because of this letter."""
        self.take(letter, offer, now)

    def take(self, letter: Letter, offer: Offer, now: float) -> None:
        """The letter as its newest offer has it."""
        self.letter, self.touched = letter, now
        self.chunked = [part.digest for part in offer.parts if part.number]
        self.rest = offer.parts[-1].digest if offer.long else ""
        """Name of the letter's last part, if that holds its body."""

    def chunked_blobs(self) -> dict[str, memoryview]:
        """The complete blobs that do not travel inside the offer."""
        return {digest: self.content[digest] for digest in self.chunked if digest in self.content}


class LetterRefusal(Struct, frozen=True):
    view: int
    reason: str


class Memory:
    """State of the letters of one stream, from its base on. Its size is bounded by the letters that the sender keeps open."""

    __slots__ = ("accepted", "base", "parked", "parked_blobs", "refused", "waiting")

    def __init__(self) -> None:
        self.base = 0
        self.accepted = Ranges()
        self.refused: dict[int, LetterRefusal] = {}
        self.parked: dict[int, int] = {}
        """Letters that the host has not decided about -> received bytes that stay because of them."""
        self.parked_blobs: dict[int, dict[str, memoryview]] = {}
        """Their blobs that came in chunks."""
        self.waiting: dict[int, PendingLetter] = {}

    def __len__(self) -> int:
        return len(self.accepted) + len(self.refused) + len(self.parked) + len(self.waiting)

    def raise_base(self, base: int) -> list[int]:
        """Forget letters below `base`, which the sender does not keep. Returns those that wait for blobs."""
        if base <= self.base:
            return []
        self.base = base
        self.accepted.drop_below(base)
        for seq in [seq for seq in self.refused if seq < base]:
            del self.refused[seq]
        for seq in [seq for seq in self.parked if seq < base]:
            del self.parked[seq], self.parked_blobs[seq]
        return [seq for seq in self.waiting if seq < base]


class Underway:
    """Index of the blobs on their way in, which the sources of one endpoint keep."""

    __slots__ = ("by_digest", "sources")

    def __init__(self) -> None:
        self.sources: set[Source] = set()
        """Sources with a blob on its way."""
        self.by_digest: dict[str, dict[Source, None]] = {}


class Source:
    """One peer as a sender."""

    __slots__ = (
        "_underway",
        "address",
        "assemblies",
        "busy",
        "by_digest",
        "count",
        "credit_bytes",
        "dirty",
        "echo",
        "finished",
        "flush",
        "incarnation",
        "leftovers",
        "lost",
        "news",
        "plane",
        "received",
        "reconnected",
        "streams",
        "told",
        "topic",
        "window",
    )

    def __init__(self, address: Address, incarnation: int, topic: str, plane: str, underway: Underway) -> None:
        self._underway = underway
        self.address, self.incarnation, self.topic, self.plane = address, incarnation, topic, plane
        self.credit_bytes = 0
        """Size of its last complete blob, until the next one begins: so much memory that one may take in advance."""
        self.streams: dict[str, Memory] = {}
        self.assemblies: dict[int, Assembly] = {}
        self.by_digest: dict[str, Assembly] = {}
        self.leftovers = Leftovers()
        self.finished: dict[int, int] = {}
        """Number of a complete blob -> see `done`."""
        self.news: dict[tuple[str, int], None] = {}
        self.dirty: dict[int, None] = {}
        self.busy: dict[tuple[str, int], None] = {}
        self.lost: dict[tuple[str, int], None] = {}
        self.count = 0
        """Frames since the last ack."""
        self.flush = False
        self.reconnected = False
        """The next Ack tells that our connection is back."""
        self.received = 0
        """Bytes of new chunks."""
        self.echo = 0
        self.told = (1 << 16, 1 << 16)
        """The last two grants; the sender may use either."""
        self.window = 2

    def no_room(self, offer: Offer, new: bool, limit_bytes: int) -> str | None:
        """Why a letter is not taken now ("full"), or never ("too_large"). new: the offer is the first of this letter."""
        parts = [part for part in offer.parts if part.number and part.digest not in self.by_digest]
        size = sum(part.size for part in parts) + (len(offer.body) + sum(map(len, offer.inline)) if new else 0)
        remembered = undecided = held = 0
        for memory in self.streams.values():
            remembered += len(memory)
            if memory.waiting or memory.parked:
                undecided += len(memory.waiting) + len(memory.parked)
                held += sum(memory.parked.values()) + sum(waiting.bytes for waiting in memory.waiting.values())
        for assembly in self.assemblies.values():
            held += assembly.size
        if new and remembered >= REMEMBERED:  # first, because refusals are remembered, too
            return "full"
        if size > limit_bytes:
            return "too_large"
        if parts and len(self.assemblies) + len(parts) > MAX_ASSEMBLIES:
            return "full"
        if new and undecided >= MAX_LETTERS:
            return "full"
        return "full" if size and held + size > limit_bytes else None

    def heard(self) -> None:
        """Count a frame; an Ack is due every half window."""
        self.count += 1
        self.flush = self.flush or self.half_full

    @property
    def half_full(self) -> bool:
        return self.count >= max(1, min(self.window, *self.told) // 2)

    def begin(self, assembly: Assembly) -> None:
        """Wait for the chunks of a blob."""
        self.assemblies[assembly.number] = self.by_digest[assembly.digest] = assembly
        self.finished.pop(assembly.number, None)
        self._underway.sources.add(self)
        self._underway.by_digest.setdefault(assembly.digest, {})[self] = None

    def finish(self, assembly: Assembly) -> None:
        """Remove a blob whose bytes are complete, or that no letter needs."""
        self.assemblies.pop(assembly.number, None)
        if self.by_digest.get(assembly.digest) is assembly:
            del self.by_digest[assembly.digest]
            del self._underway.by_digest[assembly.digest][self]
            if not self._underway.by_digest[assembly.digest]:
                del self._underway.by_digest[assembly.digest]
        if not self.assemblies:
            self._underway.sources.discard(self)

    def close(self) -> None:
        """The endpoint forgets this source."""
        for assembly in [*self.assemblies.values(), *self.by_digest.values()]:
            self.finish(assembly)
        self.leftovers.clear()

    def done(self, number: int, chunks: int = 0) -> None:
        """A blob is complete. chunks: from which it was assembled; 0 if it has come another way."""
        self.finished.pop(number, None)
        self.finished[number] = chunks
        self.dirty[number] = None
        if len(self.finished) > FINISHED:
            del self.finished[next(iter(self.finished))]

    def drop(self, stream: str, seq: int) -> None:
        """Drop a letter that waits for blobs. What has arrived of them is left over, unless another letter names it."""
        waiting = self.streams[stream].waiting.pop(seq, None)
        if waiting is None:
            return
        for digest in waiting.missing:
            self.release((stream, seq), digest)
        for digest, content in waiting.chunked_blobs().items():
            self.leftovers.keep(digest, content)

    def shed(self) -> None:
        """Drop all letters that wait for blobs, and tell the peer if it comes back. What was accepted stays known."""
        self.dirty.update(dict.fromkeys(self.assemblies))
        self.lost |= {(stream, seq): None for stream, memory in self.streams.items() for seq in memory.waiting}
        for name in self.lost:
            self.news[name] = None
            self.drop(*name)
        self.flush = False

    def release(self, letter: tuple[str, int], digest: str) -> None:
        """Stop waiting for a blob if no letter but this one, (stream, number), names it."""
        assembly = self.by_digest.get(digest)
        if assembly is not None:
            assembly.letters.pop(letter, None)
            if not assembly.letters:
                self.finish(assembly)
                self.leftovers.keep(digest, assembly)

    def letter_state(self, stream: str, seq: int) -> LetterState:
        memory = self.streams.get(stream)
        if memory is not None:
            if seq in memory.accepted:
                return LetterState(stream, seq, DONE)
            if seq in memory.refused:
                return LetterState(stream, seq, REFUSED, memory.refused[seq].view, memory.refused[seq].reason)
            if seq in memory.parked or seq in memory.waiting:
                return LetterState(stream, seq, KNOWN)
        return LetterState(stream, seq, BUSY if (stream, seq) in self.busy else LOST if (stream, seq) in self.lost else UNKNOWN)

    def blob_state(self, number: int, room: int) -> BlobState:
        """room: for the bitmap, in bytes."""
        assembly = self.assemblies.get(number)
        if assembly is not None:
            beyond, whole = beyond_bytes(assembly.prefix, assembly.beyond, room)
            return BlobState(number, KNOWN if whole else CUT, assembly.prefix, beyond)
        return BlobState(number, DONE, self.finished[number]) if number in self.finished else BlobState(number, UNKNOWN)

    def _moves_elsewhere(self, number: int) -> bool:
        assembly = self.assemblies.get(number)
        if assembly is None or assembly.held_bytes:
            return False
        before = assembly.elsewhere_bytes
        senders = self._underway.by_digest.get(assembly.digest, ())
        assembly.elsewhere_bytes = max([before, *(source.by_digest[assembly.digest].held_bytes for source in senders)])
        return assembly.elsewhere_bytes > before

    def states(self, longest: int, link_is_slow: bool) -> tuple[tuple[LetterState, ...], tuple[BlobState, ...]]:
        """States for an Ack: of changed letters, and of changed and all unfinished blobs, so that the sender learns of every lost chunk.

        longest: bytes of a bitmap that fits into a frame.
        """
        letters = tuple(self.letter_state(*name) for name in self.news)
        blobs, room = [], BITMAP_BYTES
        for number in {**self.dirty, **dict.fromkeys(self.assemblies)}:
            elsewhere = link_is_slow and self._moves_elsewhere(number)
            blobs.append(BlobState(number, ELSEWHERE) if elsewhere else self.blob_state(number, min(room, longest)))
            room -= len(blobs[-1].beyond)
        self.news.clear()
        self.dirty.clear()
        self.busy.clear()
        self.lost.clear()
        self.count, self.flush = 0, False
        return letters, tuple(blobs)
