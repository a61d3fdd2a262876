"""One letter to many peers, published once, paced by a quorum of them; chunks that many miss are cast again, others are sent alone."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterable
from typing import Final

from fog_common.transfer.frame_sizes import window_frames
from fog_common.transfer.number_sets import bits
from fog_common.transfer.outgoing import Flow, LetterId, Parcel, Sending, Stream
from fog_common.wire.byte_counters import ByteUse

PACE: Final = 0.75
"""Fraction of the peers that must keep up; at least one peer."""

FAR_BEHIND: Final = 1 << 16
"""More frames than any window holds."""

Lag = Callable[[str], int | None]
"""Peer -> frames by which it is behind; None for a peer that does not count."""


class CastPace:
    """While a frame waits, only peers with news are looked at again (`review`), so that an Ack costs the same in a group of any size."""

    __slots__ = ("_abreast", "_counted", "_window")

    def __init__(self) -> None:
        self._counted: set[str] = set()
        """Empty unless a frame waits."""
        self._abreast: set[str] = set()
        self._window = 0

    def waits(self, window: int) -> bool:
        """Whether the last answer of `allows` was no, and still holds."""
        return window == self._window and bool(self._counted) and len(self._abreast) < max(1, int(PACE * len(self._counted)))

    def allows(self, peers: Iterable[str], lag: Lag, window: int) -> bool:
        """Whether the quorum is less than `window` frames behind; False if no peer counts."""
        if self.waits(window):
            return False
        self._counted, self._abreast, self._window = set(), set(), window
        self._note(peers, lag)
        if not self._counted or self.waits(window):
            return False
        self._counted, self._abreast = set(), set()
        return True

    def review(self, peers: Iterable[str], lag: Lag) -> None:
        """These peers may have caught up, or may count no more."""
        if self._counted:
            self._note(peers, lag)

    def _note(self, peers: Iterable[str], lag: Lag) -> None:
        for peer in peers:
            self._counted.discard(peer)
            self._abreast.discard(peer)
            if (behind := lag(peer)) is not None:
                self._counted.add(peer)
                if behind < self._window:
                    self._abreast.add(peer)


GATHER: Final = 0.125
"""Fraction of the stall time for which reports of losses are gathered before chunks go out again."""


class Pass:
    """A parcel of a cast: every chunk goes to all once, then those that many peers miss go again."""

    __slots__ = ("_pace", "again", "cast", "flows", "next", "parcel")

    def __init__(self, cast: Casting, parcel: Parcel) -> None:
        self.cast, self.parcel = cast, parcel
        self.flows: dict[str, Flow] = {}
        self.next = 0
        self.again: deque[int] = deque()
        self._pace = CastPace()

    @property
    def passed(self) -> bool:
        """Whether every chunk went out once; from then on each flow counts its own losses."""
        return self.next >= self.parcel.count

    def join(self, flow: Flow) -> None:
        flow.passing = self
        flow.next = self.parcel.count
        self.flows[flow.line.peer] = flow

    def leave(self, flow: Flow) -> None:
        """Serve the flow alone from now on."""
        if self.flows.pop(flow.line.peer, None) is not None:
            self.review((flow.line.peer,))
            flow.passing = None
            lost, flow.lost = flow.lost, 0
            if not self.passed:
                flow.next = self.next
                for index in bits(((1 << self.next) - 1) & ~(flow.received | lost)):
                    flow.sent(index)
            flow.miss(lost)
            flow.line.wake(flow)

    def missed(self) -> None:
        self.cast.gather()

    def learned(self, flow: Flow, edge: int) -> None:
        """A report came during the pass. edge: chunks below it that the peer does not have are lost."""
        edge = max(edge, flow.received.bit_length() - 1)
        flow.lost |= ((1 << max(0, min(edge, self.next))) - 1) & ~flow.received

    def following(self, window: int) -> int | None:
        """Index of the chunk to cast now, or None."""
        if self.passed and not self.again:
            return None
        if self.passed:
            return self._again(window)
        if not self._pace.allows(self.flows, self._lag, window):
            return None
        index = self.next
        self.next += 1
        if self.passed:
            for flow in self.flows.values():
                for left in bits(self.parcel.full & ~(flow.received | flow.lost)):
                    flow.sent(left)
            if any(flow.lost for flow in self.flows.values()):
                self.cast.gather()
        return index

    def review(self, peers: Collection[str]) -> None:
        self._pace.review(peers, self._lag)

    def _lag(self, peer: str) -> int | None:
        """Frames by which the peer is behind, if it answers and needs the next chunk."""
        flow = self.flows.get(peer)
        if flow is None or flow.done or flow.line.probing:
            return None
        if not self.passed:
            behind = self.next - (flow.received | flow.lost).bit_count()
        elif self.again and not flow.received >> self.again[0] & 1:
            behind = flow.line.in_flight
        else:
            return None
        takes = window_frames(flow.line.memory.down_bytes_per_s, self.parcel.chunk, FAR_BEHIND)
        return behind if behind < takes else FAR_BEHIND

    def _again(self, window: int) -> int | None:
        while self.again and not self._pace.waits(window):
            index = self.again[0]
            takers = [flow for flow in self.flows.values() if not flow.received >> index & 1]
            if takers and not self._pace.allows(self.flows, self._lag, window):
                return None
            self.again.popleft()
            if takers:
                for flow in takers:
                    flow.resend.pop(index, None)
                    flow.sent(index)
                return index
        return None

    def decide(self, threshold: int) -> int:
        """Cast chunks again that at least `threshold` peers miss, send the others alone. Returns the number of chunks to cast again."""
        misses: dict[int, int] = {}
        for flow in self.flows.values():
            for index in bits(flow.lost):
                misses[index] = misses.get(index, 0) + 1
        common = 0
        for index, count in sorted(misses.items()):
            if count >= threshold:
                common |= 1 << index
                if index not in self.again:
                    self.again.append(index)
        for flow in self.flows.values():
            alone, flow.lost = flow.lost & ~common, 0
            for index in bits(alone):
                flow.resend[index] = None
            if alone:
                flow.line.wake(flow)
        return common.bit_count()


class Casting:
    """A letter to a group. The line of each member has a Sending with the same id."""

    __slots__ = (
        "_pace",
        "deadline",
        "id",
        "inline",
        "long",
        "members",
        "missing",
        "offer",
        "parcels",
        "passes",
        "size",
        "stream",
        "topic",
        "undecided",
        "use",
    )

    def __init__(self, id_: LetterId, stream: Stream, topic: str, parcels: tuple[Parcel, ...], use: ByteUse, size: int) -> None:
        """size: members at the beginning. All of them receive what is cast again, even after they have left."""
        self.size = size
        self.id, self.stream, self.topic, self.parcels, self.use = id_, stream, topic, parcels, use
        self.members: dict[str, Sending] = {}
        self.missing: dict[str, None] = {}
        """Peers that need the letter's frame again."""
        self.passes: list[Pass] = []
        self.offer = True
        """The letter's frame has to be cast."""
        self.inline = self.long = False
        self.undecided = False
        self.deadline: float | None = None
        self._pace = CastPace()

    def gather(self) -> None:
        """Losses were reported: decide soon between another cast and single repairs."""
        self.undecided = True

    def lack(self, peer: str) -> None:
        self.missing[peer] = None
        self.gather()

    @property
    def threshold(self) -> int:
        return max(2, (self.size + 1) // 2)

    def ready(self, window: int) -> bool:
        """Whether the letter's frame may go out: the quorum has fewer than `window` unanswered letters."""
        if self._pace.allows(self.members, self._lag, window):
            return True
        silent = not self._pace.waits(window)  # then all members count
        return silent and CastPace().allows(self.members, lambda peer: len(self.members[peer].line.unanswered), window)

    def review(self, peers: Collection[str]) -> None:
        """The lines of these peers have changed."""
        self._pace.review(peers, self._lag)
        for one in self.passes:
            one.review(peers)

    def _lag(self, peer: str) -> int | None:
        sending = self.members.get(peer)
        return None if sending is None or sending.line.probing else len(sending.line.unanswered)

    def leave(self, peer: str) -> None:
        self.members.pop(peer, None)
        self.missing.pop(peer, None)
        self.review((peer,))
        if not self.members:
            self.passes = []  # in a cycle, the parcels would stay until the garbage collector runs

    def decide(self) -> int:
        """Decide after the gathering; returns the number of frames to cast again."""
        self.undecided, self.deadline = False, None
        again = 0
        if len(self.missing) >= self.threshold:
            self.offer = True
            again += 1
        else:
            for peer in self.missing:
                sending = self.members[peer]
                sending.line.offers[sending.id] = sending
        self.missing.clear()
        for one in self.passes:
            if one.passed:  # otherwise the end of the pass decides
                again += one.decide(self.threshold)
        return again
