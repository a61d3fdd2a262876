"""Access to the broker from the `broker:` section: password, TLS context, largest payload, and what answers on its port."""

from __future__ import annotations

import socket
import ssl
from pathlib import Path
from typing import Final

from fog_common.bus.base import BrokerConfig
from fog_common.errors import ConfigError
from fog_common.program.credentials import credential

HEADER_ROOM: Final = 1024
"""Bytes of the broker's packet limit that are left for the topic and the MQTT header."""
MQTT_MAX_PAYLOAD: Final = 268_435_455 - HEADER_ROOM


def payload_limit(config: BrokerConfig, packet_bytes: int | None = None) -> int:
    """Largest payload in bytes: the broker's packet limit less the header, or the configured cap if that is smaller."""
    broker = MQTT_MAX_PAYLOAD if packet_bytes is None else max(1, min(packet_bytes - HEADER_ROOM, MQTT_MAX_PAYLOAD))
    return min(broker, config.max_payload_bytes) if config.max_payload_bytes > 0 else broker


def password(config: BrokerConfig) -> str | None:
    """The password from the configuration or its file; None without one. ConfigError if the file cannot be read."""
    return credential(config.password_file, "broker.password_file") if config.password_file else config.password or None


def tls_context(config: BrokerConfig) -> ssl.SSLContext | None:
    """None without tls_ca. ConfigError if the CA file cannot be read."""
    if not config.tls_ca:
        return None
    try:
        context = ssl.create_default_context(cafile=str(Path(config.tls_ca).expanduser()))
    except (OSError, ssl.SSLError) as error:
        raise ConfigError(f"broker.tls_ca: cannot read {config.tls_ca} as a CA file: {error}") from None
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # the file may hold the broker's own certificate
    if config.tls_cert:
        try:
            context.load_cert_chain(config.tls_cert, config.tls_key or None, password="")
        except OSError as error:
            raise ConfigError(f"broker.tls_cert, tls_key: cannot use {config.tls_cert} with {config.tls_key or 'the key in it'}: {error}") from None
    return context


def speaks_tls(config: BrokerConfig, patience_s: float) -> bool:
    """Whether the broker's port answers a TLS handshake. patience_s: for each step of it."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE  # nothing is sent over this connection
    try:
        with socket.create_connection((config.host, config.port), patience_s) as plain, context.wrap_socket(plain):
            return True
    except OSError:
        return False
