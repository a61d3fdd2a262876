"""Simulates a node's link that is slow or keeps going on and off, and how TCP and the MQTT client react to it.

Tests and benchmarks attach it to the discrete-event simulator, whose `Kernel` is the virtual clock and event queue.
Unlike the simulator's usual link, it carries messages segment by segment and serves the node's connections in turn, so
the heartbeat of the node's daemon does not wait behind a model that a job's process is sending.

During an outage nothing gets through, and neither side is notified. If the outage ends before either side times out, it
only delays messages. Otherwise everything queued on that connection is lost, including a partly sent message.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from itertools import cycle
from typing import Final

from msgspec import Struct

from fog_common.bus.base import BrokerConfig, LinkStats
from fog_common.bus.keepalive import ACK_TIMEOUT_ROUND_TRIPS, MAX_ACK_TIMEOUT_S, MIN_ACK_TIMEOUT_S, STALLED_READ_S
from fog_common.bus.link_meter import RateEstimate
from fog_sim.faults import KEEPALIVE_S
from fog_sim.links import LinkModel
from fog_sim.network import Connection, Packet, SimBroker
from fog_sim.virtual_time import Action, Kernel, Timer

SEGMENT_BYTES: Final = 4096
"""What a connection sends in one turn."""
HANDSHAKE_ROUND_TRIPS: Final = 5
"""The round trips that TCP, TLS, MQTT's CONNECT and the subscriptions take together."""
HANDSHAKE_BYTES: Final = 2500
"""The size of a handshake in each direction, which is mostly certificates."""
PING_S: Final = BrokerConfig().keepalive_s
"""The idle time after which a client pings the broker. The broker drops a client after KEEPALIVE_S of silence."""
NO_ANSWER: Final = "no answer"


class OnOffCycle(Struct, frozen=True):
    """The link is on for a while, and then off."""

    on_s: float
    off_s: float


class LinkSchedule(Struct, frozen=True):
    """A link's rates and outages."""

    link: LinkModel
    cycles: tuple[OnOffCycle, ...] = ()
    """The cycles, which repeat for ever. Without any, the link stays on."""

    @property
    def handshake_s(self) -> float:
        link = self.link
        return (
            HANDSHAKE_ROUND_TRIPS * 2 * link.latency_s
            + HANDSHAKE_BYTES / link.up_bytes_s
            + HANDSHAKE_BYTES / link.down_bytes_s
        )

    def outages(self) -> Iterator[tuple[float, float]]:
        """Yield the start and the end of each outage, in seconds since the first cycle began."""
        end = 0.0
        for on_off in cycle(self.cycles):
            start = end + on_off.on_s
            end = start + on_off.off_s
            yield start, end


class _Message(Struct):
    packet: Packet
    on_arrival: Action
    sent_bytes: int = 0


class LinkDirection:
    """The uplink or the downlink. It has a queue for each connection, and serves them round-robin."""

    def __init__(self, kernel: Kernel, bytes_per_s: float, latency_s: float) -> None:
        self.on_delivered: Callable[[Packet], None] = lambda packet: None
        """Called for each message that has crossed completely."""
        self._kernel = kernel
        self._bytes_per_s = bytes_per_s
        self._latency_s = latency_s
        self._queues: dict[Connection, deque[_Message]] = {}
        """The non-empty queues, in the order in which they will be served."""
        self._rates: dict[Connection, RateEstimate] = {}
        self._segment: Timer | None = None
        self._paused = False

    def put(self, connection: Connection, packet: Packet, on_arrival: Action) -> None:
        self._queues.setdefault(connection, deque()).append(_Message(packet, on_arrival))
        self._start_segment()

    def has_backlog(self, connection: Connection) -> bool:
        return connection in self._queues

    def measured_bytes_per_s(self, connection: Connection) -> float | None:
        """Return the rate that the connection's client would measure, or None until it has been busy long enough."""
        return self._rates[connection].bytes_per_s if connection in self._rates else None

    def discard(self, connection: Connection) -> None:
        """Drop everything that is queued on a connection."""
        if connection is next(iter(self._queues), None):
            self._cancel_segment()
        dropped_messages = self._queues.pop(connection, None)
        if dropped_messages and connection in self._rates:
            self._rates[connection].reset_window()
        self._start_segment()

    def pause(self) -> None:
        self._paused = True
        self._cancel_segment()

    def resume(self) -> None:
        self._paused = False
        self._start_segment()

    def _cancel_segment(self) -> None:
        if self._segment is not None:
            self._segment.cancel()
            self._segment = None

    def _start_segment(self) -> None:
        if self._segment is None and self._queues and not self._paused:
            connection, queue = next(iter(self._queues.items()))
            size = min(SEGMENT_BYTES, queue[0].packet.size_bytes - queue[0].sent_bytes)
            self._segment = self._kernel.after(size / self._bytes_per_s, partial(self._end_segment, connection, size))

    def _end_segment(self, connection: Connection, size: int) -> None:
        self._segment = None
        queue = self._queues.pop(connection)
        rate = self._rates.setdefault(connection, RateEstimate())
        rate.record_busy(size, size / self._bytes_per_s)
        message = queue[0]
        message.sent_bytes += size
        if message.sent_bytes == message.packet.size_bytes:
            queue.popleft()
            self.on_delivered(message.packet)
            self._kernel.after(self._latency_s, message.on_arrival)
        if queue:
            self._queues[connection] = queue
        else:
            rate.record_idle(0, 0.0)  # the queue has run empty, which ends the current measurement
        self._start_segment()


