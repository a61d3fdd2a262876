"""Tables of all letters, casts and parcels on their way out; letters enter by pack() and add(), and leave by forget()."""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable, Hashable, Iterable
from typing import Final

from fog_common.buffers import is_large
from fog_common.errors import FogError, TooLarge
from fog_common.transfer import frames
from fog_common.transfer.blobs import Blobs
from fog_common.transfer.broadcast import Casting
from fog_common.transfer.frame_sizes import MISFIT, WINDOW_S, frame_bytes, slower
from fog_common.transfer.messages import REST, Address, Content, Output, TransferLimits
from fog_common.transfer.outgoing import Flow, Parcel, PeerLine, PeerMemory, Sending, Stream

HEAD_BYTES: Final = 1024
"""Room in an offer's frame for the fields beside body and manifest."""
PART_BYTES: Final = 192
"""Room in an offer's frame for an entry of the manifest; a name may have 128 characters."""
LEAST_PARTS: Final = 4
"""Entries that a manifest has room for in the smallest frame."""


def no_lag(node: str) -> int:
    return 0


class Outbox:
    def __init__(
        self, blobs: Blobs, limits: TransferLimits, counters: dict[str, int], incarnation: int, way: Callable[[Address], tuple[str, str]]
    ) -> None:
        self._blobs, self.limits, self.counters, self.incarnation, self._way = blobs, limits, counters, incarnation, way
        self.outputs: list[Output] = []
        self.view = 0
        self.lag_of: Callable[[str], int] = no_lag
        self.root_saved = -1
        self.rewinds = 0
        self.up_bytes_per_s = 0
        """Of this node's link; 0: fast."""
        self.lines: dict[str, PeerLine] = {}
        self.casts: dict[tuple[str, int], Casting] = {}
        self.keys: dict[Hashable, dict[tuple[str, tuple[str, int]], Sending]] = {}
        self.parcels: dict[str, Parcel] = {}
        self.ready: dict[str, PeerLine] = {}
        """Lines that may have frames to send."""
        self.casting: dict[tuple[str, int], Casting] = {}
        """Casts that may have frames to send."""
        self.soonest = math.inf
        """Lower bound of the next due timer."""
        self._deadlines: list[tuple[float, str]] = []
        """Heap of (deadline, peer); an entry counts while the peer's line has this deadline."""
        self._streams: dict[str, Stream] = {}
        self._peers: dict[str, PeerMemory] = {}
        self._last_number = 0
        self._rests = 0
        self.freed = False
        """See Endpoint.take_freed."""

    def count(self, name: str, by: int = 1) -> None:
        self.counters[name] = self.counters.get(name, 0) + by

    # -- in --------------------------------------------------------------------------------

    def line(self, to: Address) -> PeerLine:
        line = self.lines.get(to.node)
        if line is None or line.to != to:
            old = line
            line = PeerLine(to, *self._way(to), self.stream(to.node), self.memory(to.node))
            if old is not None:  # the peer moved to another site: the next frames go there
                old.to, old.topic, old.plane = line.to, line.topic, line.plane
                return old
            self.lines[to.node] = line
        return line

    def memory(self, node: str) -> PeerMemory:
        return self._peers.setdefault(node, PeerMemory())

    def stream(self, name: str) -> Stream:
        """The stream of a node, or of a cast's `scope/role`. It outlives its line, so that no number comes twice under one incarnation."""
        return self._streams.setdefault(name, Stream())

    def drop_stream(self, name: str) -> None:
        self._streams.pop(name, None)
        self._peers.pop(name, None)

    def pack(self, content: Content) -> tuple[tuple[Parcel, ...], bool]:
        """The parcels of a letter, and whether the last one is its rest. FogError if a blob is missing, TooLarge over a limit."""
        if len(content.body) > self.limits.max_letter_bytes:
            raise TooLarge(len(content.body), self.limits.max_letter_bytes, "letter")
        if len(content.blobs) > frames.MAX_BLOBS:
            raise TooLarge(len(content.blobs), frames.MAX_BLOBS, "number of blobs of a message", unit="")
        contents: dict[str, memoryview] = {}
        limit = min(self.limits.max_blob_bytes, frames.MAX_CHUNKS * (self.limits.chunk_bytes - frames.CHUNK_HEAD_BYTES))
        for meta in content.blobs:
            if meta.size > limit:
                raise TooLarge(meta.size, limit, "blob")
            known = self.parcels.get(meta.digest)
            held = known.content if known is not None else self._blobs.get(meta.digest)
            if held is None or len(held) != meta.size:
                raise FogError(f"blob {meta.digest[:12]} of {meta.size} B is not here: it cannot be sent to {content.to}")
            contents[meta.digest] = held
        joined = self._joined(content)
        if (size := sum(len(contents[digest]) for digest in joined or ())) > limit:
            raise TooLarge(size, limit, f"sum of the {len(joined or ())} smallest blobs")
        parcels = [self._parcel(digest, view) for digest, view in contents.items() if joined is None or digest not in joined]
        if joined is not None:
            parcels.append(self._rest(content, joined, contents))
        return tuple(parcels), joined is not None

    def _parcel(self, digest: str, content: memoryview) -> Parcel:
        parcel = self.parcels.get(digest)
        if parcel is None:
            chunk_bytes = frame_bytes(self.up_bytes_per_s, self.limits.chunk_bytes, content.nbytes)
            parcel = Parcel(digest, content.cast("B") if content.format != "B" else content, self._number(), chunk_bytes)
            self.parcels[digest] = parcel
        parcel.users += 1
        return parcel

    def _number(self) -> int:
        self._last_number = self._last_number % ((1 << 32) - 1) + 1
        return self._last_number

    def release(self, parcels: Iterable[Parcel]) -> None:
        for parcel in parcels:
            parcel.users -= 1
            if parcel.users == 0:
                self.parcels.pop(parcel.digest, None)
                self.freed |= is_large(parcel.size)

    def inline(self, content: Content, parcels: tuple[Parcel, ...], long: bool, down_bytes_per_s: int = 0) -> bool:
        """Whether the blobs travel inside the letter's frame. down_bytes_per_s: of its receiver."""
        total = sum(parcel.size for parcel in parcels)
        room = self.limits.chunk_bytes - HEAD_BYTES - len(content.body) - PART_BYTES * len(parcels)
        return not long and total <= frame_bytes(slower(self.up_bytes_per_s, down_bytes_per_s), self.limits.inline_bytes) and total <= room

    def add(self, sending: Sending) -> None:
        """Add a letter to its line, with the flows of its parcels."""
        line = sending.line
        line.letters[sending.id] = sending
        self.keys.setdefault(sending.key, {})[line.peer, sending.id] = sending
        if not sending.inline:
            for parcel in sending.parcels:
                self._carry(sending, parcel)

    # -- out -------------------------------------------------------------------------------

    def forget(self, sending: Sending, held: bool = False) -> None:
        """Remove a letter that is done or obsolete. held: the peer has its blobs."""
        line, name = sending.line, sending.id
        line.letters.pop(name, None)
        line.offers.pop(name, None)
        line.unanswered.pop(name, None)
        for flow in sending.flows:
            flow.users -= 1
            if held:
                line.memory.hold(flow.parcel.digest)
            if flow.users == 0:
                line.drop_flow(flow)
            elif flow.passing is not None and flow.passing.cast is sending.cast:
                flow.passing.leave(flow)  # other letters still need the flow, which is served alone from now on
        sending.flows = []
        if (mine := self.keys.get(sending.key)) is not None:
            mine.pop((line.peer, name), None)
            if not mine:
                del self.keys[sending.key]
        self.ready[line.peer] = line
        if sending.cast is not None:
            cast = self.casts[sending.cast.id]
            cast.leave(line.peer)
            self.casting[cast.id] = cast
            if cast.members:
                return
            self.casts.pop(cast.id, None)
            self.casting.pop(cast.id, None)
        sending.stream.open.pop(name[1], None)
        self.release(sending.parcels)

    # -- again -----------------------------------------------------------------------------

    def requeue(self, sending: Sending) -> None:
        """Send the letter's frame again, alone or as a new cast if many members need it."""
        line = sending.line
        line.unanswered.pop(sending.id, None)
        sending.known, sending.refused_view, sending.due = False, None, math.inf
        self.count("repeated_letters")
        if sending.cast is not None:
            if not sending.cast.offer:
                sending.cast.lack(line.peer)
            self.casting[sending.cast.id] = self.casts[sending.cast.id]
        else:
            line.offers[sending.id] = sending
        self.ready[line.peer] = line

    def restart(self, flow: Flow) -> None:
        """Send a blob again, because the peer does not know its number. It may still have the bytes, so it is asked first."""
        if flow.passing is not None and not flow.received:
            flow.nothing_there()
            return
        if flow.passing is not None:
            flow.passing.leave(flow)
        flow.restart(hint=True)

    def restart_line(self, line: PeerLine) -> None:
        """Send all letters and blobs of a line again, because the peer is a new process."""
        for flow in line.flows.values():
            if flow.passing is not None:
                flow.passing.leave(flow)
            flow.restart(hint=False)
        line.memory.held.clear()
        line.unanswered.clear()
        line.grant, line.last_ack, line.probing = 1 << 16, 0, False
        for sending in line.letters.values():
            if sending.refused_view is None and (sending.cast is None or not sending.cast.offer):
                sending.known, sending.due = False, math.inf
                line.offers[sending.id] = sending
        self.ready[line.peer] = line

    def arm(self, line: PeerLine, sending: Sending, due: float) -> None:
        sending.due = due
        if due < line.deadline:
            line.deadline = due
            self.watch(line)

    def watch(self, line: PeerLine) -> None:
        """The line has a new deadline."""
        if line.deadline < math.inf:
            heapq.heappush(self._deadlines, (line.deadline, line.peer))
            self.soonest = min(self.soonest, line.deadline)

    def overdue(self, now: float) -> list[PeerLine]:
        """Lines whose deadline is reached, to be watched anew; `soonest` becomes the first deadline of the others."""
        lines = {}
        while self._deadlines and self._deadlines[0][0] <= now:
            deadline, peer = heapq.heappop(self._deadlines)
            if (line := self.lines.get(peer)) is not None and line.deadline == deadline:
                lines[peer] = line
        self.soonest = self._deadlines[0][0] if self._deadlines else math.inf
        return list(lines.values())

    # -- other sizes -----------------------------------------------------------------------

    def fit(self, line: PeerLine) -> None:
        """Cut the line's blobs anew if their chunks are far from the size that its link calls for."""
        bytes_per_s = slower(self.up_bytes_per_s, line.memory.down_bytes_per_s)
        for flow in list(line.flows.values()):
            parcel = flow.parcel
            fitting = frame_bytes(bytes_per_s, self.limits.chunk_bytes, parcel.size)
            too_large = min(parcel.chunk, parcel.size) > MISFIT * fitting and not flow.done
            too_small = MISFIT * parcel.chunk < fitting and flow.bytes_left > 8 * fitting and self._is_last(flow)
            if too_large and self._others_go_first(flow):
                flow.hint = flow.hint or flow.passing is None  # it waits, and the answer to a later probe finds the others done
            elif (too_large or too_small) and not self._stays_cast(flow):
                self._recut(parcel, fitting)

    def fit_inline(self, sending: Sending) -> None:
        """Before a letter is offered: take its blobs out of the frame, if the link has turned out too slow for that frame."""
        down_bytes_per_s = sending.line.memory.down_bytes_per_s
        slow = self.up_bytes_per_s or down_bytes_per_s
        if slow and sending.inline and not self.inline(sending.content, sending.parcels, sending.long, down_bytes_per_s):
            sending.inline = False
            for parcel in sending.parcels:
                self._carry(sending, parcel)

    def _is_last(self, flow: Flow) -> bool:
        """Whether no other peer, which may need the small chunks, is still receiving the blob."""
        others = (line.flows.get(flow.parcel.digest) for line in self.lines.values() if line is not flow.line)
        return all(other is None or other.done for other in others)

    def _others_go_first(self, flow: Flow) -> bool:
        """Whether peers for which the present chunks are fine are receiving the blob. They finish soon, and should not get small chunks each."""
        for line in self.lines.values():
            other = line.flows.get(flow.parcel.digest)
            if other is None or other.done or line.probing or not (other.outstanding or other.passing):
                continue
            bytes_per_s = slower(self.up_bytes_per_s, line.memory.down_bytes_per_s)
            if flow.parcel.chunk <= MISFIT * frame_bytes(bytes_per_s, self.limits.chunk_bytes, flow.parcel.size):
                return True
        return False

    def _stays_cast(self, flow: Flow) -> bool:
        """A blob that is cut anew goes to each receiver separately. On a slow uplink that is the greater evil, unless single chunks take too long."""
        shared = flow.passing is not None and len(flow.passing.flows) > 1
        if not (shared and self.up_bytes_per_s):
            return False
        return flow.parcel.chunk <= WINDOW_S * slower(self.up_bytes_per_s, flow.line.memory.down_bytes_per_s)

    def _recut(self, parcel: Parcel, chunk_bytes: int) -> None:
        """Cut a blob anew for all its receivers, and offer their letters again. Chunks that are on their way arrive before those offers."""
        flows = [(flow, flow.done) for line in self.lines.values() if (flow := line.flows.get(parcel.digest)) is not None]
        for flow, _ in flows:
            if flow.passing is not None:
                flow.passing.leave(flow)
            del flow.line.numbers[parcel.number]
        for cast in self.casts.values():
            cast.passes = [one for one in cast.passes if one.parcel is not parcel]
        old_chunk = parcel.chunk
        parcel.cut(self._number(), chunk_bytes)
        for flow, was_done in flows:
            flow.line.numbers[parcel.number] = flow
            flow.recut(old_chunk, was_done)
            for sending in flow.line.letters.values():
                if not was_done and flow in sending.flows:
                    self._offer_again(sending)

    def _offer_again(self, sending: Sending) -> None:
        """The manifest of a letter has changed. One that was not offered yet, or waits for a newer view, will have the new one anyway."""
        if sending.due < math.inf and sending.refused_view is None:
            sending.known, sending.due = False, math.inf
            sending.line.unanswered.pop(sending.id, None)
            sending.line.offers[sending.id] = sending
        self.ready[sending.line.peer] = sending.line

    def cut_anew(self, limits: TransferLimits) -> None:
        """Take new limits; parcels whose chunks exceed them are cut into smaller ones, under new numbers."""
        smaller = limits.chunk_bytes < self.limits.chunk_bytes
        self.limits = limits
        if not smaller:
            return
        for cast in self.casts.values():
            for one in cast.passes:
                for flow in list(one.flows.values()):
                    one.leave(flow)
            cast.passes = []
        for parcel in self.parcels.values():
            parcel.cut(self._number(), limits.chunk_bytes)
        for line in self.lines.values():
            line.numbers = {flow.parcel.number: flow for flow in line.flows.values()}
            for flow in line.flows.values():
                flow.restart(hint=True)
        alone = [sending for line in self.lines.values() for sending in line.letters.values() if sending.cast is None]
        for group in [[sending] for sending in alone] + [list(cast.members.values()) for cast in self.casts.values()]:
            self._refit(group)

    def _refit(self, group: list[Sending]) -> None:
        """Fit one letter, to all its receivers, into smaller limits."""
        content, old, parcels, long = group[0].content, group[0].parcels, group[0].parcels, group[0].long
        new: tuple[Parcel, ...] = ()
        joined = self._joined(content)
        if joined is not None and (not long or any(parcel.digest in joined for parcel in old)):
            contents = {parcel.digest: parcel.content for parcel in old}
            if long:
                contents |= dict(frames.decode_rest(old[-1].content, self.limits.max_letter_bytes).blobs)
            new = (self._rest(content, joined, contents),)
            parcels = tuple(parcel for parcel in (old[:-1] if long else old) if parcel.digest not in joined) + new
            long = True
        inline = group[0].inline and self.inline(content, parcels, long)
        for sending in group:
            fresh = parcels if sending.inline and not inline else new
            sending.parcels, sending.long, sending.inline = parcels, long, inline
            for parcel in fresh:
                self._carry(sending, parcel)
            for flow in [flow for flow in sending.flows if flow.parcel not in parcels]:
                sending.flows.remove(flow)
                flow.users -= 1
                if flow.users == 0:
                    flow.line.drop_flow(flow)
            self._offer_again(sending)
            if sending.cast is not None:
                sending.cast.parcels, sending.cast.long, sending.cast.inline = parcels, long, inline
        self.release(parcel for parcel in old if parcel not in parcels)

    def _joined(self, content: Content) -> set[str] | None:
        """Names of the blobs that share the letter's last part with its body: the smallest, as many as the manifest has no room for.

        None if the letter needs no such part, because body and manifest fit into a frame.
        """
        sizes = {meta.digest: meta.size for meta in content.blobs}
        room = self.limits.chunk_bytes - HEAD_BYTES
        entries = min(frames.MAX_PARTS, max(LEAST_PARTS, room // PART_BYTES))
        if len(sizes) <= entries and len(content.body) + PART_BYTES * len(sizes) <= room:
            return None
        return set(sorted(sizes, key=sizes.__getitem__)[: max(0, len(sizes) + 1 - entries)])

    def _rest(self, content: Content, joined: set[str], contents: dict[str, memoryview]) -> Parcel:
        self._rests += 1
        blobs = [(digest, held) for digest, held in contents.items() if digest in joined]
        return self._parcel(f"{REST}{self.incarnation}-{self._rests}", frames.encode_rest(content.body, blobs))

    def _carry(self, sending: Sending, parcel: Parcel) -> None:
        if parcel.size:
            flow = sending.line.flow(parcel)
            flow.use = flow.use if flow.users else sending.content.use
            flow.users += 1
            sending.flows.append(flow)
