"""A plain MQTT client with good credentials that says whatever it is told, and keeps what it hears."""

from __future__ import annotations

import secrets
import threading
import time
from collections.abc import Callable, Sequence
from types import TracebackType
from typing import Final, NamedTuple, Self

import paho.mqtt.client as paho
from paho.mqtt.enums import CallbackAPIVersion
from paho.mqtt.reasoncodes import ReasonCode

from bench.wiretap import Wiretap
from fog_common.bus.base import BrokerConfig

PATIENCE_S: Final = 30.0


class Heard(NamedTuple):
    topic: str
    payload: bytes


class Someone:
    """Connected when it is made; QoS 1 out, so that what `say` returned from lies in the queues of all who hear it."""

    def __init__(
        self, broker: BrokerConfig, user: str, password: str, client_id: str = "", filters: Sequence[str] = (), absent: bool = False
    ) -> None:
        """absent: the broker keeps a session, and messages with QoS 1, while this client is away."""
        self.user = user
        self.heard: list[Heard] = []
        self._wiretap = Wiretap()
        self.refused = ""
        """Reason for which the broker does not take the connection."""
        self._news = threading.Condition()
        self._filters = filters
        self._ready = False
        self._qos = int(absent)
        self._client = paho.Client(
            CallbackAPIVersion.VERSION2, client_id or f"attacker-{user}-{secrets.token_hex(4)}", not absent, reconnect_on_failure=False
        )
        self._client.username_pw_set(user, password)
        self._client.on_connect = self._connected
        self._client.on_subscribe = lambda *_: self._is_ready()
        self._client.on_message = self._message
        self._client.on_disconnect = self._disconnected
        self._client.connect(broker.host, broker.port)
        self._client.loop_start()
        self._wait(lambda: self._ready or bool(self.refused), "a connection")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self.close()

    def close(self) -> None:
        self._client.disconnect()
        self._client.loop_stop()

    @property
    def connected(self) -> bool:
        return bool(self._client.is_connected())

    def say(self, topic: str, *payloads: bytes, retain: bool = False) -> None:
        """Publish, and wait until the broker has taken all; what it refuses is lost, as is all after the end of the connection."""
        for begin in range(0, len(payloads), 100):
            for sent in [self._client.publish(topic, payload, 1, retain) for payload in payloads[begin : begin + 100]]:
                while self.connected and not sent.is_published():
                    sent.wait_for_publish(0.5)

    def first(self, what: str, where: Callable[[Heard], bool], after: int = 0) -> Heard:
        """The first message for which `where` holds, behind that number of messages; waits for it."""
        seen = after

        def found() -> bool:
            nonlocal seen
            while seen < len(self.heard):
                if where(self.heard[seen]):
                    return True
                seen += 1
            return False

        self._wait(found, what)
        return self.heard[seen]

    # -- the connection's thread -----------------------------------------------------------------

    def _connected(self, client: paho.Client, data: object, flags: object, reason: ReasonCode, properties: object) -> None:
        if reason.is_failure:
            with self._news:
                self.refused = str(reason)
                self._news.notify_all()
        elif self._filters:
            client.subscribe([(each, self._qos) for each in self._filters])
        else:
            self._is_ready()

    def _is_ready(self) -> None:
        with self._news:
            self._ready = True
            self._news.notify_all()

    def _message(self, client: paho.Client, data: object, message: paho.MQTTMessage) -> None:
        with self._news:
            self.heard.append(Heard(message.topic, self._wiretap.plain(message.topic, bytes(message.payload))))
            self._news.notify_all()

    def _disconnected(self, client: paho.Client, data: object, flags: object, reason: ReasonCode, properties: object) -> None:
        with self._news:
            self.refused = self.refused or str(reason)
            self._news.notify_all()

    def _wait(self, good: Callable[[], bool], what: str) -> None:
        until = time.monotonic() + PATIENCE_S
        with self._news:
            while not good():
                if (left := until - time.monotonic()) <= 0:
                    raise TimeoutError(f"{self.user} waited {PATIENCE_S:.0f} s for {what}; it heard {len(self.heard)} messages {self.refused}")
                self._news.wait(left)
