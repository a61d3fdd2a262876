"""Authentication for the web server of `fogctl ui`, and the check of the host names under which it answers.

fogctl prints a link with a one-time login code, which the browser exchanges for the API's bearer token. Alternatively,
the user supplies a fixed token in a file.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final

from fog_common import config
from fog_common.errors import ConfigError, explain_os_error

LOOPBACK_NAMES: Final = ("localhost", "127.0.0.1", "::1")
_HOST: Final = re.compile(r"(?:\[([0-9a-f:.]+)\]|([a-z0-9._-]+))(?::[0-9]{1,5})?")
"""A Host header: an IPv6 address in brackets (group 1) or another name (group 2), with an optional port."""


class AccessControl:
    """Holds the bearer token that API requests need, and the one-time code that a browser exchanges for it."""

    def __init__(
        self, token: str = "", host_names: Iterable[str] = (), on_login: Callable[[], None] = lambda: None
    ) -> None:
        """Set up the token and the allowed host names.

        Args:
            token: The bearer token. If it is empty, a random token and a login code are generated.
            host_names: The names of this server, besides those of the loopback interface.
            on_login: Called after a code has been used and replaced by a new one.
        """
        self.token = token or secrets.token_urlsafe(32)
        self.login_code = "" if token else secrets.token_urlsafe(16)
        self._host_names = {name.lower() for name in (*LOOPBACK_NAMES, *host_names)}
        self._on_login = on_login

    def is_allowed_host(self, header: str) -> bool:
        """Whether a Host header names this server. Refusing other names prevents DNS rebinding.

        Any port is accepted, because an SSH tunnel changes it. An allowed name may be a wildcard, as in a certificate.
        """
        if (match := _HOST.fullmatch(header.lower())) is None:
            return False
        name = match[1] or match[2]
        _, _, parent_domain = name.partition(".")
        return name in self._host_names or f"*.{parent_domain}" in self._host_names

    def is_authorised(self, authorization: str) -> bool:
        scheme, _, token = authorization.partition(" ")
        return scheme.lower() == "bearer" and secrets.compare_digest(token.strip().encode(), self.token.encode())

    def redeem_code(self, code: str) -> bool:
        """Return whether this is the current login code. If so, replace it, so that it works only once."""
        if not self.login_code or not secrets.compare_digest(code.encode(), self.login_code.encode()):
            return False
        self.login_code = secrets.token_urlsafe(16)
        self._on_login()
        return True


def read_token(file: Path) -> str:
    """Read the token from a file. Raises ConfigError, without quoting the contents, unless it is one long word."""
    with explain_os_error(f"--token-file {file}"), file.open("rb") as stream:
        token = config.decode_text(stream.read(4096), f"--token-file {file}").strip()
    if not re.fullmatch(r"[!-~]{16,512}", token):
        raise ConfigError(
            f"--token-file {file}: expected one word of 16 to 512 ASCII characters; `openssl rand -hex 32` makes one"
        )
    return token


def certificate_names(file: Path) -> list[str]:
    """Return the names and addresses for which a PEM certificate is valid. Raises ConfigError if it lists none."""
    from cryptography import x509

    try:
        certificate = x509.load_pem_x509_certificate(file.read_bytes())
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except OSError as error:
        raise ConfigError(f"--tls-cert {file}: {error.strerror}") from None
    except (ValueError, x509.ExtensionNotFound):
        raise ConfigError(
            f"--tls-cert {file}: expected a PEM certificate whose subjectAltName has this machine's name or address"
        ) from None
    return [*names.get_values_for_type(x509.DNSName), *map(str, names.get_values_for_type(x509.IPAddress))]
