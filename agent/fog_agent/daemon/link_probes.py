"""Probes of this node's link: a first round trip and rate for placement, and the largest message that its broker passes on. Pure."""

from __future__ import annotations

from typing import Final

from fog_agent.daemon.effects import Effect, ProbeLink
from fog_common.wire.control import messages
from fog_common.wire.control.messages import Probe

PROBE_AGAIN_S: Final = 3600.0
"""Shortest time between two measurements for stuck transfers."""
PROBE_FINE_S: Final = 0.004
"""A probe whose bytes take less than this is repeated with more bytes."""
PROBE_MOST: Final = 256 * 1024
"""Bytes of the largest probe."""
PROBE_LEAST_S: Final = 0.0005
"""Shortest time that a probe's bytes are assumed to take."""
PROBE_EMPTY: Final = 64
"""Bytes of a probe of the round trip."""
MOST_TRIPS: Final = 8
"""Number of round trips that are remembered."""
CHUNK_S: Final = 4.0
"""A link on which a chunk takes longer than this, each way, is not loaded with one for the sake of a measurement."""
SMALLEST_CHUNK: Final = 4096
"""Bytes; a broker that drops even this is of no use."""


class LinkProbe:
    """Sends messages to this node itself, over the broker.

    Some brokers drop long messages without a word (mosquitto's `message_size_limit`). So a message as long as a worker's chunk goes out,
    followed by an empty one: if only the empty one comes back, twice, the broker drops this length, and half of it is tried.
    A broker that keeps no order (AWS IoT) lets the empty one overtake, so a long one counts whenever it comes.
    """

    def __init__(self, size: int, chunk: int, effects: list[Effect]) -> None:
        """size: bytes of the first probe with content; 0 = nothing is measured. chunk: bytes of a worker's chunk; 0 = any length comes back.
        effects: list to which effects are appended."""
        self.rtt_s: float | None = None
        self.payload_bytes = 0
        """Longest message that came back, if the broker drops longer ones; 0 = it drops none of a chunk's length, as far as is known."""
        self._size, self._chunk, self._effects = size, chunk, effects
        self._trips: tuple[float, ...] = ()
        self._probed = self._interrupted = False
        self._suspected_at: float | None = None
        self._sent = (0, 0.0, 0)
        """(number, time, bytes) of the last probe; 0 bytes: it came back."""
        self._fresh = False
        """Nothing was measured on this connection: the broker may be another one, or have another limit."""
        self._most = chunk or PROBE_MOST
        """Bytes of the longest message that is worth a try."""
        self._passed = self._dropped = self._missed = 0
        """Bytes of the longest probe that came back, of the shortest that the broker drops, and of one that was lost once, perhaps by chance."""
        self._overtaken: dict[int, tuple[float, int]] = {}
        """Number -> (time, bytes) of this measurement's long probes that the empty one behind them has preceded."""

    @property
    def shortest_s(self) -> float | None:
        """The shortest round trip, which is the link's own: longer ones include waiting for a processor."""
        return min(self._trips, default=None)

    def trip(self, seconds: float) -> None:
        self.rtt_s = seconds
        self._trips = (*self._trips, seconds)[-MOST_TRIPS:]

    def on_connected(self, max_payload: int) -> None:
        """max_payload: largest payload that the broker announces, in bytes; 0 = unknown."""
        self._fresh = True
        self._most = min(self._chunk or PROBE_MOST, max_payload or PROBE_MOST)

    def on_disconnected(self) -> None:
        """A broker may also close the connection on which a message is too long."""
        if self._sent[2] > PROBE_EMPTY and self._chunk:
            self._interrupted = True
            self._miss()
        self._sent = (self._sent[0], 0.0, 0)
        self._overtaken.clear()

    def start(self, now: float, known: bool, frugal: bool) -> None:
        """Begin a measurement if the last one was interrupted. Unless the node is `frugal`, also begin the first one, further ones until the
        rate is `known`, and one on each new connection to a broker that had a limit."""
        wanted = not self._probed or not known or (self._fresh and self.payload_bytes > 0)
        if self._interrupted or (wanted and not frugal):
            self._begin(now)

    def on_stuck(self, now: float) -> None:
        """A transfer makes no progress, perhaps because the broker of this connection drops its chunks."""
        if self._fresh and self._chunk and (self._suspected_at is None or now - self._suspected_at >= PROBE_AGAIN_S):
            self._suspected_at = now
            self._begin(now)

    def cancel(self) -> None:
        """Give up a measurement that has not sent a long probe yet."""
        if self._sent[2] == PROBE_EMPTY:
            self._sent, self._fresh = (self._sent[0], 0.0, 0), True

    def _begin(self, now: float) -> None:
        if not self._size:
            return
        if not self._interrupted:
            self._dropped = self._missed = 0
        self._fresh, self._passed, self._probed, self._interrupted = False, 0, True, False
        self._overtaken.clear()
        self._send(PROBE_EMPTY, now)

    def on_probe(self, probe: Probe, now: float) -> float | None:
        """Go on after an echo; returns bytes per second once they are known, otherwise None.

        A few empty probes measure the round trip. Then one with many bytes goes up and comes down: its time beyond the round trip is
        twice their time on the link.
        """
        number, sent_at, size = self._sent
        if size and probe.number == number + 1:  # the one behind a long one, which did not come
            self._overtaken[number] = (sent_at, size)
            self._miss()
            self._next(now, self._goal())
            return None
        if (late := self._overtaken.pop(probe.number, None)) is not None and late[1] > self._passed:
            sent_at, size = late
            self._dropped, self._missed = (length if length > size else 0 for length in (self._dropped, self._missed))
        elif not size or probe.number != number:
            return None
        if size == PROBE_EMPTY:
            self.trip(now - sent_at)
            self._send(PROBE_EMPTY if len(self._trips) < MOST_TRIPS // 2 else min(self._size, self._goal()), now)
            return None
        self._passed = max(self._passed, size)
        took = now - sent_at - min(self._trips)
        rate = 2 * size / max(took, PROBE_LEAST_S)
        goal = self._goal()
        short = took < PROBE_FINE_S and size < goal  # too short to distinguish from the round trip
        self._next(now, goal if short or (self._chunk and goal / rate < CHUNK_S) else 0)
        return None if short else rate

    def _goal(self) -> int:
        """Bytes of the longest message that may pass."""
        return min(self._most, self._dropped // 2) if self._dropped else self._most

    def _next(self, now: float, size: int) -> None:
        """Try this length if none so long has passed, otherwise the measurement is over."""
        if size > self._passed and size >= min(SMALLEST_CHUNK, self._most):
            self._send(size, now)
            return
        self._sent = (self._sent[0], now, 0)
        self.payload_bytes = (self._passed or SMALLEST_CHUNK) if self._dropped else 0

    def _miss(self) -> None:
        """The last probe did not come back."""
        size = self._sent[2]
        if size == self._missed:
            self._dropped = size
        self._missed = size

    def _send(self, size: int, now: float) -> None:
        number = self._sent[0] + 2
        self._sent = (number, now, size)
        if size == PROBE_EMPTY:
            self._effects.append(ProbeLink(Probe(number, bytes(size))))
            return
        self._effects.append(ProbeLink(_of_length(number, size)))
        if self._chunk:
            self._effects.append(ProbeLink(Probe(number + 1, b"")))


def _of_length(number: int, size: int) -> Probe:
    """A probe whose encoding has exactly so many bytes."""
    filler = size
    for _ in range(2):  # the length of the filler's own header follows from the filler
        filler += size - len(messages.encode(Probe(number, bytes(filler))))
    return Probe(number, bytes(filler))
