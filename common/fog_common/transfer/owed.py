"""The acknowledgements that a receiver owes: at once, or after a short time in which further frames may come."""

from __future__ import annotations

import math
from collections.abc import Iterator

from fog_common.transfer import frames
from fog_common.transfer.frames import MAX_STATES, Ack, BlobState, LetterState
from fog_common.transfer.incoming import Source
from fog_common.transfer.letters import PublishFrame, TransferLimits


class OwedAcks:
    def __init__(self, incarnation: int) -> None:
        self._incarnation = incarnation
        self._number = 0
        """Of the last Ack. All peers share the numbers: a peer that was forgotten does not take the next Ack for an old one."""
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
            acks += self._frames(source, *source.states(limits.chunk_bytes // 4), limits, False)
        if not self._late:
            self.late_at = math.inf
        return acks

    def _frames(
        self, source: Source, letters: tuple[LetterState, ...], blobs: tuple[BlobState, ...], limits: TransferLimits, more: bool
    ) -> Iterator[PublishFrame]:
        """An Ack, or several of at most `chunk_bytes`."""
        self._number += 1
        frame = frames.encode(
            Ack(self._incarnation, source.incarnation, self._number, source.echo, source.told[1], letters, blobs, more), limits.sealed
        )
        count = len(letters) + len(blobs)
        if count > 1 and (len(frame) > limits.chunk_bytes or count > MAX_STATES):
            half = 0 if letters and blobs else count // 2
            yield from self._frames(source, letters[:half], blobs[: half or len(blobs)], limits, True)
            yield from self._frames(source, letters[half:], blobs[half or len(blobs) :], limits, more)
        else:
            yield PublishFrame(source.topic, frame, source.plane)
