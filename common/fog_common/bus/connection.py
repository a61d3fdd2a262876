"""Runs a single MQTT connection to the broker. Only this module and `paho_client` use the paho MQTT library.

The bus (`mqtt.MqttBus`, a program's reconnecting client) creates one connection for each attempt, and runs it on its
background thread. The send queue and the subscriptions are in the `BusState`, which outlives the connection.

Each complete message is passed to the bus's event handler, and nothing more is read until the handler returns. While a
handler blocks, this side holds only the data of one read, and the broker queues or drops later messages.
"""

from __future__ import annotations

import errno
import logging
import secrets
import select
import ssl
import threading
import time
from collections import deque
from dataclasses import dataclass, field
from math import inf
from typing import Any, Final, NamedTuple

import paho.mqtt.client as paho
from paho.mqtt.enums import CallbackAPIVersion, MQTTErrorCode, MQTTProtocolVersion
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties
from paho.mqtt.reasoncodes import ReasonCode

from fog_common.bus.access import MQTT_MAX_PAYLOAD, payload_limit, read_password
from fog_common.bus.backoff import EndKind
from fog_common.bus.base import ALL_REFUSED_RETRY_S, BrokerConfig, Connected, Received, SubscriptionDenied, Will
from fog_common.bus.keepalive import MAX_IDLE_S, Keepalive, NatTimeout
from fog_common.bus.paho_client import (
    CONNECT_TIMEOUT_S,
    MAX_READ_BYTES,
    PahoClient,
    drain_before_close,
    limit_unsent,
    set_no_delay,
)
from fog_common.bus.send_queue import QueuedMessage
from fog_common.bus.shared_state import BusState, ConnectionClaim
from fog_common.bus.subscriptions import Subscriptions
from fog_common.bus.tcp_info import TcpInfo, tcp_info
from fog_common.bus.tls import certificate_refusal, check_plain_text, is_revocation_alert, speaks_tls, tls_context
from fog_common.errors import ConfigError

log = logging.getLogger(__name__)

MAX_INCOMING_BYTES: Final = 8 * 1024 * 1024
"""The largest packet that is accepted. An MQTT 5 broker is told this limit, and does not send larger packets."""
MAX_IN_FLIGHT: Final = 32
"""How many QoS 1 messages may be unacknowledged, unless the broker's limit is lower."""
FILTERS_PER_PACKET: Final = 8
SEND_AHEAD_S: Final = 0.5
"""One batch for paho holds as many bytes as the link sends in this time, and half as many may wait in the kernel.

The rest stays in our queue, where control messages (QoS 1) can overtake bulk data (QoS 0).
"""
MIN_SEND_AHEAD_BYTES: Final = 32 * 1024
MAX_SEND_AHEAD_BYTES: Final = 512 * 1024
MESSAGE_OVERHEAD_BYTES: Final = 64
"""What a message counts towards the size of a batch, in addition to its payload."""
READ_BATCH: Final = 8
"""The maximum number of reads before the send queue gets its turn."""
BATCH_GAPS: Final = 4
"""A pause for a batch pays only if reads follow each other within this many of its lengths."""
POLL_TIMEOUT_MS: Final = 1000
"""The longest time between two checks of the keepalive, unless the connection is idle."""
CHECK_INTERVAL_S: Final = 0.25
"""The shortest time between two checks of the keepalive."""
CLOSE_TIMEOUT_S: Final = 2.0

V5, V311 = MQTTProtocolVersion.MQTTv5, MQTTProtocolVersion.MQTTv311
_NEEDED_FEATURES: Final = {
    "Retain not supported": "retained messages; in mosquitto, set `retain_available true`",
    "QoS not supported": "QoS 1; in mosquitto, set `max_qos 1` or higher",
}
"""By the reason with which a broker refuses the last will."""


