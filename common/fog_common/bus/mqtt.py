"""MqttBus: one MQTT connection on a thread of its own.

The thread owns the connection; other threads put messages into a bounded queue and ring. Every attempt makes a new paho
client, so that no state carries over: sessions are clean, subscriptions are renewed, waiting messages lie in our queue.
Client ids are random, and new ones after the broker closed a connection: nobody can keep a client away by presenting its id.
All nodes of a cluster are tried before the bus waits, or reports that it cannot connect.
MQTT 5 is tried first, 3.1.1 when the broker does not speak it. A handler's exception never ends the thread.
"""

from __future__ import annotations

import logging
import secrets
import threading
import time
from collections import deque
from typing import Final

from fog_common.bus.access import payload_limit
from fog_common.bus.backoff import Backoff
from fog_common.bus.base import BrokerConfig, Disconnected, LinkStats, OnEvent, Will
from fog_common.bus.connection import CLOSE_S, V5, V311, ConnectionEnd, ConnectionOptions, Leave, MqttConnection
from fog_common.bus.paho_client import CONNECT_S
from fog_common.bus.send_queue import MAX_BYTES, MAX_CONTROL, SendQueue
from fog_common.bus.shared_state import BusLine, SoleSeat

log = logging.getLogger(__name__)

FAILOVER_S: Final = 2.0
"""Time that a node of a cluster gets to accept TCP before the next is tried. If none does, each gets the full time: the link may be slow."""
RETRY_S: Final = 3.5
"""Time that TCP gets while the link is down. The kernel repeats a SYN after 1, 3 and 7 s, so a longer attempt would be slow to notice the link's
return. Every fourth attempt still gets the full time."""
LOG_EVERY_S: Final = 60.0
"""Time between two lines about a link that stays down."""


