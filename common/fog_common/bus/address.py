"""Parses the MQTT broker's address, as it is written on a command line or under `broker:` in a configuration file."""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from fog_common.errors import ConfigError
from fog_common.urls import without_password

PLAIN_SCHEMES: Final = ("", "mqtt", "tcp")
TLS_SCHEMES: Final = ("mqtts", "ssl", "tls")
_ADDRESS: Final = re.compile(
    r"(?:(?P<scheme>\w+)://)?"
    r"(?:\[(?P<bracketed>[0-9A-Fa-f:.]+(?:%\w+)?)\]"  # an IPv6 address in brackets
    r"|(?P<name>[\w.-]+)"  # a name or an IPv4 address
    r"|(?P<bare>[0-9A-Fa-f]*:[0-9A-Fa-f.]*:[0-9A-Fa-f:.]*(?:%\w+)?))"  # an IPv6 address without brackets
    r"(?::(?P<port>\d{1,5}))?/?"
)


class _AddressParts(NamedTuple):
    scheme: str
    """Empty if the address has none."""
    host: str
    port: int
    """0 if the address has none."""


def parse_address(text: str, tls: bool = False) -> tuple[str, int]:
    """Return the host and the port of a `--broker` argument.

    Args:
        text: `host`, `host:port`, `[::1]:port` or `mqtt://host:port`.
        tls: Whether the configuration turns TLS on, which changes the default port.

    Raises:
        ConfigError: The text has any other form.
    """
    parts = _split_address(text)
    if parts is not None and parts.scheme in TLS_SCHEMES:
        raise ConfigError(
            f"--broker {text!r}: TLS needs the broker's CA file; "
            f"{_format_config_keys(*parts)} belong under `broker:` in a configuration file"
        )
    if parts is None or parts.scheme not in PLAIN_SCHEMES:
        raise ConfigError(
            f"--broker {without_password(text)!r} is not an address; "
            "expected HOST or HOST:PORT, such as 192.168.1.10:1883"
        )
    return parts.host, parts.port or (8883 if tls else 1883)


def parse_endpoint(text: str, port: int) -> tuple[str, int]:
    """Return the host and the port of one item of `broker.hosts`, which is written `host` or `host:port`.

    `port` is the default. Raises ValueError for other forms.
    """
    if (parts := _split_address(text)) is None or parts.scheme:
        raise ValueError(f"hosts: expected HOST or HOST:PORT, such as 192.168.1.10, got {without_password(text)!r}")
    return parts.host, parts.port or port


def host_problem(host: str) -> str | None:
    """Return what is wrong with `broker.host` and what to write instead, or None if it is a bare name or address."""
    parts = _split_address(host)
    if parts is None or parts.scheme not in (*PLAIN_SCHEMES, *TLS_SCHEMES):
        return f"expected a name or an address, such as 192.168.1.10, got {without_password(host)!r}"
    if parts.host == host:
        return None
    return f"expected a name or an address alone, got {host!r}; write {_format_config_keys(*parts)}"


def _split_address(text: str) -> _AddressParts | None:
    """Return the parts of an address, or None if the text is no address."""
    match = _ADDRESS.fullmatch(text)
    if match is None or (match["port"] is not None and not 1 <= int(match["port"]) <= 65535):
        return None
    return _AddressParts(
        scheme=(match["scheme"] or "").lower(),
        host=match["bracketed"] or match["name"] or match["bare"],
        port=int(match["port"] or 0),
    )


def _format_config_keys(scheme: str, host: str, port: int) -> str:
    """Format an address as keys of the `broker:` section."""
    quoted = f'"{host}"' if ":" in host else host
    port = port or (8883 if scheme in TLS_SCHEMES else 0)
    keys = [f"host: {quoted}"]
    if port:
        keys.append(f"port: {port}")
    if scheme in TLS_SCHEMES:
        keys.append("tls_ca: FILE")
    return ", ".join(keys)
