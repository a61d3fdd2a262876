"""Implements the bus: the publish/subscribe client that keeps a program connected to the MQTT broker.

A background thread owns the connection. Other threads put messages into a bounded queue and wake it. An exception in
the event handler never ends the thread.

Each attempt to connect uses a new paho client and a clean session, so no state carries over. Subscriptions are renewed,
and unsent messages stay in our own queue. Client ids are random, and change after the broker has closed a connection,
so that nobody can lock a client out by presenting its id.

MQTT 5 is tried first, and 3.1.1 if the broker does not speak it. All nodes of a broker cluster are tried before the bus
waits or reports that it cannot connect. The link is the network path to the broker.
"""

from __future__ import annotations

import logging
import secrets
import threading
import time
from collections import deque
from collections.abc import Callable
from typing import Final

from fog_common.bus.access import payload_limit
from fog_common.bus.backoff import Backoff
from fog_common.bus.base import BrokerConfig, Disconnected, LinkStats, OnEvent, Will
from fog_common.bus.connection import (
    CLOSE_TIMEOUT_S,
    V5,
    V311,
    CloseRequest,
    ConnectionEnd,
    ConnectionOptions,
    MqttConnection,
)
from fog_common.bus.paho_client import CONNECT_TIMEOUT_S
from fog_common.bus.send_queue import MAX_CONTROL_MESSAGES, MAX_QUEUED_BYTES, SendQueue
from fog_common.bus.shared_state import BusState, ConnectionClaim

log = logging.getLogger(__name__)

FAILOVER_TIMEOUT_S: Final = 2.0
"""How long a node of a cluster gets to accept the TCP connection before the next one is tried.

If none accepts in time, the link may just be slow, so later attempts get longer.
"""
RETRY_TIMEOUT_S: Final = 3.5
"""The timeout of the TCP handshake while the link is down.

The kernel repeats a SYN after 1, 3 and 7 s, so a longer attempt would be slow to notice that the link is back. Every
fourth attempt still gets the full time.
"""
LOG_EVERY_S: Final = 60.0
"""The time between two log lines about a link that stays down."""