class MqttBus:
    """See fog_common.bus.base.Bus. ConfigError from the constructor, as of ConnectionOptions.

    name: begins the client id, for people who read the broker's log. seat: topic of a SoleSeat, for a program of which one may be connected.
    gather_s: see ConnectionOptions.
    """

    def __init__(
        self,
        config: BrokerConfig,
        name: str,
        on_event: OnEvent,
        will: Will | None = None,
        *,
        seat: str = "",
        gather_s: float = 0.0,
        backoff: Backoff | None = None,
        max_control: int = MAX_CONTROL,
        max_bytes: int = MAX_BYTES,
    ) -> None:
        self._options = ConnectionOptions(config, name, will, SoleSeat(seat, secrets.token_hex(16)) if seat else None, gather_s)
        self.line = BusLine(on_event, SendQueue(max_control, max_bytes), payload_limit(config))
        self.leave = Leave()
        self._backoff = backoff or Backoff()
        self._thread = threading.Thread(target=self._run, name=f"mqtt {name}", daemon=True)
        self._closing_lock = threading.Lock()
        self._started = False
        self._connection: MqttConnection | None = None
        if seat:
            self.subscribe(seat, qos=1)

    @property
    def client_id(self) -> str:
        return self._options.client_id

    @property
    def queued_bytes(self) -> int:
        """Payload bytes that wait to be sent, or to be acknowledged (QoS 1)."""
        return self.line.queued_bytes

    @property
    def dropped(self) -> int:
        """Messages dropped instead of sent."""
        return self.line.dropped

    @property
    def stats(self) -> LinkStats:
        return self.line.meter.stats

    def set_keepalive(self, seconds: int) -> None:
        self._options.keepalive_s = seconds
        self.line.bell.ring()

    def cap(self, bytes_per_s: float | None) -> None:
        """Send and receive at most so many IP bytes a second each; None lifts the cap. Messages with QoS 1 are sent regardless."""
        self.line.up_throttle.bytes_per_s = self.line.down_throttle.bytes_per_s = bytes_per_s
        self.line.bell.ring()

    def start(self) -> None:
        if not self._started and not self.leave.asked.is_set():
            self._started = True
            self._thread.start()

    def subscribe(self, *filters: str, qos: int = 0) -> None:
        self.line.subscribe(filters, qos)

    def unsubscribe(self, *filters: str) -> None:
        self.line.unsubscribe(filters)

    def publish(self, topic: str, payload: bytes | bytearray | memoryview, qos: int = 0, retain: bool = False) -> None:
        """See Bus.publish. ValueError also for a topic over 512 characters."""
        self.line.publish(topic, payload, qos, retain)
        self.flush()

    def queue(self, topic: str, payload: bytes | bytearray, copy: bool = True) -> None:
        """As `publish` with QoS 0, but the message may wait for `flush`: several of them wake the bus's thread once."""
        self.line.publish(topic, payload, 0, False, copy)

    def flush(self, here: bool = False) -> None:
        """here: write on this thread as far as that needs no waiting; waking the bus's thread takes longer than a small message."""
        if threading.get_ident() == self._thread.ident:  # that thread looks at the queue after each handler
            return
        if not (here and self._connection is not None and self._connection.send_here()):
            self.line.bell.ring()

    def close(self, farewell: Will | None = None) -> None:
        with self._closing_lock:
            if not self.leave.asked.is_set():
                self.leave.farewell = farewell
                self.leave.asked.set()
                if not self._started:
                    self.line.bell.close()
        self.line.bell.ring()
        if self._started and threading.current_thread() is not self._thread:
            self._thread.join(CLOSE_S + CONNECT_S)

    def _run(self) -> None:
        version, up = V5, False
        endpoints = deque(self._options.config.endpoints)
        endpoints.rotate(secrets.randbelow(len(endpoints)))
        failures: list[ConnectionEnd] = []  # of the endpoints that were tried since the last wait
        hurried = len(endpoints) > 1
        unanswered, log_at = 0, 0.0  # rounds of attempts in a row that found no link
        stood_s = 0.0
        idle_before_s = 0.0  # the silence after which the last connection failed
        while not self.leave.asked.is_set():
            reach_s = FAILOVER_S if hurried else RETRY_S if unanswered % 4 != 3 and (unanswered or stood_s) else None
            connection = self._connection = MqttConnection(self._options, self.line, self.leave, version, endpoints[0], reach_s, idle_before_s)
            try:
                end = connection.run()
            except Exception as error:  # a bug, here or in paho, must not end the thread
                log.exception("connection failed in an unexpected way")
                end = ConnectionEnd("lost", f"unexpected {type(error).__name__}: {error}")
            up = connection.up_at > 0
            self.line.lost(connection.unacknowledged())
            if end is None or self.leave.asked.is_set():
                break
            if end.planned:
                self.line.emit(Disconnected(end.why))
                up, idle_before_s = False, 0.0
                continue
            idle_before_s = connection.keepalive.idle_before_s if up else 0.0
            if up:
                self.line.meter.lost(connection.keepalive.alive_at, end.why)
            if end.version and version == V5:
                log.info("no MQTT 5 here (%s), trying 3.1.1", end.why)
                version = V311
                continue
            if not connection.answered_connect:
                version = V5  # the broker may be another one by now
            if connection.hung_up:  # perhaps another client presented this id
                self._options.renew_id()
            endpoints.rotate()
            if not up:
                failures.append(end)
                if len(failures) < len(endpoints) and not end.login:
                    log.info("%s; trying the next node of the broker", end.why)
                    continue
                end = max(failures, key=lambda each: (each.revoked, each.credentials, each.ending == "refused"))
            failures, hurried = [], up and len(endpoints) > 1
            stood_s, up = time.monotonic() - connection.up_at if up else 0.0, False
            wait_s = self._backoff.wait_s(end.ending, stood_s)
            unanswered = unanswered + 1 if end.ending == "no_link" else 0
            if unanswered <= 1 or time.monotonic() >= log_at:
                log_at = time.monotonic() + LOG_EVERY_S
                what = f"connection lost after {stood_s:.0f} s" if stood_s else "no connection"
                log.warning("%s: %s; next attempt in %.1f s", what, end.why, wait_s)
            self.line.emit(Disconnected(end.why, end.credentials, end.revoked))
            self.leave.asked.wait(wait_s)
        if up:
            self.line.emit(Disconnected("closed"))
        self.line.bell.close()