class BadLink:
    """Carries all traffic between one node and the cloud's broker, once it is registered in `SimBroker.carriers`.

    It does not account for energy.
    """

    def __init__(self, broker: SimBroker, schedule: LinkSchedule) -> None:
        self.schedule = schedule
        link = schedule.link
        self.up = LinkDirection(broker.kernel, link.up_bytes_s, link.latency_s)
        self.down = LinkDirection(broker.kernel, link.down_bytes_s, link.latency_s)
        self.outages: list[tuple[float, float]] = []
        """The (start, end) of each outage that has begun."""
        self.break_count = 0
        """Number of outages that have ended a connection."""
        self._broker = broker
        self._kernel = broker.kernel
        self._rtt_s = 2 * link.latency_s
        self._ack_timeout_s = min(MAX_ACK_TIMEOUT_S, max(MIN_ACK_TIMEOUT_S, ACK_TIMEOUT_ROUND_TRIPS * self._rtt_s))
        """How long a node waits for a TCP acknowledgement before it gives up a connection."""
        self._off_until = 0.0
        self._last_counted_outage_end = 0.0
        self._sent_at: dict[Connection, float] = {}
        """The time at which each online connection last sent something."""
        self._pending_wills: dict[Connection, None] = {}
        """The connections that the node has given up and the broker has not, whose MQTT last will is still due."""
        self._lost_at: dict[Connection, float] = {}
        """For each connection that is down, the start of the outage that ended it."""
        self._outage_s: dict[Connection, float] = {}
        """The duration of each connection's last downtime."""

    def start_flapping(self) -> None:
        """Begin the first cycle now."""
        started_at = self._kernel.now
        self._schedule_next_outage((started_at + start, started_at + end) for start, end in self.schedule.outages())

    # -- called by the simulated broker ----------------------------------------------------

    def can_connect(self) -> bool:
        return not self.outages or self._kernel.now >= self._off_until + self.schedule.handshake_s

    def opened(self, connection: Connection) -> None:
        self._publish_will(connection)
        now = self._kernel.now
        self._sent_at[connection] = now
        self._outage_s[connection] = now - self._lost_at.pop(connection, now)

    def closed(self, connection: Connection) -> None:
        self._sent_at.pop(connection, None)
        self.up.discard(connection)
        self.down.discard(connection)

    def send(self, connection: Connection, packet: Packet, on_arrival: Action) -> None:
        self._sent_at[connection] = self._kernel.now
        self.up.put(connection, packet, on_arrival)
        self._schedule_if_still_off(self._kernel.now + self._ack_timeout_s, self._on_node_timeout, connection)

    def receive(self, connection: Connection, packet: Packet, on_arrival: Action) -> None:
        self.down.put(connection, packet, on_arrival)

    def stats(self, connection: Connection) -> LinkStats:
        """Return what the client would report. `connection.session` counts how often it has come online."""
        return LinkStats(
            up_bytes_per_s=self.up.measured_bytes_per_s(connection),
            down_bytes_per_s=self.down.measured_bytes_per_s(connection),
            rtt_s=self._rtt_s,
            reconnections=max(0, connection.session - 1),
            outage_s=self._outage_s.get(connection, 0.0),
            outage_reason=NO_ANSWER if connection.session > 1 else "",
        )

    # -- outages ---------------------------------------------------------------------------

    def _schedule_next_outage(self, outages: Iterator[tuple[float, float]]) -> None:
        if (outage := next(outages, None)) is not None:
            start, end = outage
            self._kernel.at(start, partial(self._begin_outage, end))
            self._kernel.at(end, partial(self._end_outage, outages))

    def _begin_outage(self, until: float) -> None:
        """Pause both directions, and schedule the timeouts of both sides that fall within the outage.

        A node times out some time after it first sends something that stays unanswered. That is pending data, its next
        regular ping, or the earlier ping with which it tests a download that has stalled.
        """
        now = self._kernel.now
        self._off_until = until
        self.outages.append((now, until))
        self.up.pause()
        self.down.pause()
        for connection, sent_at in self._sent_at.items():
            if self.up.has_backlog(connection):
                last_contact_at = unanswered_at = now
            else:
                last_contact_at = now - (now - sent_at) % PING_S  # its last message, or the last ping since then
                unanswered_at = last_contact_at + PING_S
                if self.down.has_backlog(connection):
                    unanswered_at = min(unanswered_at, now + STALLED_READ_S)
            self._schedule_if_still_off(unanswered_at + self._ack_timeout_s, self._on_node_timeout, connection)
            self._schedule_if_still_off(last_contact_at + KEEPALIVE_S, self._on_broker_timeout, connection)

    def _end_outage(self, outages: Iterator[tuple[float, float]]) -> None:
        self.up.resume()
        self.down.resume()
        self._schedule_next_outage(outages)

    def _schedule_if_still_off(self, when: float, action: Callable[[Connection], None], connection: Connection) -> None:
        if when < self._off_until:
            self._kernel.at(when, partial(action, connection))

    def _on_node_timeout(self, connection: Connection) -> None:
        if connection.online:
            if self._last_counted_outage_end != self._off_until:
                self.break_count += 1
            self._last_counted_outage_end = self._off_until
            self._pending_wills[connection] = None
            self._lost_at[connection] = self.outages[-1][0]
            self._broker.drop(connection, NO_ANSWER, with_will=False)

    def _on_broker_timeout(self, connection: Connection) -> None:
        self._on_node_timeout(connection)  # the node would time out within seconds anyway
        self._publish_will(connection)

    def _publish_will(self, connection: Connection) -> None:
        if connection in self._pending_wills:
            del self._pending_wills[connection]
            self._broker.publish_will(connection)
