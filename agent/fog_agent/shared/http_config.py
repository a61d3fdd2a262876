"""The `http:` section of the configuration of the agent, the daemon that runs on each node.

It sets up the HTTP server through which the models that the node serves answer inference requests. They also answer
through the MQTT broker. The daemon itself imports this module, which therefore imports no server code.
"""

from __future__ import annotations

import ipaddress
from typing import Annotated

from msgspec import Meta

from fog_common.wire.types import StrictStruct


class HttpConfig(StrictStruct):
    enabled: bool = True
    """Whether to answer over HTTP. With `false`, models answer only through the broker."""
    host: str = "127.0.0.1"
    """The IP address to listen on. Use `0.0.0.0` or `"::"` for all interfaces. Any address other than loopback requires
    `token_file`.
    """
    port: Annotated[int, Meta(ge=0, le=65_000)] = 8000
    """The port of the first serving job on this node. Further jobs get the following ports, and a job keeps its port.
    `0` picks any free port.
    """
    token_file: str = ""
    """A file with the token that clients must send as `Authorization: Bearer TOKEN`. A relative path is resolved as for
    `broker.password_file`.
    """
    tls_cert: str = ""
    """A PEM file with the server's certificate chain. With `tls_cert` and `tls_key`, the server accepts only HTTPS."""
    tls_key: str = ""
    """A PEM file with the private key for `tls_cert`. The key must not have a password."""
    max_body_mb: Annotated[float, Meta(ge=0.001, le=1000)] = 8.0
    """The largest request body in MB, both before and after decompression. All open requests together may use four
    times as much, and further large ones wait for their turn, up to `client_timeout_s`.
    """
    max_connections: Annotated[int, Meta(ge=1, le=900)] = 128
    """The largest number of open connections. Beyond it, a new connection replaces the one that has been idle for
    longest.
    """
    client_timeout_s: Annotated[float, Meta(gt=0, le=3600)] = 30.0
    """How many seconds a client has for each of these: sending the headers of its next request, sending the body, and
    reading the response.
    """
    label_token_file: str = ""
    """A file with the token of the labelling page at `/label`, which shows the examples that the node has kept from
    requests. Without it there is no such page. The token must differ from that of `token_file`.
    """

    def __post_init__(self) -> None:
        try:
            # A URL cannot hold an IPv6 zone, as in fe80::1%eth0. Replacing the % makes the parser reject one.
            address = ipaddress.ip_address(self.host.replace("%", " "))
        except ValueError:
            raise ValueError(
                f"host: expected an IP address of this machine, such as 127.0.0.1 or 0.0.0.0, got {self.host!r}"
            ) from None
        if self.enabled and not address.is_loopback and not self.token_file:
            raise ValueError(
                f"host: other machines can reach {self.host}, so `token_file` is needed; "
                "`openssl rand -hex 32` makes a token"
            )
        if bool(self.tls_cert) != bool(self.tls_key):
            raise ValueError(f"{'tls_cert' if self.tls_cert else 'tls_key'}: TLS needs both `tls_cert` and `tls_key`")

    @property
    def max_body_bytes(self) -> int:
        return round(self.max_body_mb * 1_000_000)
