"""Derives the password and the payload limit for the MQTT broker from a configuration's `broker:` section."""

from __future__ import annotations

from typing import Final

from fog_common.bus.base import BrokerConfig
from fog_common.system.credentials import read_credential

HEADER_RESERVE_BYTES: Final = 1024
"""The part of the broker's packet limit that is reserved for the topic and the MQTT header."""
MQTT_MAX_PAYLOAD: Final = 268_435_455 - HEADER_RESERVE_BYTES
"""The largest payload that fits in the largest packet that MQTT can encode."""


def payload_limit(config: BrokerConfig, packet_bytes: int | None = None) -> int:
    """Return the largest payload in bytes, which is the smaller of the broker's limit and the configured one.

    `packet_bytes` is the packet limit that the broker has announced, if any. A configured limit of 0 means none.
    """
    if packet_bytes is None:
        broker_limit = MQTT_MAX_PAYLOAD
    else:
        broker_limit = max(1, min(packet_bytes - HEADER_RESERVE_BYTES, MQTT_MAX_PAYLOAD))
    return min(broker_limit, config.max_payload_bytes) if config.max_payload_bytes > 0 else broker_limit


def read_password(config: BrokerConfig) -> str | None:
    """Return the password from the configuration or its file, or None. Raises ConfigError if the file is unreadable."""
    if config.password_file:
        return read_credential(config.password_file, "broker.password_file")
    return config.password or None
