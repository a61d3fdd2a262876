"""One MQTT connection. Only this module and `paho_client` know paho.

Reading: a complete message is handed to the line, and nothing more is read before that returns. While a handler blocks, the broker holds or drops
later messages, and this side keeps one read.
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
from typing import Any, Final, NamedTuple

import paho.mqtt.client as paho
from paho.mqtt.enums import CallbackAPIVersion, MQTTErrorCode, MQTTProtocolVersion
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties
from paho.mqtt.reasoncodes import ReasonCode

from fog_common.bus.access import MQTT_MAX_PAYLOAD, password, payload_limit
from fog_common.bus.backoff import Ending
from fog_common.bus.base import BrokerConfig, Connected, Denied, Received, Will
from fog_common.bus.keepalive import MAX_IDLE_S, Keepalive, NatTimeout
from fog_common.bus.paho_client import CONNECT_S, LONGEST_READ, PahoClient, PlainClient, client_class, drained_close, limit_unsent, opened
from fog_common.bus.send_queue import Queued
from fog_common.bus.shared_state import BusLine, SoleSeat
from fog_common.bus.subscriptions import Subscriptions
from fog_common.bus.tcp_info import TcpInfo, tcp_info
from fog_common.bus.tls import check_plain_text, refusal, says_revoked, speaks_tls, tls_context
from fog_common.errors import ConfigError

log = logging.getLogger(__name__)

MAX_INCOMING: Final = 8 * 1024 * 1024
"""Largest packet that is accepted, in bytes; an MQTT 5 broker is told this limit and keeps larger packets."""
WINDOW: Final = 32
"""QoS 1 messages that may be unacknowledged; fewer if the broker's limit is lower."""
FILTERS_PER_PACKET: Final = 8
AHEAD_S: Final = 0.5
"""What the link sends in this time is given to paho at once, and half as much may wait in the kernel. The rest stays in our queue, where control
messages overtake it."""
MIN_AHEAD_BYTES: Final = 32 * 1024
MAX_AHEAD_BYTES: Final = 512 * 1024
READ_BATCH: Final = 8
"""Reads between two looks at the messages that wait to be sent."""
TICK_MS: Final = 1000
"""Longest wait between two checks of the keepalive."""
CHECK_S: Final = 0.25
"""Shortest time between them."""
CLOSE_S: Final = 2.0
"""Time that close() gives the queue to drain."""
DEAF_S: Final = 30.0
"""Time after which a connection whose subscriptions were all refused is made anew, because the access list may have been corrected."""

V5, V311 = MQTTProtocolVersion.MQTTv5, MQTTProtocolVersion.MQTTv311


class ConnectionEnd(NamedTuple):
    """The end of a connection. version: the broker probably does not speak this version of MQTT. credentials: see Disconnected.refused."""

    ending: Ending
    why: str
    version: bool = False
    credentials: bool = False
    revoked: bool = False
    """See Disconnected.revoked."""
    login: bool = False
    """The user was refused, as it will be by the other nodes of a cluster; RabbitMQ takes 3 s for each refusal."""
    planned: bool = False
    """This side has disconnected in order to connect anew at once."""


@dataclass(slots=True)
class ConnectionOptions:
    """Options of all connections of one bus. ConfigError if a file cannot be read, or plain text is not allowed."""

    config: BrokerConfig
    name: str
    """Beginning of the client id."""
    will: Will | None
    seat: SoleSeat | None
    gather_s: float = 0.0
    """Pause after a read that needs no answer, so that a stream of small messages is read in batches. A message to send ends it."""
    client_id: str = field(init=False)
    password: str | None = field(init=False)
    keepalive_s: int = field(init=False)
    """At first that of `config`."""
    nat: NatTimeout = field(default_factory=NatTimeout)

    def __post_init__(self) -> None:
        self.keepalive_s = self.config.keepalive_s
        self.renew_id()
        check_plain_text(self.config)
        self.password = password(self.config)
        tls_context(self.config)

    def renew_id(self) -> None:
        """Connect under another id from now on."""
        self.client_id = f"{self.name}-{secrets.token_hex(8)}"


@dataclass(slots=True)
class Leave:
    """The wish to close the connection for good."""

    asked: threading.Event = field(default_factory=threading.Event)
    farewell: Will | None = None
    """The last message."""


