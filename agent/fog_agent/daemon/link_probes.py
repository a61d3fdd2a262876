"""Probes of this node's link: a first round trip and rate for placement, and the largest message that its broker passes on. Pure."""

from __future__ import annotations

from typing import Final

from fog_agent.daemon.effects import Effect, ProbeLink
from fog_common.wire.control import messages
from fog_common.wire.control.messages import Probe

MIN_REPROBE_INTERVAL_S: Final = 3600.0
"""Shortest time between two measurements for stuck transfers."""
MIN_MEASURABLE_S: Final = 0.004
"""A probe whose bytes take less than this is repeated with more bytes."""
MAX_PROBE_BYTES: Final = 256 * 1024
"""Bytes of the largest probe."""
MIN_TRANSFER_S: Final = 0.0005
"""Shortest time that a probe's bytes are assumed to take."""
RTT_PROBE_BYTES: Final = 64
"""Bytes of a probe of the round trip."""
MAX_RTT_SAMPLES: Final = 8
"""Number of round trips that are remembered."""
MAX_CHUNK_TRANSFER_S: Final = 4.0
"""A link on which a chunk takes longer than this, each way, is not loaded with one for the sake of a measurement."""
MIN_CHUNK_BYTES: Final = 4096
"""Bytes; a broker that drops even this is of no use."""


