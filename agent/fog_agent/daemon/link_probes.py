"""Probes the node's link for its round-trip time, its bandwidth and the broker's message size limit.

The coordinator uses these first measurements to place tasks.
"""

from __future__ import annotations

from math import inf
from typing import Final, NamedTuple

from fog_agent.daemon.effects import Effect, ProbeLink
from fog_common.wire.control import messages
from fog_common.wire.control.messages import Probe

MIN_REPROBE_INTERVAL_S: Final = 3600.0
"""The shortest time between two measurements that stalled transfers trigger."""
MIN_MEASURABLE_S: Final = 0.004
"""A probe whose transfer takes less time than this is repeated with more bytes."""
MAX_PROBE_BYTES: Final = 256 * 1024
MIN_TRANSFER_S: Final = 0.0005
"""The shortest time that a probe's transfer is assumed to take."""
RTT_PROBE_BYTES: Final = 64
MAX_RTT_SAMPLES: Final = 8
MAX_CHUNK_TRANSFER_S: Final = 4.0
"""If a full chunk would take longer than this in each direction, the link is too slow to probe with one."""
MIN_CHUNK_BYTES: Final = 4096
"""The smallest size that is tried. A broker that drops even this is unusable."""


class _SentProbe(NamedTuple):
    number: int
    sent_at: float
    size_bytes: int