class ConnectionEnd(NamedTuple):
    """Why a connection has ended.

    `version_refused` means that the broker probably does not speak this version of MQTT. `credentials_refused` and
    `revoked` become `refused` and `revoked` in the `Disconnected` event.
    """

    kind: EndKind
    reason: str
    version_refused: bool = False
    credentials_refused: bool = False
    revoked: bool = False
    login_refused: bool = False
    """Whether the login was refused, so that the other nodes of a broker cluster are not tried.

    They would refuse it too, and RabbitMQ takes 3 s for each refusal.
    """
    planned: bool = False
    """Whether this side has disconnected in order to reconnect at once."""


@dataclass(slots=True)
class ConnectionOptions:
    """The options that all connections of one bus share.

    Raises ConfigError if a file cannot be read, or if the connection would be unencrypted and that is not allowed.
    """

    config: BrokerConfig
    name: str
    """The prefix of the MQTT client id."""
    will: Will | None
    claim: ConnectionClaim | None
    """Detects that another machine has connected under the same name, through tokens published on a private topic."""
    batch_delay_s: float = 0.0
    """The pause after a read that needs no answer, so that small messages are read in batches. Publishing ends it."""
    client_id: str = field(init=False)
    password: str | None = field(init=False)
    keepalive_s: int = field(init=False)
    """The keepalive interval, which starts as the one in `config`."""
    nat_timeout: NatTimeout = field(default_factory=NatTimeout)
    """What earlier connections have shown about how soon a NAT on the path forgets a silent connection."""

    def __post_init__(self) -> None:
        self.keepalive_s = self.config.keepalive_s
        self.renew_client_id()
        check_plain_text(self.config)
        self.password = read_password(self.config)
        tls_context(self.config)  # built only to report unusable certificate files early

    @property
    def check_interval_s(self) -> float:
        """A bus that saves wake-ups by reading in batches is also checked less often."""
        return POLL_TIMEOUT_MS / 1000 if self.batch_delay_s else CHECK_INTERVAL_S

    def renew_client_id(self) -> None:
        """Use a new random client id for future connections."""
        self.client_id = f"{self.name}-{secrets.token_hex(8)}"


@dataclass(slots=True)
class CloseRequest:
    """Asks the bus's thread to close the connection and not to reconnect."""

    requested: threading.Event = field(default_factory=threading.Event)
    final_message: Will | None = None
    """A message to publish before disconnecting."""


