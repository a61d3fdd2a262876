"""The `http:` section of the agent's configuration. The daemon reads it, so it imports no server."""

from __future__ import annotations

import ipaddress
from typing import Annotated

from msgspec import Meta, Struct


class HttpConfig(Struct, frozen=True, forbid_unknown_fields=True):
    enabled: bool = True
    """false: models answer over the broker only."""
    host: str = "127.0.0.1"
    """Address of this machine to listen on; 0.0.0.0 or "::" for all. Any but a loopback address needs `token_file`."""
    port: Annotated[int, Meta(ge=0, le=65_000)] = 8000
    """Of the first job that serves here; further jobs get the next ones. 0 = any free port. A job keeps its port."""
    token_file: str = ""
    """File with the token that clients send as `Authorization: Bearer TOKEN`. Relative paths are as for `broker.password_file`."""
    tls_cert: str = ""
    tls_key: str = ""
    """PEM files of the certificate chain and of its key; with them the server speaks HTTPS only."""
    max_body_mb: Annotated[float, Meta(ge=0.001, le=1000)] = 4.0
    """Longest body of a request, before and after decompression. All bodies together may take four times as much."""
    max_connections: Annotated[int, Meta(ge=1, le=900)] = 128
    """A further connection replaces the one that has been without a request for longest."""
    client_timeout_s: Annotated[float, Meta(gt=0, le=3600)] = 30.0
    """Time that a client has for the head of its next request, for the body, and for reading the answer."""

    def __post_init__(self) -> None:
        try:
            address = ipaddress.ip_address(self.host.replace("%", " "))  # a zone cannot stand in a URL
        except ValueError:
            raise ValueError(f"host: expected an IP address of this machine, such as 127.0.0.1 or 0.0.0.0, got {self.host!r}") from None
        if self.enabled and not address.is_loopback and not self.token_file:
            raise ValueError(f"host: other machines can reach {self.host}, so `token_file` is needed; `openssl rand -hex 32` makes a token")
        if bool(self.tls_cert) != bool(self.tls_key):
            raise ValueError(f"{'tls_cert' if self.tls_cert else 'tls_key'}: TLS needs both `tls_cert` and `tls_key`")

    @property
    def max_body_bytes(self) -> int:
        return round(self.max_body_mb * 1_000_000)
