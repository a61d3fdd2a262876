"""Access to the HTTP server from the `http:` section: token, TLS context, socket, URL. Imports no server."""

from __future__ import annotations

import errno
import ipaddress
import os
import re
import socket
import ssl
from importlib.util import find_spec
from typing import Final

from fog_agent.shared.http_config import HttpConfig
from fog_common.errors import ConfigError
from fog_common.system.credentials import credential_path, read_credential

REQUIRED_PACKAGES: Final = ("starlette", "uvicorn", "httptools")
MIN_TOKEN_LENGTH: Final = 16
"""Characters; wrong guesses are not slowed down."""


class PortInUse(ConfigError):
    """Another process listens there."""


def disabled_reason(config: HttpConfig) -> str | None:
    """Why this node has no HTTP server, for a person; None if it has one."""
    if not config.enabled:
        return "HTTP is off in the agent's configuration"
    missing = next((name for name in REQUIRED_PACKAGES if find_spec(name) is None), None)
    return f"{missing} is not installed; for HTTP: pip install 'foglearn[serve]'" if missing else None


def bearer_token(config: HttpConfig, key: str = "token_file") -> bytes:
    """b'' without that key. ConfigError if the file cannot be read or holds no usable token."""
    if not (file := getattr(config, key)):
        return b""
    token = read_credential(file, f"http.{key}").strip()
    if not re.fullmatch(rf"[!-~]{{{MIN_TOKEN_LENGTH},1000}}", token):
        raise ConfigError(
            f"http.{key}: {file} must hold one word of {MIN_TOKEN_LENGTH} to 1000 ASCII characters; `openssl rand -hex 32` makes one"
        )
    if key != "token_file" and token.encode() == bearer_token(config):
        raise ConfigError(
            f"http.{key}: every client of the model has this token, and could read the captured examples; make another"
        )
    return token.encode()


def server_tls_context(config: HttpConfig) -> ssl.SSLContext | None:
    """None without `tls_cert`. ConfigError if certificate and key cannot be read, or do not belong together."""
    if not config.tls_cert:
        return None
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    try:
        context.load_cert_chain(credential_path(config.tls_cert), credential_path(config.tls_key), password="")
    except OSError as error:
        raise ConfigError(
            f"http.tls_cert: cannot use {config.tls_cert} with {config.tls_key} ({error.strerror}); expected PEM files, the key without a password"
        ) from None
    return context


def listen(config: HttpConfig) -> socket.socket:
    """A listening socket. PortInUse, or ConfigError for any other obstacle."""
    family = socket.AF_INET6 if ":" in config.host else socket.AF_INET
    try:
        return socket.create_server(
            (config.host, config.port),
            family=family,
            dualstack_ipv6=config.host == "::" and socket.has_dualstack_ipv6(),
        )
    except OSError as error:
        where = f"port {config.port} of {config.host}"
        if error.errno == errno.EADDRINUSE:
            raise PortInUse(f"{where} is in use; end the program that has it, or choose another http.port") from None
        raise ConfigError(
            f"cannot listen on {where}: {os.strerror(error.errno or 0)}; correct http.host or http.port"
        ) from None


def server_url(config: HttpConfig, port: int) -> str:
    """Without a path. A server on all addresses is named by the machine's name."""
    host = f"[{config.host}]" if ":" in config.host else config.host
    if ipaddress.ip_address(config.host).is_unspecified and re.fullmatch(
        r"[A-Za-z0-9._-]{1,253}", name := socket.gethostname()
    ):
        host = name
    return f"{'https' if config.tls_cert else 'http'}://{host}:{port}"