class LinkProber:
    """Sends messages to this node itself, over the broker.

    Some brokers drop long messages without a word (mosquitto's `message_size_limit`). So a message as long as a worker's chunk goes out,
    followed by an empty one: if only the empty one comes back, twice, the broker drops this length, and half of it is tried.
    A broker that keeps no order (AWS IoT) lets the empty one overtake, so a long one counts whenever it comes.
    """

    def __init__(self, first_probe_bytes: int, chunk_bytes: int, effects: list[Effect]) -> None:
        """size: bytes of the first probe with content; 0 = nothing is measured. chunk: bytes of a worker's chunk; 0 = any length comes back.
        effects: list to which effects are appended."""
        self.rtt_s: float | None = None
        self.max_payload_bytes = 0
        """Longest message that came back, if the broker drops longer ones; 0 = it drops none of a chunk's length, as far as is known."""
        self._first_probe_bytes, self._chunk_bytes, self._effects = first_probe_bytes, chunk_bytes, effects
        self._rtt_samples: tuple[float, ...] = ()
        self._has_probed = self._interrupted = False
        self._last_stall_probe_at: float | None = None
        self._last_probe = (0, 0.0, 0)
        """(number, time, bytes) of the last probe; 0 bytes: it came back."""
        self._connection_unprobed = False
        """Nothing was measured on this connection: the broker may be another one, or have another limit."""
        self._max_probe_bytes = chunk_bytes or MAX_PROBE_BYTES
        """Bytes of the longest message that is worth a try."""
        self._largest_echoed_bytes = self._smallest_dropped_bytes = self._lost_once_bytes = 0
        """Bytes of the longest probe that came back, of the shortest that the broker drops, and of one that was lost once, perhaps by chance."""
        self._overtaken_probes: dict[int, tuple[float, int]] = {}
        """Number -> (time, bytes) of this measurement's long probes that the empty one behind them has preceded."""

    @property
    def min_rtt_s(self) -> float | None:
        """The shortest round trip, which is the link's own: longer ones include waiting for a processor."""
        return min(self._rtt_samples, default=None)

    def record_rtt(self, seconds: float) -> None:
        self.rtt_s = seconds
        self._rtt_samples = (*self._rtt_samples, seconds)[-MAX_RTT_SAMPLES:]

    def on_connected(self, max_payload: int) -> None:
        """max_payload: largest payload that the broker announces, in bytes; 0 = unknown."""
        self._connection_unprobed = True
        self._max_probe_bytes = min(self._chunk_bytes or MAX_PROBE_BYTES, max_payload or MAX_PROBE_BYTES)

    def on_disconnected(self) -> None:
        """A broker may also close the connection on which a message is too long."""
        if self._last_probe[2] > RTT_PROBE_BYTES and self._chunk_bytes:
            self._interrupted = True
            self._record_lost_probe()
        self._last_probe = (self._last_probe[0], 0.0, 0)
        self._overtaken_probes.clear()

    def start_if_needed(self, now: float, rate_known: bool, save_traffic: bool) -> None:
        """Begin a measurement if the last one was interrupted. Unless the node is `save_traffic`, also begin the first one, further ones until the
        rate is `rate_known`, and one on each new connection to a broker that had a limit."""
        needs_probe = (
            not self._has_probed or not rate_known or (self._connection_unprobed and self.max_payload_bytes > 0)
        )
        if self._interrupted or (needs_probe and not save_traffic):
            self._begin_measurement(now)

    def on_transfer_stalled(self, now: float) -> None:
        """A transfer makes no progress, perhaps because the broker of this connection drops its chunks."""
        if (
            self._connection_unprobed
            and self._chunk_bytes
            and (self._last_stall_probe_at is None or now - self._last_stall_probe_at >= MIN_REPROBE_INTERVAL_S)
        ):
            self._last_stall_probe_at = now
            self._begin_measurement(now)

    def cancel(self) -> None:
        """Give up a measurement that has not sent a long probe yet."""
        if self._last_probe[2] == RTT_PROBE_BYTES:
            self._last_probe, self._connection_unprobed = (self._last_probe[0], 0.0, 0), True

    def _begin_measurement(self, now: float) -> None:
        if not self._first_probe_bytes:
            return
        if not self._interrupted:
            self._smallest_dropped_bytes = self._lost_once_bytes = 0
        self._connection_unprobed, self._largest_echoed_bytes, self._has_probed, self._interrupted = (
            False,
            0,
            True,
            False,
        )
        self._overtaken_probes.clear()
        self._send_probe(RTT_PROBE_BYTES, now)

    def on_probe(self, probe: Probe, now: float) -> float | None:
        """Go on after an echo; returns bytes per second once they are known, otherwise None.

        A few empty probes measure the round trip. Then one with many bytes goes up and comes down: its time beyond the round trip is
        twice their time on the link.
        """
        probe_number, sent_at, size_bytes = self._last_probe
        if size_bytes and probe.number == probe_number + 1:  # the one behind a long one, which did not come
            self._overtaken_probes[probe_number] = (sent_at, size_bytes)
            self._record_lost_probe()
            self._send_next_or_finish(now, self._target_bytes())
            return None
        if (late_probe := self._overtaken_probes.pop(probe.number, None)) is not None and late_probe[
            1
        ] > self._largest_echoed_bytes:
            sent_at, size_bytes = late_probe
            self._smallest_dropped_bytes, self._lost_once_bytes = (
                length if length > size_bytes else 0 for length in (self._smallest_dropped_bytes, self._lost_once_bytes)
            )
        elif not size_bytes or probe.number != probe_number:
            return None
        if size_bytes == RTT_PROBE_BYTES:
            self.record_rtt(now - sent_at)
            self._send_probe(
                RTT_PROBE_BYTES
                if len(self._rtt_samples) < MAX_RTT_SAMPLES // 2
                else min(self._first_probe_bytes, self._target_bytes()),
                now,
            )
            return None
        self._largest_echoed_bytes = max(self._largest_echoed_bytes, size_bytes)
        transfer_s = now - sent_at - min(self._rtt_samples)
        rate = 2 * size_bytes / max(transfer_s, MIN_TRANSFER_S)
        target_bytes = self._target_bytes()
        too_fast_to_measure = (
            transfer_s < MIN_MEASURABLE_S and size_bytes < target_bytes
        )  # too short to distinguish from the round trip
        self._send_next_or_finish(
            now,
            target_bytes
            if too_fast_to_measure or (self._chunk_bytes and target_bytes / rate < MAX_CHUNK_TRANSFER_S)
            else 0,
        )
        return None if too_fast_to_measure else rate

    def _target_bytes(self) -> int:
        """Bytes of the longest message that may pass."""
        return (
            min(self._max_probe_bytes, self._smallest_dropped_bytes // 2)
            if self._smallest_dropped_bytes
            else self._max_probe_bytes
        )

    def _send_next_or_finish(self, now: float, size_bytes: int) -> None:
        """Try this length if none so long has passed, otherwise the measurement is over."""
        if size_bytes > self._largest_echoed_bytes and size_bytes >= min(MIN_CHUNK_BYTES, self._max_probe_bytes):
            self._send_probe(size_bytes, now)
            return
        self._last_probe = (self._last_probe[0], now, 0)
        self.max_payload_bytes = (self._largest_echoed_bytes or MIN_CHUNK_BYTES) if self._smallest_dropped_bytes else 0

    def _record_lost_probe(self) -> None:
        """The last probe did not come back."""
        size_bytes = self._last_probe[2]
        if size_bytes == self._lost_once_bytes:
            self._smallest_dropped_bytes = size_bytes
        self._lost_once_bytes = size_bytes

    def _send_probe(self, size_bytes: int, now: float) -> None:
        probe_number = self._last_probe[0] + 2
        self._last_probe = (probe_number, now, size_bytes)
        if size_bytes == RTT_PROBE_BYTES:
            self._effects.append(ProbeLink(Probe(probe_number, bytes(size_bytes))))
            return
        self._effects.append(ProbeLink(_probe_of_size(probe_number, size_bytes)))
        if self._chunk_bytes:
            self._effects.append(ProbeLink(Probe(probe_number + 1, b"")))


def _probe_of_size(probe_number: int, size_bytes: int) -> Probe:
    """A probe whose encoding has exactly so many bytes."""
    padding_bytes = size_bytes
    for _ in range(2):  # the length of the filler's own header follows from the filler
        padding_bytes += size_bytes - len(messages.encode(Probe(probe_number, bytes(padding_bytes))))
    return Probe(probe_number, bytes(padding_bytes))
