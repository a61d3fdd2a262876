"""Builds the token, TLS context, socket and URL of a node's inference server from its agent's `http:` section.

This module does not import httptools, so it works where that is not installed.
"""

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

MIN_TOKEN_LENGTH: Final = 16
"""The minimum length of a token. It must be hard to guess, because failed attempts are not rate-limited."""


class PortInUse(ConfigError):
    """Another process is already listening on the configured port."""


def disabled_reason(config: HttpConfig) -> str | None:
    """Return a message that says why this node has no HTTP server, or None if it can have one."""
    if not config.enabled:
        return "HTTP is off in the agent's configuration"
    return None if find_spec("httptools") else "httptools is not installed; for HTTP: pip install 'foglearn[serve]'"


def bearer_token(config: HttpConfig, key: str = "token_file") -> bytes:
    """Read the token from the file that the configuration key `key` names. Return b"" if the key is not set.

    Raise ConfigError if the file cannot be read or holds no usable token.
    """
    if not (file := getattr(config, key)):
        return b""
    token = read_credential(file, f"http.{key}").strip()
    if not re.fullmatch(rf"[!-~]{{{MIN_TOKEN_LENGTH},1000}}", token):
        raise ConfigError(
            f"http.{key}: {file} must hold one word of {MIN_TOKEN_LENGTH} to 1000 ASCII characters; "
            "`openssl rand -hex 32` makes one"
        )
    # The token of the labelling page gives access to stored requests, so it must differ from the clients' token.
    if key != "token_file" and token.encode() == bearer_token(config):
        raise ConfigError(
            f"http.{key}: every client of the model has this token, and could read the captured examples; make another"
        )
    return token.encode()


def server_tls_context(config: HttpConfig) -> ssl.SSLContext | None:
    """Return the server's TLS context, or None if `tls_cert` is not set.

    Raise ConfigError if the certificate and the key cannot be read or do not match.
    """
    if not config.tls_cert:
        return None
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    try:
        # With an empty password, an encrypted key fails instead of making OpenSSL prompt for one.
        context.load_cert_chain(credential_path(config.tls_cert), credential_path(config.tls_key), password="")
    except OSError as error:
        raise ConfigError(
            f"http.tls_cert: cannot use {config.tls_cert} with {config.tls_key} ({error.strerror}); "
            "expected PEM files, the key without a password"
        ) from None
    return context


def listen(config: HttpConfig) -> socket.socket:
    """Open the listening socket. Raise PortInUse if the port is taken, and ConfigError for any other failure."""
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
    """Return the server's base URL. A server that listens on all addresses is named by the machine's host name."""
    host = f"[{config.host}]" if ":" in config.host else config.host
    if ipaddress.ip_address(config.host).is_unspecified:
        name = socket.gethostname()
        if re.fullmatch(r"[A-Za-z0-9._-]{1,253}", name):
            host = name
    return f"{'https' if config.tls_cert else 'http'}://{host}:{port}"
