"""The receiving half of an endpoint: offers and chunks in, letters to the host, acknowledgements out."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Final

from msgspec import structs

from fog_common.buffers import is_large
from fog_common.errors import WireError
from fog_common.transfer import frames
from fog_common.transfer.assembly import Assembly, StreamedAssembly
from fog_common.transfer.blobs import Blobs, Purpose, Space
from fog_common.transfer.frame_sizes import window_frames
from fog_common.transfer.frames import MAX_STATES, Ack, BlobPart, BlobState, LetterState, Offer, StateProbe, is_hash
from fog_common.transfer.incoming import MAX_STREAMS, LetterRefusal, Memory, PendingLetter, Source, Underway, offered
from fog_common.transfer.messages import REST, Address, Arrived, BlobMeta, Content, Letter, Output, PublishFrame, Transfer, TransferLimits
from fog_common.wire.text import printable
from fog_common.wire.topics import Route


class OwedAcks:
    """The acknowledgements that a receiver owes: at once, or after a short time in which further frames may come."""

    def __init__(self, incarnation: int) -> None:
        self._incarnation = incarnation
        self._number = 0
        """Of the last Ack. All peers share the numbers: a peer that was forgotten does not take the next Ack for an old one."""
        self.down_bytes_per_s = 0
        """Of this node's link; 0: fast."""
        self.marked: dict[str, Source] = {}
        """Peers with news since the last `take`; those with `flush` are due an Ack."""
        self._late: dict[str, Source] = {}
        self.late_at = math.inf
        """Peers whose Acks wait, and the end of that wait."""

    def mark(self, source: Source) -> None:
        self.marked[source.address.node] = source

    def delay(self, source: Source, by: float) -> None:
        """The peer's Ack waits for half a window of frames, at most until that time."""
        source.flush = source.half_full
        self._late[source.address.node], self.late_at = source, min(self.late_at, by)

    def forget(self, node: str) -> None:
        self.marked.pop(node, None)
        self._late.pop(node, None)

    def on_timer(self, now: float) -> None:
        if now >= self.late_at:
            for source in self._late.values():
                source.flush = True
                self.mark(source)
            self._late, self.late_at = {}, math.inf

    @property
    def due(self) -> bool:
        return bool(self.marked) and any(source.flush for source in self.marked.values())

    def take(self, limits: TransferLimits, senders: int) -> list[PublishFrame]:
        """The Acks that are due. senders: peers with blobs on the way, which share the inbox."""
        due, self.marked = [source for source in self.marked.values() if source.flush], {}
        acks: list[PublishFrame] = []
        for source in due:
            self._late.pop(source.address.node, None)
            source.told = (source.told[1], max(2, min(limits.window_chunks, limits.inbox_messages // max(1, senders))))
            acks += self._frames(source, *source.states(limits.chunk_bytes // 4, self.down_bytes_per_s > 0), limits, False)
            source.reconnected = False
        if not self._late:
            self.late_at = math.inf
        return acks

    def _frames(
        self, source: Source, letters: tuple[LetterState, ...], blobs: tuple[BlobState, ...], limits: TransferLimits, more: bool
    ) -> Iterator[PublishFrame]:
        """An Ack, or several of at most `chunk_bytes`."""
        self._number += 1
        link = (self.down_bytes_per_s, source.reconnected and not more)
        ack = Ack(self._incarnation, source.incarnation, self._number, source.echo, source.told[1], letters, blobs, more, *link)
        frame = frames.encode(ack, limits.sealed)
        count = len(letters) + len(blobs)
        if count > 1 and (len(frame) > limits.chunk_bytes or count > MAX_STATES):
            half = 0 if letters and blobs else count // 2
            yield from self._frames(source, letters[:half], blobs[: half or len(blobs)], limits, True)
            yield from self._frames(source, letters[half:], blobs[half or len(blobs) :], limits, more)
        else:
            yield PublishFrame(source.topic, frame, source.plane)


MAX_WRONG: Final = 3
"""Number of mismatches between bytes and name after which a blob is refused."""
REASON_LENGTH: Final = 128
LEFTOVER_BYTES: Final = 64 << 20
"""Memory for what is left over of all peers' small blobs."""


class Receiver:
    def __init__(
        self,
        incarnation: int,
        blobs: Blobs,
        limits: TransferLimits,
        counters: dict[str, int],
        reject: Callable[[str, str], None],
        way: Callable[[Address], tuple[str, str]],
        address_of: Callable[[str], Address | None],
        space: Space | None,
        purpose_of: Callable[[str, Offer], Purpose],
    ) -> None:
        """reject: counts a dropped frame by node and reason; way: (topic, plane) to an address; the others: see Endpoint."""
        self._incarnation, self._blobs, self.limits, self._counters = incarnation, blobs, limits, counters
        self._reject, self._way, self._address_of = reject, way, address_of
        self._space, self._purpose_of = space, purpose_of
        self._sources: dict[str, Source] = {}
        self.acks = OwedAcks(incarnation)
        self._underway = Underway()
        self._sweep_at = math.inf
        self._to_greet: list[Address] = []
        self.outputs: list[Output] = []

    # -- who may send ----------------------------------------------------------------------

    def knows(self, node: str) -> bool:
        """Whether the node may send letters to this endpoint."""
        return self._address_of(node) is not None

    def forget(self, node: str) -> None:
        """Drop all that came from a node; what it still wants to say it offers again."""
        if (source := self._sources.pop(node, None)) is not None:
            source.close()
        self.acks.forget(node)

    def renewed(self) -> None:
        """Other nodes may send now, and some may be elsewhere."""
        for node, source in list(self._sources.items()):
            address = self._address_of(node)
            if address is None:
                source.shed()
                continue
            if address != source.address:
                source.address, (source.topic, source.plane) = address, self._way(address)
            if source.lost:
                self.welcome(node)
        self._bound_leftovers()

    def welcome(self, node: str) -> None:
        """Tell a node at once what has come of it."""
        if (source := self._sources.get(node)) is not None:
            source.flush = True
            self.acks.mark(source)

    def received(self, node: str) -> int:
        source = self._sources.get(node)
        return 0 if source is None else source.received

    def reconnected(self, others: Iterable[Address]) -> None:
        """Tell all senders and these others, which would otherwise find out only by their next probe that frames to us were lost."""
        self._to_greet = [address for address in others if address.node not in self._sources]
        for node, source in self._sources.items():
            if self.knows(node):
                source.reconnected = True
                self.welcome(node)

    def transfers(self) -> list[Transfer]:
        transfers = []
        for node, source in self._sources.items():
            if source.assemblies:
                pending = [waiting for memory in source.streams.values() for waiting in memory.waiting.values()]
                complete_bytes = sum({digest: len(blob) for waiting in pending for digest, blob in waiting.chunked_blobs().items()}.values())
                done_bytes = complete_bytes + sum(assembly.held_bytes for assembly in source.assemblies.values())
                transfers.append(Transfer(node, False, done_bytes, complete_bytes + sum(assembly.size for assembly in source.assemblies.values())))
        return transfers

    # -- frames ----------------------------------------------------------------------------

    def on_offer(self, now: float, route: Route, offer: Offer) -> None:
        """WireError for an offer that must be dropped."""
        frames.check_offer(offer, route.sender, self.limits)
        source = self._source(route.sender, offer.incarnation)
        source.window = max(2, offer.window)
        source.heard()
        name, seq = (offer.stream, offer.seq), offer.seq
        memory = source.streams.get(offer.stream)
        if memory is None:
            if len(source.streams) >= MAX_STREAMS:
                raise WireError(f"{route.sender} has {MAX_STREAMS} streams", "full")
            memory = source.streams[offer.stream] = Memory()
        self._raise_base(source, offer.stream, memory, offer.base)
        if seq < memory.base:
            if source.count > 1:  # earlier frames wait for an Ack
                self.acks.mark(source)
            self._reject(route.sender, "overtaken")
            return
        source.news[name] = None
        source.flush = source.flush or offer.ask
        self.acks.mark(source)
        refusal = memory.refused.get(seq)
        if seq in memory.accepted or seq in memory.parked or (refusal is not None and offer.view <= refusal.view):
            self._count("repeated_offers")
            source.flush = True
            for part in offer.parts:
                if part.number and part.number not in source.assemblies:
                    source.done(part.number)  # the letter is complete: its blobs are not needed any more
            return
        waiting = memory.waiting.get(seq)
        if waiting is not None and offer.view < waiting.letter.view:
            self._reject(route.sender, "overtaken")
            return
        if waiting is not None:  # its sender may have packed it anew
            named = {part.digest for part in offer.parts}
            for digest in [digest for digest in waiting.missing if digest not in named]:
                source.release(name, digest)
                del waiting.missing[digest]
        if (why := self._no_room(source, offer, waiting is None)) is not None:
            self._reject(route.sender, why)
            source.flush = True
            if why == "full":
                source.busy[name] = None
            else:
                source.drop(*name)
                memory.refused[seq] = LetterRefusal(offer.view, why)
            return
        inside = frames.inside(offer)
        memory.refused.pop(seq, None)
        letter = offered(route, source.address, offer)
        if waiting is None:
            waiting = memory.waiting[seq] = PendingLetter(letter, offer, now)
        else:
            source.flush = True
            waiting.take(letter, offer, now)
        waiting.bytes += sum(len(content) for digest, content in inside.items() if digest not in waiting.content)
        waiting.content.update(inside)
        for part in offer.parts:
            if part.digest not in waiting.content:
                self._expect(now, source, offer, waiting, part)
            elif part.number:
                source.done(part.number)
                source.flush = True
        for digest in [digest for digest in waiting.missing if digest in waiting.content]:  # it came inside, while its chunks were expected
            del waiting.missing[digest]
            source.by_digest[digest].letters.pop(name, None)
        self._sweep_at = min(self._sweep_at, now + self.limits.idle_s / 8)
        if not waiting.missing:
            self._arrive(source, *name)
        for digest, content in list(waiting.content.items()):
            self._share(source, digest, content)

    def on_chunk(self, now: float, route: Route, payload: frames.Payload) -> None:
        """WireError for a chunk that must be dropped."""
        head = frames.decode_chunk(payload)
        source = self._sources.get(route.sender)
        if source is None or source.incarnation != head.incarnation:
            dead = source is not None and head.incarnation < source.incarnation
            raise WireError(f"chunk of blob {head.number} that was not offered", "dead_incarnation" if dead else "unknown_blob")
        source.window = max(2, window_frames(self.acks.down_bytes_per_s, len(payload), head.window))
        assembly = source.assemblies.get(head.number)
        if assembly is None:
            source.heard()
            self.acks.mark(source)
            if head.number in source.finished:
                self._count("duplicate_chunks")
                source.dirty[head.number] = None
                return
            raise WireError(f"chunk of blob {head.number} that was not offered", "unknown_blob")
        if head.total != assembly.count or head.place >= head.total or len(payload) - frames.CHUNK_HEAD_BYTES != assembly.length(head.place):
            raise WireError(f"chunk {head.place} of {head.total} with {len(payload)} B does not fit blob {assembly.digest[:12]}", "misfit")
        content = frames.chunk_content(payload, self.limits.sealed)
        source.heard()
        self.acks.mark(source)
        assembly.touched = now
        if assembly.has(head.place):
            self._count("duplicate_chunks")
            return
        source.received += len(content)
        source.leftovers.received(len(content))
        if assembly.add(head.place, content):
            source.flush = True
        if assembly.complete:
            self._finish(source, assembly)

    def on_probe(self, route: Route, probe: StateProbe) -> None:
        source = self._source(route.sender, probe.incarnation)
        source.window = max(2, probe.window)
        for stream, base in probe.bases:
            if (memory := source.streams.get(stream)) is not None:
                self._raise_base(source, stream, memory, base)
        source.news.update(dict.fromkeys(probe.letters))
        source.dirty.update(dict.fromkeys(probe.blobs))
        source.echo = max(source.echo, probe.number)
        source.flush = True
        self.acks.mark(source)

    # -- the host --------------------------------------------------------------------------

    def accept(self, letter: Letter, by: float | None = None) -> None:
        """by: time until which the Ack may wait."""
        if (found := self._parked(letter)) is not None:
            found[1].accepted.add(letter.id[2])
            self._tell(*found, letter)
            if by is not None:
                self.acks.delay(found[0], by)

    def refuse(self, letter: Letter, reason: str, comes_again: bool) -> None:
        if (found := self._parked(letter)) is not None:
            if comes_again:
                for digest, content in found[1].parked_blobs[letter.id[2]].items():
                    found[0].leftovers.keep(digest, content)
            found[1].refused[letter.id[2]] = LetterRefusal(letter.view, printable(reason, REASON_LENGTH))
            self._tell(*found, letter)

    def postpone(self, letter: Letter) -> None:
        if (found := self._parked(letter)) is not None:
            found[0].busy[letter.id[1], letter.id[2]] = None
            self._tell(*found, letter)

    def _parked(self, letter: Letter) -> tuple[Source, Memory] | None:
        source = self._sources.get(letter.node)
        if source is None or source.incarnation != letter.incarnation:
            return None
        memory = source.streams.get(letter.id[1])
        return (source, memory) if memory is not None and letter.id[2] in memory.parked else None

    def _tell(self, source: Source, memory: Memory, letter: Letter) -> None:
        del memory.parked[letter.id[2]], memory.parked_blobs[letter.id[2]]
        source.news[letter.id[1], letter.id[2]] = None
        source.flush = True
        self.acks.mark(source)

    # -- time and output -------------------------------------------------------------------

    def acknowledge(self) -> None:
        """Send an Ack to every peer that is due one."""
        while self._to_greet:
            topic, plane = self._way(self._to_greet.pop())
            self.outputs.append(PublishFrame(topic, frames.encode(Ack(self._incarnation, 0, 0, 0, 0, reconnected=True), self.limits.sealed), plane))
        if self.acks.marked:
            self.outputs += self.acks.take(self.limits, len(self._underway.sources))

    def next_timer(self) -> float:
        return min(self._sweep_at, self.acks.late_at)

    def on_timer(self, now: float) -> None:
        """Send the Acks that have waited, and drop letters that made no progress for `idle_s`; their bytes are left over."""
        self.acks.on_timer(now)
        if now < self._sweep_at:
            return
        self._sweep_at = math.inf
        for source in self._sources.values():
            for name, memory in source.streams.items():
                for seq, waiting in list(memory.waiting.items()):
                    touched = max([waiting.touched, *(source.by_digest[digest].touched for digest in waiting.missing if digest in source.by_digest)])
                    if touched + self.limits.idle_s <= now:
                        self._count("idle_dropped")
                        source.drop(name, seq)
                    else:
                        self._sweep_at = now + self.limits.idle_s / 8
        self._bound_leftovers()

    def _bound_leftovers(self) -> None:
        """Nodes that never return must not fill the memory. Large blobs are limited by `_no_room` instead."""
        room = LEFTOVER_BYTES
        for source in reversed(self._sources.values()):
            room -= source.leftovers.small_bytes
            if room < 0:
                source.leftovers.clear()

    def digests(self) -> set[str]:
        """Blobs received for letters that are not complete yet."""
        memories = [memory for source in self._sources.values() for memory in source.streams.values() if memory.waiting]
        return {digest for memory in memories for waiting in memory.waiting.values() for digest in waiting.content}

    # -- inside ----------------------------------------------------------------------------

    def _count(self, name: str) -> None:
        self._counters[name] = self._counters.get(name, 0) + 1

    def _source(self, node: str, incarnation: int) -> Source:
        """The peer's entry, a new one for a newer incarnation. WireError for an older incarnation."""
        source = self._sources.get(node)
        if source is not None and source.incarnation == incarnation:
            return source
        if source is not None and incarnation < source.incarnation:
            raise WireError(f"frame of {node}'s incarnation {incarnation}, {source.incarnation} is known", "dead_incarnation")
        address = source.address if source is not None else self._address_of(node)
        if address is None:
            raise WireError(f"{node} may send nothing here", "stranger")
        self.forget(node)
        source = self._sources[node] = Source(address, incarnation, *self._way(address), self._underway)
        return source

    def _raise_base(self, source: Source, stream: str, memory: Memory, base: int) -> None:
        for seq in memory.raise_base(base):
            source.drop(stream, seq)

    def _no_room(self, source: Source, offer: Offer, new: bool) -> str | None:
        """As Source.no_room. Large blobs that will be stored are limited by the disk instead."""
        if self._space is None or not (large := [part for part in offer.parts if is_large(part.size)]):
            return source.no_room(offer, new, self.limits.peer_bytes)
        purpose = self._purpose_of(source.address.node, offer)
        stored = sum(part.size for part in large if not part.digest.startswith(REST)) if purpose == "store" else 0
        if why := source.no_room(offer, new, self.limits.peer_bytes + stored):
            return why
        size = sum(part.size for part in large if not any(part.digest in place for place in (source.by_digest, source.leftovers, self._blobs)))
        if not size or self._space.has_room(size, purpose):
            return None
        # Peers that are away must not keep the room from one that is here.
        freed = [other.leftovers.clear() for other in self._sources.values() if other is not source]
        if not any(part.digest in source.leftovers for part in large):
            freed.append(source.leftovers.clear())
        return None if any(freed) and self._space.has_room(size, purpose) else "full"

    def _assembly(self, now: float, source: Source, offer: Offer, part: BlobPart) -> Assembly:
        credit_bytes, source.credit_bytes = source.credit_bytes, 0
        if self._space is None or not is_large(part.size):
            return Assembly(part, now, credit_bytes)
        return StreamedAssembly(part, now, partial(self._space.open, part.size, self._purpose_of(source.address.node, offer)))

    def _expect(self, now: float, source: Source, offer: Offer, waiting: PendingLetter, part: BlobPart) -> None:
        """Take a blob that a letter names from the table or the leftovers, or wait for the chunks that are missing."""
        leftover = source.leftovers.take(part.digest, part.size)
        here = None if part.digest.startswith(REST) else self._blobs.get(part.digest)
        if here is None and isinstance(leftover, memoryview):
            here = leftover
        if here is not None and len(here) == part.size:
            waiting.content[part.digest] = here
            source.done(part.number)
            source.flush = True
            return
        assembly = source.by_digest.get(part.digest)
        if assembly is None or not assembly.matches(part):
            begun = assembly or (leftover if isinstance(leftover, Assembly) else None)
            if assembly is not None:
                source.finish(assembly)
            if begun is not None and begun.size == part.size:
                assembly = begun
                assembly.recut(part)
                source.flush = True
            else:
                assembly = self._assembly(now, source, offer, part)
                assembly.letters.update(begun.letters if begun is not None else {})
            source.begin(assembly)
        assembly.letters[offer.stream, offer.seq] = None
        waiting.missing[part.digest] = None

    def _finish(self, source: Source, assembly: Assembly) -> None:
        source.flush = True
        if not assembly.right:
            self._reject(source.address.node, "wrong_hash")
            assembly.reset()
            assembly.wrong += 1
            if assembly.wrong >= MAX_WRONG:
                for stream, seq in list(assembly.letters):
                    memory = source.streams[stream]
                    memory.refused[seq] = LetterRefusal(memory.waiting[seq].letter.view, "wrong_hash")
                    source.news[stream, seq] = None
                    source.drop(stream, seq)
            return
        content, source.credit_bytes = assembly.content(), assembly.size
        if not assembly.digest.startswith(REST):
            self._blobs.put(assembly.digest, content)
        self._share(source, assembly.digest, content)

    def _share(self, source: Source, digest: str, content: memoryview) -> None:
        """Give a blob that came from `source` to all letters that wait for it: its own first, then those of other peers."""
        for other in (source, *self._underway.by_digest.get(digest, ())) if is_hash(digest) else (source,):
            same = other.by_digest.get(digest)
            if same is not None and same.size == len(content):
                other.flush = True
                self.acks.mark(other)
                self._settle(other, same, content)

    def _settle(self, source: Source, assembly: Assembly, content: memoryview) -> None:
        source.finish(assembly)
        source.done(assembly.number, assembly.count if assembly.complete else 0)
        size = assembly.size
        for stream, seq in assembly.letters:
            memory = source.streams[stream]
            waiting = memory.waiting.get(seq)
            if waiting is not None:
                waiting.bytes, size = waiting.bytes + size, 0  # the first of them answers for the bytes
                waiting.content[assembly.digest] = content
                waiting.missing.pop(assembly.digest, None)
                if not waiting.missing:
                    self._arrive(source, stream, seq)

    def _turn_away(self, source: Source, letter: Letter, reason: str) -> None:
        """Refuse a letter that has all its blobs, and is none."""
        _, stream, seq = letter.id
        self._reject(source.address.node, reason)
        source.streams[stream].refused[seq] = LetterRefusal(letter.view, reason)
        source.news[stream, seq] = None
        source.flush = True

    def _arrive(self, source: Source, stream: str, seq: int) -> None:
        memory = source.streams[stream]
        waiting = memory.waiting.pop(seq)
        letter = waiting.letter
        if waiting.rest:
            try:
                rest = frames.decode_rest(waiting.content[waiting.rest], self.limits.max_letter_bytes)
                for name, _ in rest.blobs:
                    frames.check_name(name, letter.node)
            except WireError as error:
                return self._turn_away(source, letter, error.reason)
            content, joined = letter.content, {name: memoryview(bytes(blob)) for name, blob in rest.blobs}
            waiting.content |= joined
            metas = (*content.blobs, *(BlobMeta(name, len(blob)) for name, blob in joined.items()))
            letter = structs.replace(letter, content=Content(content.sender, content.to, rest.body, metas))
        for meta in letter.content.blobs:  # also those that were on the disk: a Save may remove them there before the host has used them
            self._blobs.put(meta.digest, waiting.content[meta.digest])
            held = self._blobs.get(meta.digest)
            if held is None or len(held) != meta.size:  # its sender gave two things one name
                return self._turn_away(source, letter, "wrong_size")
        memory.parked[seq], memory.parked_blobs[seq] = waiting.bytes, waiting.chunked_blobs()
        self.outputs.append(Arrived(letter))
