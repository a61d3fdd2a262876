"""The sending half of an endpoint: letters and blobs go out as far as the windows allow, and again where receivers report losses."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Hashable, Sequence

from fog_common.errors import WireError
from fog_common.transfer import ack_handling, frames
from fog_common.transfer.blobs import Blobs
from fog_common.transfer.broadcast import GATHER, Casting, Pass
from fog_common.transfer.frame_sizes import WINDOW_S, slower, window_frames
from fog_common.transfer.frames import CHUNK_HEAD_BYTES, MAX_STATES, Ack, BlobPart, Offer, StateProbe
from fog_common.transfer.messages import Address, Content, PublishFrame, TransferLimits
from fog_common.transfer.outbox import Outbox
from fog_common.transfer.outgoing import Parcel, PeerLine, Sending

PROBED = 512
"""Largest number of letters in one probe."""
SLOW_STALL = 3
"""Factor on `stall_s` for a slow link, on which Acks are seconds apart."""


class Sender:
    def __init__(
        self, incarnation: int, blobs: Blobs, limits: TransferLimits, counters: dict[str, int], way: Callable[[Address], tuple[str, str]]
    ) -> None:
        self._incarnation = incarnation
        self.outbox = Outbox(blobs, limits, counters, incarnation, way)
        self._online = True

    # -- the host --------------------------------------------------------------------------

    def send(self, now: float, to: Address, content: Content, key: Hashable, defer_s: float) -> None:
        parcels, long = self.outbox.pack(content)
        line = self.outbox.line(to)
        sending = Sending(line, line.stream, ("", line.stream.number()), key, content, parcels)
        sending.long, sending.inline = long, defer_s <= 0.0 and self.outbox.inline(content, parcels, long, line.memory.down_bytes_per_s)
        self.outbox.add(sending)
        for flow in sending.flows:
            if defer_s <= 0.0:
                flow.until = 0.0
                flow.hint = flow.hint or (flow.users == 1 and self._asks_first(line, flow.parcel))
            elif flow.users == 1 and frames.is_hash(flow.parcel.digest):  # otherwise an earlier letter carries it already
                flow.defer(now, defer_s)
        line.offers[sending.id] = sending
        self.outbox.ready[line.peer] = line

    def _asks_first(self, line: PeerLine, parcel: Parcel) -> bool:
        """Whether a round trip is worth it, to learn whether the peer has the blob from a cast or from another node."""
        bytes_per_s = slower(self.outbox.up_bytes_per_s, line.memory.down_bytes_per_s)
        return frames.is_hash(parcel.digest) and (line.memory.has_returned or 0 < bytes_per_s * WINDOW_S < parcel.size)

    def cast(self, topic: str, stream_name: str, members: Sequence[Address], content: Content, key: Hashable) -> None:
        if not members:
            return
        outbox = self.outbox
        parcels, long = outbox.pack(content)
        stream = outbox.stream(stream_name)
        cast = Casting((stream_name, stream.number()), stream, topic, parcels, content.use, len(members))
        slowest = min(filter(None, (outbox.line(to).memory.down_bytes_per_s for to in members)), default=0)
        cast.long, cast.inline = long, outbox.inline(content, parcels, long, slowest)
        passes = {parcel.digest: Pass(cast, parcel) for parcel in parcels if parcel.size and not cast.inline}
        for to in members:
            line = outbox.line(to)
            sending = Sending(line, stream, cast.id, key, content, parcels)
            sending.cast, sending.long, sending.inline = cast, long, cast.inline
            outbox.add(sending)
            cast.members[line.peer] = sending
            for flow in sending.flows:
                if flow.users == 1:  # otherwise an earlier letter carries it already
                    passes[flow.parcel.digest].join(flow)
        for one in passes.values():
            if one.flows:
                cast.passes.append(one)
                if all(flow.hint for flow in one.flows.values()):
                    one.next = one.parcel.count  # all members probably hold the blob: ask first
                else:
                    for flow in one.flows.values():
                        flow.hint = False
        outbox.casts[cast.id] = outbox.casting[cast.id] = cast

    def cancel(self, key: Hashable) -> None:
        for sending in list(self.outbox.keys.get(key, {}).values()):
            self.outbox.forget(sending)

    def forget_peer(self, node: str) -> None:
        if (line := self.outbox.lines.get(node)) is not None:
            for sending in list(line.letters.values()):
                self.outbox.forget(sending)
            del self.outbox.lines[node]
            self.outbox.ready.pop(node, None)

    def stamp(self, view: int, root_saved: int, rewinds: int) -> None:
        outbox = self.outbox
        newer = view > outbox.view
        outbox.view, outbox.root_saved, outbox.rewinds = view, root_saved, rewinds
        for line in outbox.lines.values():
            for sending in list(line.letters.values()):
                if sending.refused_view is not None and sending.refused_view < outbox.view:
                    outbox.requeue(sending)
            if newer and self._online and line.unanswered:  # a peer whose table did not name this node was silent; it may have a newer one now
                self._ask(line, [line.letters[name] for name in line.unanswered])

    def connected(self, now: float) -> None:
        """Probe the receivers of all offered letters, because frames on the way may be lost."""
        self._online = True
        for line in self.outbox.lines.values():
            self._ask_at_once(now, line)

    def _ask_at_once(self, now: float, line: PeerLine) -> None:
        asked = [sending for sending in line.letters.values() if sending.due < math.inf]
        for sending in asked:
            sending.wait = self.outbox.limits.stall_s
            self.outbox.arm(line, sending, now + sending.wait)
        if asked:
            self._ask(line, asked)

    def disconnected(self) -> None:
        self._online = False

    # -- frames and time -------------------------------------------------------------------

    def hear(self, node: str, incarnation: int) -> PeerLine | None:
        """Note the incarnation of a peer; a newer one restarts its line. None for an unknown peer; WireError for an older incarnation."""
        line = self.outbox.lines.get(node)
        if line is None:
            return None
        if line.incarnation is None:
            line.incarnation = incarnation
        elif incarnation < line.incarnation:
            raise WireError(f"frame of {node}'s incarnation {incarnation}, {line.incarnation} is known", "dead_incarnation")
        elif incarnation > line.incarnation:
            line.incarnation = incarnation
            self.outbox.restart_line(line)
        return line

    def on_ack(self, now: float, node: str, ack: Ack) -> None:
        """WireError for an Ack to another incarnation, or one that contradicts the outbox."""
        greets = ack.of == 0 and ack.reconnected
        if ack.of != self._incarnation and not greets:
            raise WireError(f"{node} answers our incarnation {ack.of}, this is {self._incarnation}", "dead_incarnation")
        line = self.hear(node, ack.incarnation)
        if line is not None:
            for flow in line.flows.values() if ack.reconnected else ():
                flow.defer_again(now)
            if not greets:
                ack_handling.apply(self.outbox, now, line, ack)
            line.memory.has_returned |= ack.reconnected
            if ack.reconnected and self._online:
                self._ask_at_once(now, line)

    def next_timer(self) -> float:
        return self.outbox.soonest if self._online else math.inf

    def on_timer(self, now: float) -> None:
        outbox = self.outbox
        if not self._online or now < outbox.soonest:
            return
        for line in outbox.overdue(now):
            slow = outbox.up_bytes_per_s or line.memory.down_bytes_per_s
            stall_s = min(outbox.limits.stall_max_s, outbox.limits.stall_s * (SLOW_STALL if slow else 1))
            if quiet := list(line.quiet(now, stall_s, outbox.limits.stall_max_s)):
                self._ask(line, quiet)
            outbox.watch(line)
        for cast in outbox.casts.values():
            if cast.deadline is not None and cast.deadline <= now:
                self._decide(cast)
            if cast.deadline is not None:
                outbox.soonest = min(outbox.soonest, cast.deadline)

    def _ask(self, line: PeerLine, letters: list[Sending]) -> None:
        """Ask for the state of these letters, of as many as a frame has room for."""
        outbox = self.outbox
        letters = letters[:PROBED]
        line.probed()
        frame = self._probe(line, letters)
        while len(frame) > outbox.limits.chunk_bytes and len(letters) > 1:
            letters = letters[: len(letters) // 2]
            frame = self._probe(line, letters)
        outbox.outputs.append(PublishFrame(line.topic, frame, line.plane))
        outbox.count("probes")
        for cast in outbox.casts.values():
            cast.review((line.peer,))
        for sending in letters:
            if sending.cast is not None:
                outbox.casting[sending.cast.id] = outbox.casts[sending.cast.id]  # the other members do not wait for this one

    def _probe(self, line: PeerLine, letters: list[Sending]) -> bytearray:
        flows = {flow.parcel.number: flow for sending in letters for flow in sending.flows}
        numbers = tuple(flows)[: min(MAX_STATES, self.outbox.limits.chunk_bytes // 16)]
        line.probe_marks = {number: flow.passing.next for number in numbers if (flow := flows[number]).passing is not None}
        bases = tuple({sending.id[0]: sending.stream.base for sending in letters}.items())
        names = tuple(sending.id for sending in letters)
        limits = self.outbox.limits
        return frames.encode(StateProbe(self._incarnation, self.outbox.view, line.probe, bases, names, numbers, limits.window_chunks), limits.sealed)

    # -- out -------------------------------------------------------------------------------

    @property
    def busy(self) -> bool:
        """Whether there may be frames to send now."""
        return self._online and bool(self.outbox.ready or self.outbox.casting)

    def pump(self, now: float) -> None:
        """Send as far as the windows allow: letters first, then chunks of all flows in turn."""
        while self.busy:
            self._pump(now)

    def _pump(self, now: float) -> None:
        outbox = self.outbox
        window = outbox.limits.window_chunks
        for cast in outbox.casts.values():
            cast.review(outbox.ready)
        casting, outbox.casting = outbox.casting, {}
        for cast in casting.values():
            self._gather(now, cast)
            if cast.offer and cast.ready(window):
                self._cast_offer(now, cast)
        ring: deque[PeerLine | Pass] = deque()
        ready, outbox.ready = outbox.ready, {}
        for line in ready.values():
            while line.offers and (line.in_flight < min(window, line.grant) or not line.unanswered):  # chunks never block letters
                self._offer(now, line, next(iter(line.offers.values())))
            if line.ring:
                ring.append(line)
        ring.extend(one for cast in casting.values() if not cast.offer for one in cast.passes)
        while ring:
            item = ring.popleft()
            if self._line_chunk(item) if isinstance(item, PeerLine) else self._pass_chunk(item):
                ring.append(item)
        for line in ready.values():
            if line.repaired:
                outbox.count("repaired_chunks", line.repaired)
                line.repaired = 0
        for cast in casting.values():
            self._gather(now, cast)  # a pass has ended with losses

    def _line_chunk(self, line: PeerLine) -> bool:
        limits = self.outbox.limits
        window = line.chunk_window(self.outbox.up_bytes_per_s, limits.window_chunks)
        if line.in_flight >= min(limits.window_chunks, line.grant) or line.on_the_way >= window or (found := line.next_chunk()) is None:
            return False
        flow, index = found
        flow.sent(index)
        frame = flow.parcel.frame(index, limits, self._incarnation, window)
        self.outbox.outputs.append(PublishFrame(line.topic, frame, line.plane, flow.use, len(frame) - CHUNK_HEAD_BYTES))
        return True

    def _pass_chunk(self, one: Pass) -> bool:
        limits = self.outbox.limits
        window = window_frames(self.outbox.up_bytes_per_s, one.parcel.chunk, limits.window_chunks)
        index = one.following(window)
        if index is None:
            return False
        frame = one.parcel.frame(index, limits, self._incarnation, window)
        self.outbox.outputs.append(PublishFrame(one.cast.topic, frame, "cast", one.cast.use, len(frame) - CHUNK_HEAD_BYTES))
        return True

    def _gather(self, now: float, cast: Casting) -> None:
        """After a reported loss, wait a little for reports of the other members, if there are enough of them for another cast."""
        if cast.undecided and cast.deadline is None:
            if len(cast.members) < cast.threshold:
                self._decide(cast)
            else:
                cast.deadline = now + GATHER * self.outbox.limits.stall_s
                self.outbox.soonest = min(self.outbox.soonest, cast.deadline)

    def _decide(self, cast: Casting) -> None:
        if again := cast.decide():
            self.outbox.count("casts_repaired", again)
        self.outbox.casting[cast.id] = cast
        for sending in cast.members.values():
            self.outbox.ready[sending.line.peer] = sending.line

    def _offer(self, now: float, line: PeerLine, sending: Sending) -> None:
        del line.offers[sending.id]
        self.outbox.fit_inline(sending)
        self._offered(now, sending)
        ask = any(flow.hint for flow in sending.flows)
        frame = self._frame(sending.content, sending.id, sending.stream.base, sending.parcels, sending.inline, sending.long, ask, line.to.node)
        self.outbox.outputs.append(PublishFrame(line.topic, frame, line.plane, sending.content.use, _inside(sending)))

    def _offered(self, now: float, sending: Sending) -> None:
        line = sending.line
        line.serial += 1
        line.unanswered.pop(sending.id, None)
        line.unanswered[sending.id] = line.serial
        sending.refused_view, sending.offered_view, sending.offered_serial = None, self.outbox.view, line.serial
        sending.offers += 1
        sending.wait = max(sending.wait, self.outbox.limits.stall_s)
        self.outbox.arm(line, sending, now + sending.wait)
        for flow in sending.flows:
            line.wake(flow)

    def _cast_offer(self, now: float, cast: Casting) -> None:
        cast.offer = False
        cast.missing.clear()
        for sending in cast.members.values():
            if not sending.known and sending.refused_view is None:
                self._offered(now, sending)
                self.outbox.ready[sending.line.peer] = sending.line
        first = next(iter(cast.members.values()))
        ask = any(flow.hint for sending in cast.members.values() for flow in sending.flows)
        frame = self._frame(first.content, cast.id, cast.stream.base, cast.parcels, cast.inline, cast.long, ask)
        self.outbox.outputs.append(PublishFrame(cast.topic, frame, "cast", cast.use, _inside(first)))

    def _frame(
        self, content: Content, name: tuple[str, int], base: int, parcels: tuple[Parcel, ...], inline: bool, long: bool, ask: bool, node: str = ""
    ) -> bytearray:
        outbox = self.outbox
        bare = [inline or not parcel.size for parcel in parcels]
        offer = Offer(
            incarnation=self._incarnation,
            view=outbox.view,
            root_saved=outbox.root_saved,
            stream=name[0],
            seq=name[1],
            base=base,
            sender=content.sender,
            to=content.to,
            body=b"" if long else content.body,
            parts=tuple(BlobPart(parcel.digest, parcel.size) if here else parcel.part() for parcel, here in zip(parcels, bare, strict=True)),
            inline=tuple(parcel.content for parcel, here in zip(parcels, bare, strict=True) if here),
            long=long,
            ask=ask,
            window=outbox.limits.window_chunks,
            rewinds=outbox.rewinds,
            lag=outbox.lag_of(node),
        )
        return frames.encode(offer, outbox.limits.sealed)


def _inside(sending: Sending) -> int:
    """Bytes of the tensors that travel inside the letter's offer. The body of a long letter is one of its parcels."""
    return (sum(parcel.size for parcel in sending.parcels) if sending.inline else 0) + (0 if sending.long else sending.content.tensor_bytes)
