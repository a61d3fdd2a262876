"""Access to the broker from the `broker:` section: password and largest payload."""

from __future__ import annotations

from typing import Final

from fog_common.bus.base import BrokerConfig
from fog_common.system.credentials import read_credential

HEADER_RESERVE_BYTES: Final = 1024
"""Bytes of the broker's packet limit that are left for the topic and the MQTT header."""
MQTT_MAX_PAYLOAD: Final = 268_435_455 - HEADER_RESERVE_BYTES


def payload_limit(config: BrokerConfig, packet_bytes: int | None = None) -> int:
    """Largest payload in bytes: the broker's packet limit less the header, or the configured cap if that is smaller."""
    broker_limit = (
        MQTT_MAX_PAYLOAD if packet_bytes is None else max(1, min(packet_bytes - HEADER_RESERVE_BYTES, MQTT_MAX_PAYLOAD))
    )
    return min(broker_limit, config.max_payload_bytes) if config.max_payload_bytes > 0 else broker_limit


def read_password(config: BrokerConfig) -> str | None:
    """The password from the configuration or its file; None without one. ConfigError if the file cannot be read."""
    return (
        read_credential(config.password_file, "broker.password_file")
        if config.password_file
        else config.password or None
    )