class MqttConnection:
    """One connection, from the attempt to its end. Runs on the bus's thread only, except for `send_here`."""

    def __init__(
        self,
        options: ConnectionOptions,
        line: BusLine,
        leave: Leave,
        version: MQTTProtocolVersion,
        endpoint: BrokerConfig,
        reach_s: float | None,
        idle_before_s: float,
    ) -> None:
        """endpoint: the broker, or one node of its cluster. reach_s: a shorter timeout of TCP. idle_before_s: that of the connection that has just failed."""
        self._idle_before_s = idle_before_s
        self._config, self._reach_s = endpoint, reach_s
        self._options, self._line, self._leave, self.version = options, line, leave, version
        self.answered_connect = False
        self.up_at = 0.0
        self._end: ConnectionEnd | None = None
        self._reason = "no reason given"
        self._window = WINDOW
        self._subscriptions = Subscriptions()
        self._deaf = False
        self._unacknowledged: deque[tuple[paho.MQTTMessageInfo, Queued]] = deque()
        self._close_by = 0.0
        self._where = self._config.where
        self._asked_keepalive_s = options.keepalive_s
        self._broker_keepalive_s: int | None = None
        """Set if the broker has announced one."""
        self.keepalive = Keepalive(time.monotonic(), MAX_IDLE_S, CONNECT_S)
        self._ahead_bytes = MAX_AHEAD_BYTES
        self._client = self._make()
        self._turn = threading.Lock()
        """The bus's thread holds it except while it polls."""
        self._turn.acquire()

    def send_here(self) -> bool:
        """Write the waiting messages on the calling thread, if the bus's thread polls. False: that thread has work left, and must be woken."""
        if not self._turn.acquire(blocking=False):
            return False
        try:
            client = self._client
            if not self.up_at or client.socket() is None or client.want_write():
                return False
            return not (self._feed() or client.want_write() or client.socket() is None or self._line.up_throttle.bytes_per_s)
        finally:
            self._turn.release()

    def unacknowledged(self) -> list[Queued]:
        return [queued for _, queued in self._unacknowledged]

    @property
    def hung_up(self) -> bool:
        """Whether the broker closed the connection."""
        return self._client.hung_up

    def _make(self) -> PlainClient:
        options, config = self._options, self._config
        client = client_class()(
            CallbackAPIVersion.VERSION2,
            client_id=options.client_id,
            clean_session=None if self.version == V5 else True,
            protocol=self.version,
            reconnect_on_failure=False,
        )
        client.max_inflight_messages_set(0)  # the window is ours
        if config.username:
            client.username_pw_set(config.username, options.password)
        if (will := options.will) is not None:
            client.will_set(will.topic, will.payload, will.qos, will.retain)
        client.connect_timeout = self._reach_s or CONNECT_S
        client.on_connect = self._on_connect
        client.on_disconnect = self._on_disconnect
        client.on_message = self._on_message
        client.on_publish = self._on_publish
        client.on_subscribe = self._on_subscribe
        client.on_socket_open = opened
        client.on_socket_close = self._on_socket_close
        client.on_socket_register_write = lambda *_: None  # otherwise publish() writes at once, within paho's own calls
        return client

    def run(self) -> ConnectionEnd | None:
        """Run until the connection ends; None if this side closed it."""
        config, client = self._config, self._client
        properties = None
        if self.version == V5:
            properties = Properties(PacketTypes.CONNECT)  # type: ignore[no-untyped-call]
            properties.MaximumPacketSize = MAX_INCOMING
        try:
            if (context := tls_context(config)) is not None:
                client.tls_set_context(context)
            client.connect_async(config.host, config.port, self._asked_keepalive_s, clean_start=True, properties=properties)
            client.reconnect()
        except ConfigError as error:
            return ConnectionEnd("refused", str(error), credentials=True)
        except (OSError, ValueError) as error:
            if words := refusal(error, config):
                return ConnectionEnd("refused", f"{self._where} {words}", credentials=True)
            if config.has_tls and isinstance(error, ssl.SSLError | ConnectionResetError):
                why = getattr(error, "reason", None) or error.strerror
                return ConnectionEnd("refused", f"{self._where} ends the TLS handshake ({why}); is broker.port that of a listener with TLS?")
            no_link = not client.reached and isinstance(error, OSError) and error.errno not in (errno.ECONNREFUSED, errno.ECONNRESET)
            return ConnectionEnd("no_link" if no_link else "unreachable", f"cannot reach {self._where}: {getattr(error, 'strerror', None) or error}")
        try:
            limit_unsent(client.socket(), self._ahead_bytes // 2)
            return self._loop(time.monotonic() + CONNECT_S)
        finally:
            if (sock := client.socket()) is not None:
                self._measure(time.monotonic(), sock)
                sock.close()
            self._line.meter.closed()

    def _loop(self, connack_by: float) -> ConnectionEnd | None:
        bell, client = self._line.bell, self._client
        poll, polled, check_at = select.poll(), -1, 0.0
        poll.register(bell, select.POLLIN)
        while True:
            now = time.monotonic()
            if self._leave.asked.is_set() and self._closed(now):
                return None
            if self.answered_connect and self._end is None:
                self._renew()
            if self._deaf and now >= self.up_at + DEAF_S:
                self._ended(ConnectionEnd("lost", f"{self._where} refuses {self._config.login} every subscription"))
            if now >= check_at:
                self._check(now)
                check_at = now + CHECK_S
            if client.want_write():
                client.loop_write()
            more = self.up_at > 0 and not client.want_write() and self._feed()
            sock = client.socket()
            if sock is None or self._end is not None:
                return self._end or self._lost()
            if not self.answered_connect and now >= connack_by:
                return self._unanswered("accepts connections but does not answer as an MQTT broker")
            waiting = client.want_write()
            if polled != sock.fileno():
                polled = sock.fileno()
                poll.register(polled, select.POLLIN)
            read_pause_s, write_pause_s = self._line.down_throttle.wait_s(now), self._line.up_throttle.wait_s(now)
            poll.modify(polled, (0 if read_pause_s else select.POLLIN) | (select.POLLOUT if waiting else 0))
            buffered = not read_pause_s and isinstance(sock, ssl.SSLSocket) and sock.pending() > 0
            gathers = not read_pause_s and client.gather()
            timeout_ms: float = 0 if buffered or more else TICK_MS if self.up_at else TICK_MS // 10
            if read_pause_s or write_pause_s:
                timeout_ms = min(timeout_ms, *(1000 * pause_s for pause_s in (read_pause_s, write_pause_s) if pause_s))
            self._turn.release()
            try:
                ready = dict(poll.poll(timeout_ms))
            finally:
                self._turn.acquire()
            if client.socket() is None:
                continue
            if bell.fileno() in ready:
                bell.answer()
            if buffered or gathers or ready.get(polled, 0) & ~select.POLLOUT:  # on a slow link, a part of a packet shows that it lives
                self._read()
                if self._options.gather_s and self.up_at and not (client.want_write() or client.amid_packet or self._line.queued_bytes):
                    bell.wait(self._options.gather_s)

    def _check(self, now: float) -> None:
        """Measure the link, fit the buffers to its rate, and ping or give up if that is due."""
        client, options = self._client, self._options
        if (sock := client.socket()) is None:
            return
        info = self._measure(now, sock)
        if (bytes_per_s := self._line.meter.stats.up_bytes_per_s) is not None:
            ahead_bytes = min(MAX_AHEAD_BYTES, max(MIN_AHEAD_BYTES, int(bytes_per_s * AHEAD_S)))
            if ahead_bytes != self._ahead_bytes:
                self._ahead_bytes = ahead_bytes
                limit_unsent(sock, ahead_bytes // 2)
        if not isinstance(client, PahoClient):
            client.loop_misc()
            return
        if not self.answered_connect:
            return
        if options.keepalive_s > self._asked_keepalive_s and self._broker_keepalive_s is None and self._drained():
            # The broker would end a connection that is silent for longer than it was told.
            self._ended(ConnectionEnd("lost", f"connecting anew with a keepalive of {options.keepalive_s} s", planned=True))
            self._disconnect()
            return
        self.keepalive.interval_s = min(self._keepalive_s or MAX_IDLE_S, options.nat.max_idle_s(now))
        verdict = self.keepalive.check(now, info, client.amid_packet)
        if verdict == "ping":
            client.ping()
        elif verdict == "dead":
            self._ended(ConnectionEnd("lost", f"connection to {self._where} lost: no answer for {now - self.keepalive.alive_at:.0f} s"))

    @property
    def _keepalive_s(self) -> int:
        return min(self._asked_keepalive_s, self._options.keepalive_s) if self._broker_keepalive_s is None else self._broker_keepalive_s

    def _measure(self, now: float, sock: Any) -> TcpInfo | None:
        line, client = self._line, self._client
        if (info := tcp_info(sock)) is not None:
            receiving = isinstance(client, PahoClient) and client.amid_packet and line.down_throttle.bytes_per_s is None
            line.meter.sample(now, info, receiving)
        return info

    def _read(self) -> None:
        client, throttle = self._client, self._line.down_throttle
        bytes_per_s, before = throttle.bytes_per_s, client.read_bytes
        try:
            if bytes_per_s:
                client.read(self._on_received, min(LONGEST_READ, max(1024, int(bytes_per_s * CHECK_S))))
            else:
                for _ in range(READ_BATCH):
                    if not client.read(self._on_received):
                        break
        finally:
            self._line.end_read()
        if client.read_bytes > before:
            now = time.monotonic()
            self.keepalive.received(now)
            throttle.spend(now, client.read_bytes - before)
        while self._unacknowledged and self._unacknowledged[0][0].rc == 0 and self._unacknowledged[0][0].is_published():
            _, queued = self._unacknowledged.popleft()
            self._line.acknowledged(queued)

    def _lost(self) -> ConnectionEnd:
        """The end of a connection that the broker closed without a reason (mosquitto 2.0 gives none even under MQTT 5)."""
        if words := refusal(self._client.fault, self._config):
            # only here, after the handshake: anybody on the way could forge an alert during it
            return ConnectionEnd("refused", f"{self._where} {words}", credentials=True, revoked=says_revoked(self._client.fault))
        if not self.answered_connect:
            return self._unanswered("closed the connection instead of answering")
        if not self._client.hung_up:
            return ConnectionEnd("lost", f"connection to {self._where} lost: {self._client.fault or self._reason}")
        return ConnectionEnd("lost", f"{self._where} closed the connection")

    def _unanswered(self, what: str) -> ConnectionEnd:
        """The end of a connection without a CONNACK."""
        if not self._config.has_tls and speaks_tls(self._config, CONNECT_S / 4):
            hint = "speaks TLS: name its CA file (broker.tls_ca), or the port of its listener without TLS"
            return ConnectionEnd("refused", f"{self._where} {hint}")
        return ConnectionEnd("refused", f"{self._where} {what}", True)

    def _ended(self, end: ConnectionEnd) -> None:
        """Keep the first reason."""
        self._end = self._end or end

    def _renew(self) -> None:
        """Send the changes of subscriptions; emit Connected when all are confirmed."""
        line, client, subscriptions = self._line, self._client, self._subscriptions
        line.again(subscriptions.due(time.monotonic()))
        while batch := line.changes(FILTERS_PER_PACKET):
            if batch[0][1] is None:
                client.unsubscribe([name for name, _ in batch])
            else:
                _, mid = client.subscribe([(name, qos) for name, qos in batch if qos is not None])
                if mid is not None:
                    subscriptions.sent(mid, batch)
        if subscriptions.settled and not self.up_at:
            line.opened()
            self.up_at = time.monotonic()
            self._measure(self.up_at, client.socket())
            line.meter.connected(self.up_at)
            if (seat := self._options.seat) is not None:
                line.publish(seat.topic, seat.claim, 1, False)
            refused = tuple(name for name in subscriptions.refused if seat is None or name != seat.topic)
            self._deaf = subscriptions.barred
            barred = self._deaf and bool(self._config.tls_cert)  # a barred password is refused at the login
            line.emit(Connected(0 if line.max_payload == MQTT_MAX_PAYLOAD else line.max_payload, refused, barred))

    def _feed(self) -> bool:
        """Hand messages to paho, as many as AHEAD_S and the cap allow, and write them. True if more could be sent at once."""
        line, client, ahead = self._line, self._client, 0
        throttle, now = line.up_throttle, time.monotonic()
        while ahead < self._ahead_bytes and (queued := line.take(self._window - len(self._unacknowledged), not throttle.wait_s(now))) is not None:
            if len(queued.payload) > line.max_payload:  # queued before the broker announced its limit
                line.forget(queued, f"over the broker's limit of {line.max_payload} B")
                continue
            ahead += len(queued.payload) + 64
            if not queued.qos:
                throttle.spend(now, len(queued.topic) + len(queued.payload))
                client.publish_once(queued.topic, queued.payload, queued.retain)
                continue
            info = client.publish(queued.topic, queued.payload, queued.qos, queued.retain)
            while info.rc == MQTTErrorCode.MQTT_ERR_QUEUE_SIZE:  # the next packet id is still in use
                info = client.publish(queued.topic, queued.payload, queued.qos, queued.retain)
            self._unacknowledged.append((info, queued))
        if ahead:
            self.keepalive.sent(now)
            client.loop_write()
        return not client.want_write() and line.more(self._window - len(self._unacknowledged), not throttle.wait_s(now))

    def _closed(self, now: float) -> bool:
        """Drain the queue, publish the farewell, disconnect. True when that is done, or its time is up."""
        line, farewell = self._line, self._leave.farewell
        if not self._close_by:
            self._close_by = now + CLOSE_S
            if farewell is not None and self.up_at:
                line.publish(farewell.topic, farewell.payload, farewell.qos, farewell.retain)
        if not self.up_at or self._drained():
            self._disconnect()
            return True
        return now >= self._close_by  # if the farewell does not arrive, the broker publishes the will

    def _drained(self) -> bool:
        return not self._line.more(1) and not self._unacknowledged and not self._client.want_write()

    def _disconnect(self) -> None:
        """Say DISCONNECT, so that the broker publishes no will."""
        client = self._client
        client.on_socket_close = drained_close
        if self.answered_connect and (sock := client.socket()) is not None:
            self._measure(time.monotonic(), sock)
            client.disconnect()
            client.loop_write()

    # -- paho's callbacks: none may raise --------------------------------------------------

    def _on_connect(self, client: paho.Client, userdata: Any, flags: Any, reason: ReasonCode, properties: Properties | None) -> None:
        options, line = self._options, self._line
        if reason.is_failure:
            if str(reason) == "Unsupported protocol version":
                self._ended(ConnectionEnd("refused", f"{self._where} refuses {'MQTT 5' if self.version == V5 else 'MQTT 3.1.1'}", True))
            else:
                denied = str(reason) in ("Not authorized", "Bad user name or password")
                hint = "; check broker.username and broker.password" if denied and not self._config.tls_cert else ""
                self._ended(ConnectionEnd("refused", f"{self._where} refuses {self._config.login}: {reason}{hint}", credentials=denied, login=denied))
            return
        self.answered_connect = True
        if options.seat is not None:
            options.seat.opened()
        options.nat.reconnected_at_once(time.monotonic(), self._idle_before_s)
        self._broker_keepalive_s = getattr(properties, "ServerKeepAlive", None)
        self._client.adopt_keepalive(self._keepalive_s)
        self.keepalive = Keepalive(time.monotonic(), self._keepalive_s or MAX_IDLE_S, self._keepalive_s or MAX_IDLE_S)
        self._window = max(1, min(WINDOW, getattr(properties, "ReceiveMaximum", WINDOW)))
        line.max_payload = payload_limit(self._config, getattr(properties, "MaximumPacketSize", None))
        line.renew()

    def _on_socket_close(self, client: paho.Client, userdata: Any, sock: Any) -> None:
        self._measure(time.monotonic(), sock)

    def _on_subscribe(self, client: paho.Client, userdata: Any, mid: int, reasons: list[ReasonCode], properties: Any) -> None:
        refusals = [str(reason) == "Not authorized" if reason.is_failure else None for reason in reasons]
        refused = self._subscriptions.answered(mid, refusals, time.monotonic())
        for name in refused:
            log.error("the broker refuses %s the subscription %s; check its access list", self._config.login, name)
        if refused and self.up_at:  # before that, Connected carries the refused filters
            self._line.emit(Denied(tuple(refused)))
        self._renew()  # Connected precedes the retained messages of the same read

    def _on_message(self, client: paho.Client, userdata: Any, message: paho.MQTTMessage) -> None:
        try:
            topic = message.topic
        except UnicodeDecodeError:
            log.warning("message dropped: its topic is not UTF-8")
            return
        self._on_received(Received(topic, bytes(message.payload), message.retain))

    def _on_received(self, message: Received) -> None:
        if (seat := self._options.seat) is not None and message.topic == seat.topic:
            if seat.lost_to(message.payload):
                twin = f"another {self._options.name!r} has connected, and the newer one stays; give each machine a name of its own"
                self._ended(ConnectionEnd("taken_over", f"{self._where}: {twin}"))
            return
        self._line.emit(message)

    def _on_publish(self, client: paho.Client, userdata: Any, mid: int, reason: ReasonCode, properties: Any) -> None:
        if reason.is_failure:
            topic = next((queued.topic for info, queued in self._unacknowledged if info.mid == mid), "?")
            if str(reason) == "Not authorized":
                log.error("the broker refuses the message on %s: %s; check its access list", topic, reason)
            else:
                log.warning("the broker could not deliver the message on %s: %s; it may be overloaded, or have a node that is down", topic, reason)

    def _on_disconnect(self, client: paho.Client, userdata: Any, flags: Any, reason: ReasonCode, properties: Any) -> None:
        if getattr(flags, "is_disconnect_packet_from_server", False):
            self._client.hung_up = True
            self._ended(ConnectionEnd("lost", f"{self._where} closed the connection: {reason}"))
        else:
            self._reason = str(reason)