class LinkProber:
    """Measures the link by sending probes through the broker to this node itself. A probe that returns is an echo.

    A measurement begins with a few small probes for the round-trip time. A larger one then gives the bandwidth.

    Some brokers silently drop large messages (mosquitto's `message_size_limit`). To detect that, the prober sends a
    message of a worker's chunk size, followed by an empty one (its follower). If only the empty one returns, twice, the
    broker drops that size, and half of it is tried next. A broker that does not keep the order (AWS IoT) may deliver
    the empty probe first, so a large probe counts whenever it arrives.
    """

    def __init__(self, first_probe_bytes: int, chunk_bytes: int, effects: list[Effect]) -> None:
        """Create a prober that appends its effects to `effects`.

        `first_probe_bytes` is the size of the first bandwidth probe, and 0 turns probing off. `chunk_bytes` is the size
        of the chunks in which the node's worker processes send tensors, and 0 skips the search for a size limit.
        """
        self.rtt_s: float | None = None
        self.max_payload_bytes = 0
        """The largest message that returned, if the broker drops larger ones. It is 0 if no such limit is known."""
        self._first_probe_bytes = first_probe_bytes
        self._chunk_bytes = chunk_bytes
        self._effects = effects
        self._rtt_samples: tuple[float, ...] = ()
        self._has_probed = self._interrupted = False
        self._last_stall_probe_at = -inf
        self._last_probe = _SentProbe(0, 0.0, 0)
        """The last probe that was sent. Its size is set to 0 once no echo is awaited."""
        self._connection_unprobed = False
        """Whether the current connection is unmeasured. It may lead to another broker, or the limit may have changed.
        """
        self._max_probe_bytes = chunk_bytes or MAX_PROBE_BYTES
        """The largest size that is worth trying."""
        self._largest_echoed_bytes = self._smallest_dropped_bytes = self._lost_once_bytes = 0
        """The sizes of the largest probe that returned, of the smallest that the broker drops, and of one that was lost
        only once, perhaps by chance. Each is 0 if there is none.
        """
        self._overtaken_probes: dict[int, _SentProbe] = {}
        """The large probes whose empty follower returned before them, by number. They are either lost or late."""

    @property
    def min_rtt_s(self) -> float | None:
        """The shortest recent round trip. It best reflects the link, as longer ones include waiting for a processor."""
        return min(self._rtt_samples, default=None)

    def record_rtt(self, seconds: float) -> None:
        self.rtt_s = seconds
        self._rtt_samples = (*self._rtt_samples, seconds)[-MAX_RTT_SAMPLES:]

    def on_connected(self, max_payload: int) -> None:
        """Handle a new connection. `max_payload` is the broker's announced payload limit in bytes, or 0 if unknown."""
        self._connection_unprobed = True
        self._max_probe_bytes = min(self._chunk_bytes or MAX_PROBE_BYTES, max_payload or MAX_PROBE_BYTES)

    def on_disconnected(self) -> None:
        """Count a pending large probe as lost, because some brokers disconnect a client whose message is too large."""
        if self._last_probe.size_bytes > RTT_PROBE_BYTES and self._chunk_bytes:
            self._interrupted = True
            self._record_lost_probe()
        self._await_no_echo()
        self._overtaken_probes.clear()

    def start_if_needed(self, now: float, rate_known: bool, save_traffic: bool) -> None:
        """Begin a measurement if one is needed.

        An interrupted measurement is always repeated. Unless `save_traffic` is set, one also begins if there has been
        none, if the bandwidth is still unknown, or on a new connection after a size limit was found.
        """
        limit_may_have_changed = self._connection_unprobed and self.max_payload_bytes > 0
        needs_probe = not self._has_probed or not rate_known or limit_may_have_changed
        if self._interrupted or (needs_probe and not save_traffic):
            self._begin_measurement(now)

    def on_transfer_stalled(self, now: float) -> None:
        """Probe an unmeasured connection on which a transfer has stalled, in case the broker drops its chunks."""
        may_probe_again = now - self._last_stall_probe_at >= MIN_REPROBE_INTERVAL_S
        if self._connection_unprobed and self._chunk_bytes and may_probe_again:
            self._last_stall_probe_at = now
            self._begin_measurement(now)

    def cancel(self) -> None:
        """Abandon a measurement that has not sent a large probe yet."""
        if self._last_probe.size_bytes == RTT_PROBE_BYTES:
            self._await_no_echo()
            self._connection_unprobed = True

    def _begin_measurement(self, now: float) -> None:
        if not self._first_probe_bytes:
            return
        if not self._interrupted:
            self._smallest_dropped_bytes = self._lost_once_bytes = 0
        self._connection_unprobed = False
        self._largest_echoed_bytes = 0
        self._has_probed = True
        self._interrupted = False
        self._overtaken_probes.clear()
        self._send_probe(RTT_PROBE_BYTES, now)

    def on_probe(self, probe: Probe, now: float) -> float | None:
        """Continue the measurement after an echo. Return the bandwidth in bytes per second if this echo reveals it.

        A large probe travels up to the broker and back down, so the time that it takes beyond the round trip is twice
        its transfer time.
        """
        probe_number, sent_at, size_bytes = self._last_probe
        if size_bytes and probe.number == probe_number + 1:  # the empty follower came before the large probe
            self._overtaken_probes[probe_number] = self._last_probe
            self._record_lost_probe()
            self._send_next_or_finish(now, self._target_bytes())
            return None
        late_probe = self._overtaken_probes.pop(probe.number, None)
        if late_probe is not None and late_probe.size_bytes > self._largest_echoed_bytes:
            # The probe was late and not lost, so the broker does deliver messages up to its size.
            _, sent_at, size_bytes = late_probe
            if self._smallest_dropped_bytes <= size_bytes:
                self._smallest_dropped_bytes = 0
            if self._lost_once_bytes <= size_bytes:
                self._lost_once_bytes = 0
        elif not size_bytes or probe.number != probe_number:
            return None
        if size_bytes == RTT_PROBE_BYTES:
            self.record_rtt(now - sent_at)
            if len(self._rtt_samples) < MAX_RTT_SAMPLES // 2:
                self._send_probe(RTT_PROBE_BYTES, now)
            else:
                self._send_probe(min(self._first_probe_bytes, self._target_bytes()), now)
            return None
        self._largest_echoed_bytes = max(self._largest_echoed_bytes, size_bytes)
        transfer_s = now - sent_at - min(self._rtt_samples)
        rate = 2 * size_bytes / max(transfer_s, MIN_TRANSFER_S)
        target_bytes = self._target_bytes()
        # A very short transfer cannot be told apart from the round trip.
        too_fast_to_measure = transfer_s < MIN_MEASURABLE_S and size_bytes < target_bytes
        try_larger = too_fast_to_measure or (self._chunk_bytes and target_bytes / rate < MAX_CHUNK_TRANSFER_S)
        self._send_next_or_finish(now, target_bytes if try_larger else 0)
        return None if too_fast_to_measure else rate

    def _target_bytes(self) -> int:
        """Return the size of the largest message that the broker might still deliver."""
        if self._smallest_dropped_bytes:
            return min(self._max_probe_bytes, self._smallest_dropped_bytes // 2)
        return self._max_probe_bytes

    def _send_next_or_finish(self, now: float, size_bytes: int) -> None:
        """Probe with this size if it is usable and exceeds all that have returned. Otherwise end the measurement."""
        if size_bytes > self._largest_echoed_bytes and size_bytes >= min(MIN_CHUNK_BYTES, self._max_probe_bytes):
            self._send_probe(size_bytes, now)
            return
        self._await_no_echo()
        if self._smallest_dropped_bytes:
            self.max_payload_bytes = self._largest_echoed_bytes or MIN_CHUNK_BYTES
        else:
            self.max_payload_bytes = 0

    def _await_no_echo(self) -> None:
        self._last_probe = self._last_probe._replace(size_bytes=0)

    def _record_lost_probe(self) -> None:
        """Record that the last probe did not return. A size that is lost twice in a row counts as dropped."""
        size_bytes = self._last_probe.size_bytes
        if size_bytes == self._lost_once_bytes:
            self._smallest_dropped_bytes = size_bytes
        self._lost_once_bytes = size_bytes

    def _send_probe(self, size_bytes: int, now: float) -> None:
        probe_number = self._last_probe.number + 2  # the odd numbers are those of the empty followers
        self._last_probe = _SentProbe(probe_number, now, size_bytes)
        if size_bytes == RTT_PROBE_BYTES:
            self._effects.append(ProbeLink(Probe(probe_number, bytes(size_bytes))))
            return
        self._effects.append(ProbeLink(_probe_of_size(probe_number, size_bytes)))
        if self._chunk_bytes:
            self._effects.append(ProbeLink(Probe(probe_number + 1, b"")))


def _probe_of_size(probe_number: int, size_bytes: int) -> Probe:
    """Return a probe whose encoding is exactly `size_bytes` long."""
    padding_bytes = size_bytes
    for _ in range(2):  # twice, because the size of the padding's header depends on the padding
        padding_bytes += size_bytes - len(messages.encode(Probe(probe_number, bytes(padding_bytes))))
    return Probe(probe_number, bytes(padding_bytes))
