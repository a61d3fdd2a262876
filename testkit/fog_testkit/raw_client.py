"""A plain MQTT client with which tests publish any payload to their local broker, and record what they receive."""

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

from fog_common.bus.base import BrokerConfig
from fog_testkit.wiretap import Wiretap

TIMEOUT_S: Final = 30.0


class CapturedMessage(NamedTuple):
    topic: str
    payload: bytes


class RawMqttClient:
    """A client that connects when it is created, and keeps all received messages in `captured`.

    It publishes with QoS 1, so the broker has queued the messages for all subscribers when `publish` returns.
    Heartbeats that arrive compressed are stored in their full form.
    """

    def __init__(
        self,
        broker: BrokerConfig,
        user: str,
        password: str,
        client_id: str = "",
        filters: Sequence[str] = (),
        persistent_session: bool = False,
    ) -> None:
        """With `persistent_session`, the broker keeps this client's session and QoS 1 messages while it is away."""
        self.user = user
        self.captured: list[CapturedMessage] = []
        self._wiretap = Wiretap()
        self.refusal_reason = ""
        """Why the connection was refused or has ended. It is empty until then."""
        self._changed = threading.Condition()
        self._filters = filters
        self._ready = False
        self._qos = int(persistent_session)
        self._client = paho.Client(
            CallbackAPIVersion.VERSION2,
            client_id or f"attacker-{user}-{secrets.token_hex(4)}",
            not persistent_session,
            reconnect_on_failure=False,
        )
        self._client.username_pw_set(user, password)
        self._client.on_connect = self._on_connect
        self._client.on_subscribe = lambda *_: self._set_ready()
        self._client.on_message = self._on_message
        self._client.on_disconnect = self._on_disconnect
        self._client.connect(broker.host, broker.port)
        self._client.loop_start()
        self._wait(lambda: self._ready or bool(self.refusal_reason), "a connection")

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        self._client.disconnect()
        self._client.loop_stop()

    @property
    def connected(self) -> bool:
        return bool(self._client.is_connected())

    def publish(self, topic: str, *payloads: bytes, retain: bool = False) -> None:
        """Publish the payloads, and wait until the broker has acknowledged them.

        Those that it refuses are lost without an error, as are all after the connection has ended.
        """
        for start in range(0, len(payloads), 100):
            batch = payloads[start : start + 100]
            publications = [self._client.publish(topic, payload, 1, retain) for payload in batch]
            for publication in publications:
                while self.connected and not publication.is_published():
                    publication.wait_for_publish(0.5)

    def wait_for_message(
        self, description: str, matches: Callable[[CapturedMessage], bool], after: int = 0
    ) -> CapturedMessage:
        """Wait for and return the first message that matches, skipping the first `after` captured ones."""
        position = after

        def has_match() -> bool:
            nonlocal position
            while position < len(self.captured):
                if matches(self.captured[position]):
                    return True
                position += 1
            return False

        self._wait(has_match, description)
        return self.captured[position]

    # -- the connection's thread -----------------------------------------------------------------

    def _on_connect(
        self, client: paho.Client, data: object, flags: object, reason: ReasonCode, properties: object
    ) -> None:
        if reason.is_failure:
            with self._changed:
                self.refusal_reason = str(reason)
                self._changed.notify_all()
        elif self._filters:
            client.subscribe([(topic_filter, self._qos) for topic_filter in self._filters])
        else:
            self._set_ready()

    def _set_ready(self) -> None:
        with self._changed:
            self._ready = True
            self._changed.notify_all()

    def _on_message(self, client: paho.Client, data: object, message: paho.MQTTMessage) -> None:
        with self._changed:
            self.captured.append(
                CapturedMessage(message.topic, self._wiretap.expand(message.topic, bytes(message.payload)))
            )
            self._changed.notify_all()

    def _on_disconnect(
        self, client: paho.Client, data: object, flags: object, reason: ReasonCode, properties: object
    ) -> None:
        with self._changed:
            self.refusal_reason = self.refusal_reason or str(reason)
            self._changed.notify_all()

    def _wait(self, condition: Callable[[], bool], description: str) -> None:
        deadline = time.monotonic() + TIMEOUT_S
        with self._changed:
            while not condition():
                if (remaining_s := deadline - time.monotonic()) <= 0:
                    raise TimeoutError(
                        f"{self.user} waited {TIMEOUT_S:.0f} s for {description}; "
                        f"it heard {len(self.captured)} messages {self.refusal_reason}"
                    )
                self._changed.wait(remaining_s)
