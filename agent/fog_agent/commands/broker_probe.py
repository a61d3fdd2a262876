"""Tries a connection to an MQTT broker, for `fog-agent check`."""

from __future__ import annotations

import queue
import time
from collections.abc import Sequence
from typing import Final

from fog_common.bus.base import BrokerConfig, BusEvent, Connected, Disconnected, Received
from fog_common.bus.mqtt import MqttBus
from fog_common.errors import Refused, Unreachable

CONNECT_TIMEOUT_S: Final = 10.0


def probe_broker(config: BrokerConfig, node: str, filters: Sequence[str] = ()) -> tuple[str, tuple[str, ...]]:
    """Connect, subscribe to the filters and disconnect, without publishing anything.

    Returns:
        A description of the connection, and the filters that the broker has refused.

    Raises:
        ConfigError: A file with a password or a certificate cannot be used.
        Refused: The broker rejects the password or a certificate.
        Unreachable: The broker does not answer.
    """
    events: queue.SimpleQueue[BusEvent] = queue.SimpleQueue()

    def on_event(event: BusEvent) -> None:
        if not isinstance(event, Received):  # some brokers send retained messages before the connection is set up
            events.put(event)

    bus = MqttBus(config, f"{node}_check", on_event)
    if filters:
        bus.subscribe(*filters, qos=1)
    address = config.address_text
    started_at = time.monotonic()
    bus.start()
    try:
        event = events.get(timeout=CONNECT_TIMEOUT_S)
    except queue.Empty:
        raise Unreachable(f"cannot reach the broker at {address}: no answer within {CONNECT_TIMEOUT_S:g} s") from None
    finally:
        bus.close()
    match event:
        case Connected(_, refused_filters):
            elapsed_ms = 1000 * (time.monotonic() - started_at)
            text = f"answers at {address} {'with' if config.has_tls else 'without'} TLS after {elapsed_ms:.0f} ms"
            return text, refused_filters
        case Disconnected(reason, refused=True):
            raise Refused(reason)
        case Disconnected(reason):
            raise Unreachable(reason if address in reason else f"cannot reach the broker at {address}: {reason}")
        case _:
            raise Unreachable(f"the broker at {address} behaves unexpectedly")