class MqttConnection:
    """One connection to the broker, from the attempt to its end. It is never reused.

    `run` opens the socket, waits for the broker's CONNACK, and sends the subscriptions. Once they are all answered, it
    emits `Connected` and starts to publish. The first reason for ending that is recorded is the one it returns.

    It runs only on the bus's thread, except for `try_send_inline`.
    """

    def __init__(
        self,
        options: ConnectionOptions,
        state: BusState,
        close_request: CloseRequest,
        version: MQTTProtocolVersion,
        endpoint: BrokerConfig,
        tcp_timeout_s: float | None,
        idle_before_s: float,
    ) -> None:
        """Prepare a connection to `endpoint`, which is the broker or one node of its cluster.

        `tcp_timeout_s`, if given, shortens the timeout of the TCP handshake. `idle_before_s` is how long the previous
        connection had been silent before it failed.
        """
        self._idle_before_s = idle_before_s
        self._config = endpoint
        self._tcp_timeout_s = tcp_timeout_s
        self._options = options
        self._state = state
        self._close_request = close_request
        self.version = version
        self.connack_received = False
        self.connected_at = 0.0
        """The time at which `Connected` was emitted, or 0 until then."""
        self._end: ConnectionEnd | None = None
        self._disconnect_reason = "no reason given"
        self._window = MAX_IN_FLIGHT
        """How many QoS 1 messages may be unacknowledged on this connection."""
        self._subscriptions = Subscriptions()
        self._all_refused = False
        self._has_new_messages = False
        self._is_asleep = False
        """Whether the bus's thread waits for the next ping, and would not notice that a write goes unanswered."""
        self._unacknowledged: deque[tuple[paho.MQTTMessageInfo, QueuedMessage]] = deque()
        self._close_deadline = 0.0
        self._address = self._config.address_text
        self._requested_keepalive_s = self._checked_keepalive_s = options.keepalive_s
        self._broker_keepalive_s: int | None = None
        """The keepalive interval that the broker has announced, if any."""
        self.keepalive = Keepalive(time.monotonic(), MAX_IDLE_S, CONNECT_TIMEOUT_S)
        self._send_ahead_bytes = MAX_SEND_AHEAD_BYTES
        self._client = self._create_client()
        self._io_lock = threading.Lock()
        """Guards the paho client. The bus's thread holds it except while it polls."""
        self._io_lock.acquire()  # this is the bus's thread, which first releases it in `_poll_loop`

    def try_send_inline(self) -> bool:
        """Write the queued messages on the calling thread, which is possible while the bus's thread polls.

        Return False if work is left, in which case the caller must wake the bus's thread.
        """
        if not self._io_lock.acquire(blocking=False):
            return False
        try:
            client = self._client
            if not self.connected_at or client.socket() is None or client.want_write():
                return False
            needs_bus_thread = (
                self._send_queued()
                or client.want_write()
                or client.socket() is None
                or self._state.up_throttle.bytes_per_s
                or self._is_asleep
            )
            return not needs_bus_thread
        finally:
            self._io_lock.release()

    def unacknowledged(self) -> list[QueuedMessage]:
        return [queued for _, queued in self._unacknowledged]

    @property
    def is_subscribing(self) -> bool:
        return not self._subscriptions.is_settled

    @property
    def closed_by_broker(self) -> bool:
        return self._client.closed_by_broker

    def _create_client(self) -> PahoClient:
        options = self._options
        config = self._config
        client = PahoClient(
            CallbackAPIVersion.VERSION2,
            client_id=options.client_id,
            clean_session=None if self.version == V5 else True,
            protocol=self.version,
            reconnect_on_failure=False,
        )
        client.max_inflight_messages_set(0)  # no limit in paho, because this class enforces the window
        if config.username:
            client.username_pw_set(config.username, options.password)
        if (will := options.will) is not None:
            client.will_set(will.topic, will.payload, will.qos, will.retain)
        client.connect_timeout = self._tcp_timeout_s or CONNECT_TIMEOUT_S
        client.on_connect = self._on_connect
        client.on_disconnect = self._on_disconnect
        client.on_message = self._on_message
        client.on_publish = self._on_publish
        client.on_subscribe = self._on_subscribe
        client.on_socket_open = set_no_delay
        client.on_socket_close = self._on_socket_close
        # With this callback set, paho's publish() only queues a packet, and this class decides when to write it.
        client.on_socket_register_write = lambda *_: None
        return client

    def run(self) -> ConnectionEnd | None:
        """Connect, and run until the connection ends. Return why it ended, or None if it was closed on request."""
        config = self._config
        client = self._client
        properties = None
        if self.version == V5:
            properties = Properties(PacketTypes.CONNECT)  # type: ignore[no-untyped-call]
            properties.MaximumPacketSize = MAX_INCOMING_BYTES
        try:
            if (context := tls_context(config)) is not None:
                client.tls_set_context(context)
            client.connect_async(
                config.host, config.port, self._requested_keepalive_s, clean_start=True, properties=properties
            )
            client.reconnect()
        except ConfigError as error:
            return ConnectionEnd("refused", str(error), credentials_refused=True)
        except (OSError, ValueError) as error:
            if refusal_text := certificate_refusal(error, config):
                return ConnectionEnd("refused", f"{self._address} {refusal_text}", credentials_refused=True)
            if config.has_tls and isinstance(error, ssl.SSLError | ConnectionResetError):
                reason = getattr(error, "reason", None) or error.strerror
                return ConnectionEnd(
                    "refused",
                    f"{self._address} ends the TLS handshake ({reason}); is broker.port that of a listener with TLS?",
                )
            # "no_link" means that nothing answered, and "unreachable" that the host did, but no broker on it.
            no_link = (
                not client.tcp_connected
                and isinstance(error, OSError)
                and error.errno not in (errno.ECONNREFUSED, errno.ECONNRESET)
            )
            return ConnectionEnd(
                "no_link" if no_link else "unreachable",
                f"cannot reach {self._address}: {getattr(error, 'strerror', None) or error}",
            )
        try:
            limit_unsent(client.socket(), self._send_ahead_bytes // 2)
            return self._poll_loop(time.monotonic() + CONNECT_TIMEOUT_S)
        finally:
            if (sock := client.socket()) is not None:
                self._sample_link(time.monotonic(), sock)
                sock.close()
            self._state.meter.on_closed()

    def _poll_loop(self, connack_deadline: float) -> ConnectionEnd | None:
        """Read, write and check the keepalive until the connection ends. The result is that of `run`.

        Other threads interrupt the poll through the `waker` when they have queued something to send.
        """
        waker = self._state.waker
        client = self._client
        poll = select.poll()
        polled_fd = -1
        checked_at = -inf
        has_slept = False
        poll.register(waker, select.POLLIN)
        while True:
            now = time.monotonic()
            if self._close_request.requested.is_set() and self._try_close(now):
                return None
            if self._all_refused and now >= self.connected_at + ALL_REFUSED_RETRY_S:
                self._record_end("lost", f"{self._address} refuses {self._config.login_text} every subscription")
            if self.connack_received and self._end is None:
                self._sync_subscriptions()
            # A single exchange after a sleep is checked at once, so that the thread need not wake for that.
            is_answered = has_slept and self.keepalive.is_answered_since(checked_at)
            has_slept = self._is_asleep or (has_slept and not is_answered)
            if is_answered or now >= checked_at + self._options.check_interval_s:
                self._check_link(now)
                self._check_subscriptions(now)
                checked_at = now
            if client.want_write():
                client.loop_write()
            has_sendable = False
            if self.connected_at > 0 and not client.want_write():
                has_sendable = self._send_queued()
            sock = client.socket()
            if sock is None or self._end is not None:
                return self._end or self._explain_loss()
            if not self.connack_received and now >= connack_deadline:
                return self._explain_missing_connack("accepts connections but does not answer as an MQTT broker")
            write_pending = client.want_write()
            if polled_fd != sock.fileno():
                polled_fd = sock.fileno()
                poll.register(polled_fd, select.POLLIN)
            # The throttles are optional rate limits on receiving (down) and sending (up).
            read_pause_s = self._state.down_throttle.wait_s(now)
            write_pause_s = self._state.up_throttle.wait_s(now)
            read_events = 0 if read_pause_s else select.POLLIN
            write_events = select.POLLOUT if write_pending else 0
            poll.modify(polled_fd, read_events | write_events)
            has_buffered_tls_bytes = not read_pause_s and isinstance(sock, ssl.SSLSocket) and sock.pending() > 0
            # With a low-water mark (SO_RCVLOWAT), the socket polls as readable only once most of a packet is there.
            awaits_full_packet = not read_pause_s and client.set_read_low_water()
            timeout_ms: float
            idle_s = self._idle_s(now, checked_at)
            self._is_asleep = 1000 * idle_s > POLL_TIMEOUT_MS
            if has_buffered_tls_bytes or has_sendable:
                timeout_ms = 0
            elif self.connected_at:
                timeout_ms = max(POLL_TIMEOUT_MS, 1000 * idle_s)
            else:
                timeout_ms = POLL_TIMEOUT_MS // 10
            if read_pause_s or write_pause_s:
                timeout_ms = min(timeout_ms, *(1000 * pause_s for pause_s in (read_pause_s, write_pause_s) if pause_s))
            self._io_lock.release()
            try:
                ready = dict(poll.poll(timeout_ms))
            finally:
                self._io_lock.acquire()
            if client.socket() is None:
                continue
            if waker.fileno() in ready:
                waker.clear()
            # Read even if the packet is incomplete, because on a slow link a part of it shows that the link is alive.
            is_readable_or_closed = ready.get(polled_fd, 0) & ~select.POLLOUT
            if has_buffered_tls_bytes or awaits_full_packet or is_readable_or_closed:
                previous_at = self.keepalive.active_at
                self._read()
                is_frequent = self.keepalive.active_at - previous_at < BATCH_GAPS * self._options.batch_delay_s
                if is_frequent and self.connected_at:
                    has_work = client.want_write() or client.has_partial_packet or self._state.queued_bytes
                    if not has_work:
                        waker.wait(self._options.batch_delay_s)

    def _idle_s(self, now: float, checked_at: float) -> float:
        """Return for how long there is nothing to check, unless something is sent or arrives."""
        client = self._client
        is_idle = (
            self.connected_at
            and self.keepalive.active_at < checked_at
            and not (client.has_partial_packet or self._subscriptions.refused or self._close_deadline)
            and self._options.keepalive_s == self._checked_keepalive_s
            and self._subscriptions.is_settled
            and self._is_drained()
        )
        return self.keepalive.quiet_until - now if is_idle else 0.0

    def _check_subscriptions(self, now: float) -> None:
        """Connect anew if a SUBACK is overdue, or so that `Connected` says that a filter is no longer refused."""
        is_busy = self._has_new_messages or self._client.has_partial_packet or not self._is_drained()
        self._has_new_messages = False
        if self._subscriptions.is_overdue(now, is_busy and self.connected_at > 0):
            self._record_end("lost", f"{self._address} does not answer a subscription")
        elif self._subscriptions.has_recovered and self._is_drained():
            self._record_end("lost", "connecting anew, since a subscription is granted now", planned=True)
            self._disconnect()

    def _check_link(self, now: float) -> None:
        """Measure the link, fit the buffers to its rate, and ping or give up if that is due."""
        client = self._client
        options = self._options
        if (sock := client.socket()) is None:
            return
        info = self._sample_link(now, sock)
        if (bytes_per_s := self._state.meter.stats.up_bytes_per_s) is not None:
            send_ahead_bytes = min(MAX_SEND_AHEAD_BYTES, max(MIN_SEND_AHEAD_BYTES, int(bytes_per_s * SEND_AHEAD_S)))
            if send_ahead_bytes != self._send_ahead_bytes:
                self._send_ahead_bytes = send_ahead_bytes
                limit_unsent(sock, send_ahead_bytes // 2)
        if not self.connack_received:
            return
        self._checked_keepalive_s = options.keepalive_s
        wants_longer_keepalive = options.keepalive_s > self._requested_keepalive_s and self._broker_keepalive_s is None
        if wants_longer_keepalive and self._is_drained():
            # The broker learns the interval only at CONNECT, and would drop a connection that is silent for longer.
            self._record_end("lost", f"connecting anew with a keepalive of {options.keepalive_s} s", planned=True)
            self._disconnect()
            return
        self.keepalive.interval_s = min(self._keepalive_s or MAX_IDLE_S, options.nat_timeout.max_idle_s(now))
        verdict = self.keepalive.check(now, info, client.has_partial_packet)
        if verdict == "ping":
            client.ping()
        elif verdict == "dead":
            silence_s = now - self.keepalive.alive_at
            reason = f"connection to {self._address} lost: no answer for {silence_s:.0f} s"
            self._record_end("lost", reason)

    @property
    def _keepalive_s(self) -> int:
        if self._broker_keepalive_s is not None:
            return self._broker_keepalive_s
        return min(self._requested_keepalive_s, self._options.keepalive_s)

    def _sample_link(self, now: float, sock: Any) -> TcpInfo | None:
        """Return the kernel's TCP statistics, and pass them to the `meter`, which estimates the link's speed."""
        if (info := tcp_info(sock)) is not None:
            receiving = self._client.has_partial_packet and self._state.down_throttle.bytes_per_s is None
            self._state.meter.sample(now, info, receiving)
        return info

    def _read(self) -> None:
        client = self._client
        throttle = self._state.down_throttle
        bytes_per_s = throttle.bytes_per_s
        read_bytes_before = client.read_bytes
        try:
            if bytes_per_s:
                client.read(self._on_received, min(MAX_READ_BYTES, max(1024, int(bytes_per_s * CHECK_INTERVAL_S))))
            else:
                for _ in range(READ_BATCH):
                    if not client.read(self._on_received):
                        break
        finally:
            self._state.run_after_read_callbacks()
        if client.read_bytes > read_bytes_before:
            now = time.monotonic()
            self.keepalive.record_received(now)
            throttle.consume(now, client.read_bytes - read_bytes_before)
        while self._unacknowledged:
            publish_info, queued = self._unacknowledged[0]
            if publish_info.rc != MQTTErrorCode.MQTT_ERR_SUCCESS or not publish_info.is_published():
                break
            self._unacknowledged.popleft()
            self._state.on_acknowledged(queued)

    def _explain_loss(self) -> ConnectionEnd:
        """Explain a connection that ended without a stated reason. Mosquitto 2.0 gives none, even under MQTT 5."""
        if refusal_text := certificate_refusal(self._client.last_error, self._config):
            # A revocation is believed only here, after the handshake. During it, anybody could forge an alert.
            return ConnectionEnd(
                "refused",
                f"{self._address} {refusal_text}",
                credentials_refused=True,
                revoked=is_revocation_alert(self._client.last_error),
            )
        if not self.connack_received:
            return self._explain_missing_connack("closed the connection instead of answering")
        if not self._client.closed_by_broker:
            return ConnectionEnd(
                "lost", f"connection to {self._address} lost: {self._client.last_error or self._disconnect_reason}"
            )
        return ConnectionEnd("lost", f"{self._address} closed the connection")

    def _explain_missing_connack(self, symptom: str) -> ConnectionEnd:
        """Explain a connection that ended before the broker's CONNACK."""
        if not self._config.has_tls and speaks_tls(self._config, CONNECT_TIMEOUT_S / 4):
            hint = "speaks TLS: name its CA file (broker.tls_ca), or the port of its listener without TLS"
            return ConnectionEnd("refused", f"{self._address} {hint}")
        return ConnectionEnd("refused", f"{self._address} {symptom}", version_refused=True)

    def _record_end(self, kind: EndKind, reason: str, **flags: bool) -> None:
        """Record why the connection ends, unless a reason is already recorded."""
        self._end = self._end or ConnectionEnd(kind, reason, **flags)

    def _sync_subscriptions(self) -> None:
        """Send the changes of subscriptions, and emit `Connected` once the broker has answered all of them."""
        state = self._state
        client = self._client
        subscriptions = self._subscriptions
        state.retry_subscriptions(subscriptions.take_due_retries(time.monotonic()))
        while batch := state.take_subscription_changes(FILTERS_PER_PACKET):
            _, first_qos = batch[0]
            if first_qos is None:  # a batch holds only subscriptions or only unsubscriptions
                client.unsubscribe([name for name, _ in batch])
            else:
                _, packet_id = client.subscribe([(name, qos) for name, qos in batch if qos is not None])
                if packet_id is not None:
                    subscriptions.record_sent(packet_id, batch)
        if subscriptions.is_settled and not self.connected_at:
            state.on_connected()
            self.connected_at = time.monotonic()
            self._sample_link(self.connected_at, client.socket())
            state.meter.on_connected(self.connected_at)
            if (claim := self._options.claim) is not None:
                state.publish(claim.topic, claim.token, qos=1, retain=False)
            refused = tuple(name for name in subscriptions.refused if claim is None or name != claim.topic)
            self._all_refused = subscriptions.all_refused
            # This suggests a revocation only with a certificate. A revoked password would have failed at the login.
            all_refused = self._all_refused and bool(self._config.tls_cert)
            # In the event, 0 means that the broker has no known limit of its own.
            max_payload = 0 if state.max_payload == MQTT_MAX_PAYLOAD else state.max_payload
            state.emit(Connected(max_payload, refused, all_refused))
        if subscriptions.is_settled:
            state.run_subscribed_callbacks()

    def _send_queued(self) -> bool:
        """Write as many queued messages as SEND_AHEAD_S and the rate limit allow.

        Return whether more could be sent now.
        """
        state = self._state
        client = self._client
        batch_bytes = 0
        throttle = state.up_throttle
        now = time.monotonic()
        while batch_bytes < self._send_ahead_bytes:
            queued = state.take_message(self._window - len(self._unacknowledged), allow_bulk=not throttle.wait_s(now))
            if queued is None:
                break
            if len(queued.payload) > state.max_payload:  # queued before the broker announced its limit
                state.drop_message(queued, f"over the broker's limit of {state.max_payload} B")
                continue
            batch_bytes += len(queued.payload) + MESSAGE_OVERHEAD_BYTES
            if not queued.qos:
                throttle.consume(now, len(queued.topic) + len(queued.payload))
                client.publish_qos0(queued.topic, queued.payload, queued.retain)
                continue
            info = client.publish(queued.topic, queued.payload, queued.qos, queued.retain)
            while info.rc == MQTTErrorCode.MQTT_ERR_QUEUE_SIZE:  # the next packet id is still in use
                info = client.publish(queued.topic, queued.payload, queued.qos, queued.retain)
            self._unacknowledged.append((info, queued))
        if batch_bytes:
            self.keepalive.record_sent(now)
            client.loop_write()
        if client.want_write():
            return False
        return state.has_sendable(self._window - len(self._unacknowledged), allow_bulk=not throttle.wait_s(now))

    def _try_close(self, now: float) -> bool:
        """Publish the final message, and disconnect once the queue has drained.

        Return whether that is done or has timed out.
        """
        state = self._state
        final_message = self._close_request.final_message
        if not self._close_deadline:
            self._close_deadline = now + CLOSE_TIMEOUT_S
            if final_message is not None and self.connected_at:
                state.publish(final_message.topic, final_message.payload, final_message.qos, final_message.retain)
        if not self.connected_at or self._is_drained():
            self._disconnect()
            return True
        return now >= self._close_deadline  # closing without DISCONNECT makes the broker publish the will

    def _is_drained(self) -> bool:
        """Whether all is sent and acknowledged. `window=1` makes any queued QoS 1 message count as sendable."""
        return not self._state.has_sendable(window=1) and not self._unacknowledged and not self._client.want_write()

    def _disconnect(self) -> None:
        """Send DISCONNECT, so that the broker does not publish the will."""
        client = self._client
        client.on_socket_close = drain_before_close
        if self.connack_received and (sock := client.socket()) is not None:
            self._sample_link(time.monotonic(), sock)
            client.disconnect()
            client.loop_write()

    # -- paho's callbacks: none may raise --------------------------------------------------

    def _on_connect(
        self, client: paho.Client, userdata: Any, flags: Any, reason: ReasonCode, properties: Properties | None
    ) -> None:
        options = self._options
        state = self._state
        if reason.is_failure:
            if str(reason) == "Unsupported protocol version":
                version_name = "MQTT 5" if self.version == V5 else "MQTT 3.1.1"
                self._record_end("refused", f"{self._address} refuses {version_name}", version_refused=True)
            elif feature := _NEEDED_FEATURES.get(str(reason)):
                self._record_end("refused", f"{self._address} must allow {feature}")
            else:
                denied = str(reason) in ("Not authorized", "Bad user name or password")
                hint = "; check broker.username and broker.password" if denied and not self._config.tls_cert else ""
                self._record_end(
                    "refused",
                    f"{self._address} refuses {self._config.login_text}: {reason}{hint}",
                    credentials_refused=denied,
                    login_refused=denied,
                )
            return
        self.connack_received = True
        if options.claim is not None:
            options.claim.on_connected()
        options.nat_timeout.record_quick_reconnect(time.monotonic(), self._idle_before_s)
        self._broker_keepalive_s = getattr(properties, "ServerKeepAlive", None)
        self._client.adopt_keepalive(self._keepalive_s)
        self.keepalive = Keepalive(
            time.monotonic(), interval_s=self._keepalive_s or MAX_IDLE_S, timeout_s=self._keepalive_s or MAX_IDLE_S
        )
        self._window = max(1, min(MAX_IN_FLIGHT, getattr(properties, "ReceiveMaximum", MAX_IN_FLIGHT)))
        state.max_payload = payload_limit(self._config, getattr(properties, "MaximumPacketSize", None))
        state.resubscribe_all()

    def _on_socket_close(self, client: paho.Client, userdata: Any, sock: Any) -> None:
        self._sample_link(time.monotonic(), sock)

    def _on_subscribe(
        self, client: paho.Client, userdata: Any, packet_id: int, reasons: list[ReasonCode], properties: Any
    ) -> None:
        # For each filter, None if it was granted, and otherwise whether the refusal is final.
        refusals = [str(reason) == "Not authorized" if reason.is_failure else None for reason in reasons]
        refused = self._subscriptions.record_suback(packet_id, refusals, time.monotonic())
        for name in refused:
            log.error("the broker refuses %s the subscription %s; check its access list", self._config.login_text, name)
        if refused and self.connected_at:  # before that, Connected carries the refused filters
            self._state.emit(SubscriptionDenied(tuple(refused)))
        # Emit `Connected` now, before any retained messages that arrived in the same read.
        self._sync_subscriptions()

    def _on_message(self, client: paho.Client, userdata: Any, message: paho.MQTTMessage) -> None:
        try:
            topic = message.topic
        except UnicodeDecodeError:
            log.warning("message dropped: its topic is not UTF-8")
            return
        self._on_received(Received(topic, bytes(message.payload), message.retain))

    def _on_received(self, message: Received) -> None:
        self._has_new_messages = True
        if (claim := self._options.claim) is not None and message.topic == claim.topic:
            if claim.is_superseded_by(message.payload):
                explanation = (
                    f"another {self._options.name!r} has connected, and the newer one stays; "
                    "give each machine a name of its own"
                )
                self._record_end("taken_over", f"{self._address}: {explanation}")
            return
        self._state.emit(message)

    def _on_publish(
        self, client: paho.Client, userdata: Any, packet_id: int, reason: ReasonCode, properties: Any
    ) -> None:
        if reason.is_failure:
            message = next((queued for info, queued in self._unacknowledged if info.mid == packet_id), None)
            if message is not None and message.on_puback is not None:
                message.refusal = str(reason)  # its sender reports this
                return
            topic = "?" if message is None else message.topic
            if str(reason) == "Not authorized":
                log.error("the broker refuses the message on %s: %s; check its access list", topic, reason)
            else:
                log.warning(
                    "the broker could not deliver the message on %s: %s; "
                    "it may be overloaded, or have a node that is down",
                    topic,
                    reason,
                )

    def _on_disconnect(
        self, client: paho.Client, userdata: Any, flags: Any, reason: ReasonCode, properties: Any
    ) -> None:
        if getattr(flags, "is_disconnect_packet_from_server", False):
            self._client.closed_by_broker = True
            self._record_end("lost", f"{self._address} closed the connection: {reason}")
        else:
            self._disconnect_reason = str(reason)