class MqttBus:
    """A `fog_common.bus.base.Bus` over MQTT.

    Args:
        name: The prefix of the client id, for people who read the broker's log.
        on_event: Handles each event, on the bus's thread.
        will: The message that the broker publishes if the connection breaks.
        claim_topic: For a program of which only one instance may be connected. Each instance announces itself on this
            topic, and an older one then gives way (see `ConnectionClaim`).
        batch_delay_s: How long to pause after a read, so that small messages are read in batches.
        max_control_messages: How many control messages, which are those with QoS 1, may be queued.
        max_bytes: How many payload bytes may be queued.

    Raises:
        ConfigError: A file cannot be read, or the connection would be unencrypted and that is not allowed.
    """

    def __init__(
        self,
        config: BrokerConfig,
        name: str,
        on_event: OnEvent,
        will: Will | None = None,
        *,
        claim_topic: str = "",
        batch_delay_s: float = 0.0,
        backoff: Backoff | None = None,
        max_control_messages: int = MAX_CONTROL_MESSAGES,
        max_bytes: int = MAX_QUEUED_BYTES,
    ) -> None:
        claim = ConnectionClaim(claim_topic, secrets.token_hex(16)) if claim_topic else None
        self._options = ConnectionOptions(config, name, will, claim, batch_delay_s)
        self.state = BusState(on_event, SendQueue(max_control_messages, max_bytes), payload_limit(config))
        self.close_request = CloseRequest()
        self._backoff = backoff or Backoff()
        self._thread = threading.Thread(target=self._run, name=f"mqtt {name}", daemon=True)
        self._closing_lock = threading.Lock()
        self._started = False
        self._connection: MqttConnection | None = None
        if claim_topic:
            self.subscribe(claim_topic, qos=1)

    @property
    def client_id(self) -> str:
        return self._options.client_id

    @property
    def queued_bytes(self) -> int:
        """The payload bytes that wait to be sent or, with QoS 1, to be acknowledged."""
        return self.state.queued_bytes

    @property
    def dropped(self) -> int:
        """The number of messages that were dropped instead of sent."""
        return self.state.dropped

    @property
    def stats(self) -> LinkStats:
        return self.state.meter.stats

    def set_keepalive(self, seconds: int) -> None:
        self._options.keepalive_s = seconds
        self.state.waker.wake()

    def set_rate_limit(self, bytes_per_s: float | None) -> None:
        """Limit the bytes per second in each direction, including IP and TCP headers.

        None lifts the limit. QoS 1 messages are sent regardless.
        """
        self.state.up_throttle.bytes_per_s = self.state.down_throttle.bytes_per_s = bytes_per_s
        self.state.waker.wake()

    def start(self) -> None:
        if not self._started and not self.close_request.requested.is_set():
            self._started = True
            self._thread.start()

    def subscribe(self, *filters: str, qos: int = 0) -> None:
        self.state.subscribe(filters, qos)

    def unsubscribe(self, *filters: str) -> None:
        self.state.unsubscribe(filters)

    def publish(self, topic: str, payload: bytes | bytearray | memoryview, qos: int = 0, retain: bool = False) -> None:
        """Queue a message without blocking. Delivery is not guaranteed (see `Bus.publish`).

        Raises:
            TooLarge: The payload exceeds the broker's limit.
            ValueError: The topic is empty, contains a wildcard, or has more than 512 characters.
        """
        self.state.publish(topic, payload, qos, retain)
        self.flush()

    def publish_confirmed(
        self, topic: str, payload: bytes, on_puback: Callable[[str | None], None], retain: bool = False
    ) -> None:
        """Queue a QoS 1 message for the current connection only, for a sender that keeps it until the broker has it.

        `on_puback` is called on the bus's thread, in the order of publishing, with the broker's reason for a refusal or
        with None. It is not called if the connection ends first. The errors are those of `publish`.
        """
        self.state.publish(topic, payload, qos=1, retain=retain, on_puback=on_puback)
        self.flush()

    def enqueue(self, topic: str, payload: bytes | bytearray, copy: bool = True) -> None:
        """Queue a QoS 0 message without waking the bus's thread. Call `flush` after the last one of a batch."""
        self.state.publish(topic, payload, qos=0, retain=False, copy=copy)

    def flush(self, inline: bool = False) -> None:
        """Have the queued messages sent.

        With `inline`, the calling thread writes what it can without blocking, because waking the bus's thread takes
        longer than writing a small message.
        """
        if threading.get_ident() == self._thread.ident:  # that thread looks at the queue after each handler
            return
        if inline and self._connection is not None and self._connection.try_send_inline():
            return
        self.state.waker.wake()

    def close(self, final_message: Will | None = None) -> None:
        with self._closing_lock:
            if not self.close_request.requested.is_set():
                self.close_request.final_message = final_message
                self.close_request.requested.set()
                if not self._started:
                    self.state.waker.close()
        self.state.waker.wake()
        if self._thread.is_alive() and threading.current_thread() is not self._thread:
            self._thread.join(CLOSE_TIMEOUT_S + CONNECT_TIMEOUT_S)

    def _run(self) -> None:
        version = V5
        was_connected = False
        endpoints = deque(self._options.config.endpoints)
        endpoints.rotate(secrets.randbelow(len(endpoints)))
        failures: list[ConnectionEnd] = []  # one for each endpoint tried since the last wait
        fast_failover = len(endpoints) > 1
        no_link_count = 0  # consecutive passes over all endpoints in which nothing answered
        next_log_at = 0.0
        uptime_s = 0.0
        # How long the last connection had been idle before it failed. If a NAT has dropped it for that reason, the next
        # connection must send its pings more often.
        idle_before_s = 0.0
        # Each iteration runs one connection. The next follows at once after a planned reconnection, to fall back to
        # MQTT 3.1.1, or to try another node of the cluster. Otherwise the failure is reported, and the thread waits.
        while not self.close_request.requested.is_set():
            link_may_be_down = bool(no_link_count or uptime_s)  # nothing answered, or a connection has just broken
            gets_full_timeout = no_link_count % 4 == 3
            tcp_timeout_s: float | None
            if fast_failover:
                tcp_timeout_s = FAILOVER_TIMEOUT_S
            elif link_may_be_down and not gets_full_timeout:
                tcp_timeout_s = RETRY_TIMEOUT_S
            else:
                tcp_timeout_s = None  # the full timeout
            connection = self._connection = MqttConnection(
                self._options, self.state, self.close_request, version, endpoints[0], tcp_timeout_s, idle_before_s
            )
            try:
                end = connection.run()
            except Exception as error:  # a bug, here or in paho, must not end the thread
                log.exception("connection failed in an unexpected way")
                end = ConnectionEnd("lost", f"unexpected {type(error).__name__}: {error}")
            was_connected = connection.connected_at > 0
            self.state.on_connection_lost(connection.unacknowledged())
            if end is None or self.close_request.requested.is_set():
                break
            if end.planned:
                self.state.emit(Disconnected(end.reason))
                was_connected = False
                idle_before_s = 0.0
                continue
            idle_before_s = connection.keepalive.idle_before_s if was_connected else 0.0
            if was_connected:
                self.state.meter.on_connection_lost(connection.keepalive.alive_at, end.reason)
            if end.version_refused and version == V5:
                log.info("no MQTT 5 here (%s), trying 3.1.1", end.reason)
                version = V311
                continue
            if not connection.connack_received:
                version = V5  # the broker may be another one by now
            if connection.closed_by_broker:  # perhaps another client presented this id
                self._options.renew_client_id()
            endpoints.rotate()
            if not was_connected:
                failures.append(end)
                # If one node of the cluster has refused the login, the others would refuse it too.
                if len(failures) < len(endpoints) and not end.login_refused:
                    log.info("%s; trying the next node of the broker", end.reason)
                    continue
                end = max(failures, key=_informativeness)
            failures = []
            fast_failover = was_connected and len(endpoints) > 1
            uptime_s = time.monotonic() - connection.connected_at if was_connected else 0.0
            was_connected = False
            wait_s = self._backoff.wait_s(end.kind, uptime_s)
            no_link_count = no_link_count + 1 if end.kind == "no_link" else 0
            if no_link_count <= 1 or time.monotonic() >= next_log_at:
                next_log_at = time.monotonic() + LOG_EVERY_S
                summary = f"connection lost after {uptime_s:.0f} s" if uptime_s else "no connection"
                log.warning("%s: %s; next attempt in %.1f s", summary, end.reason, wait_s)
            self.state.emit(Disconnected(end.reason, end.credentials_refused, end.revoked, connection.is_subscribing))
            self.close_request.requested.wait(wait_s)
        if was_connected:
            self.state.emit(Disconnected("closed"))
        self.state.waker.close()


def _informativeness(end: ConnectionEnd) -> tuple[bool, bool, bool]:
    """Rank a failed attempt by how much it tells the user. Of a cluster's failures, the highest is reported.

    `revoked` means that the broker has rejected this client's certificate as revoked.
    """
    return end.revoked, end.credentials_refused, end.kind == "refused"
