"""Decides when a connection to the MQTT broker needs TLS, builds its context, and explains TLS errors to the user."""

from __future__ import annotations

import ipaddress
import socket
import ssl
import time
from pathlib import Path
from typing import Final

from fog_common.bus.base import BrokerConfig
from fog_common.errors import ConfigError

MIN_VALID_CLOCK: Final = 946_684_800.0
"""The Unix time of 2000-01-01.

A clock that shows an earlier time has not been set, so the dates of certificates are not checked against it.
"""
_NO_CHECK_TIME: Final = 0x200000
"""OpenSSL's X509_V_FLAG_NO_CHECK_TIME, for which `ssl` has no name."""
# OpenSSL's X509_V_ERR_… codes, which say why a certificate failed verification.
_NOT_YET_VALID: Final = 9
_EXPIRED: Final = 10
_HOSTNAME_MISMATCH: Final = 62
_IP_ADDRESS_MISMATCH: Final = 64
_UNKNOWN_ISSUER: Final = (2, 7, 18, 19, 20, 21)
_ALERT_TEXTS: Final = {
    "ALERT_CERTIFICATE_EXPIRED": (
        "reports that the certificate {certificate} has expired; "
        "check the broker's clock, or get a new one (`fogctl enroll`)"
    ),
    "ALERT_CERTIFICATE_REVOKED": (
        "reports that the certificate {certificate} is revoked; join again under a new name (`fogctl enroll`)"
    ),
    "ALERT_UNKNOWN_CA": (
        "does not know the CA of the certificate {certificate}; it belongs to another fleet, "
        "or the CA was replaced (`fogctl docs tls`)"
    ),
    "ALERT_BAD_CERTIFICATE": "refuses the certificate {certificate}; check the broker's clock, and see its log",
    "ALERT_UNSUPPORTED_CERTIFICATE": "refuses the certificate {certificate}, which is not a client certificate",
    "ALERT_CERTIFICATE_REQUIRED": (
        "needs a client certificate: set broker.tls_cert and tls_key, or the port of its listener for passwords"
    ),
}
"""What to tell the user when the broker rejects this client's certificate, by the end of the TLS alert's name."""


def check_plain_text(config: BrokerConfig) -> None:
    """Raise ConfigError if the connection would leave this machine without TLS, and `insecure` is not set."""
    if config.has_tls or config.insecure:
        return
    if not all(is_loopback(endpoint.host) for endpoint in config.endpoints):
        raise ConfigError(
            f"broker: {config.address_text} would be reached in plain text, which the network can read and change; "
            "use TLS (see `fogctl docs tls`), or allow it with `insecure: "
            "true` under `broker:` in the configuration file"
        )


def is_loopback(host: str) -> bool:
    """Whether the host is this machine. The only name that counts is `localhost`, as DNS could redirect any other."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def tls_context(config: BrokerConfig) -> ssl.SSLContext | None:
    """Return the TLS context for one connection, or None if TLS is off.

    It reflects the files and the clock as they are now. Raises ConfigError if a file cannot be used.
    """
    if not config.has_tls:
        return None
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # the file may hold the broker's own certificate
    if time.time() < MIN_VALID_CLOCK:
        context.verify_flags |= _NO_CHECK_TIME
    try:
        _load_trusted_cas(context, config.tls_ca)
    except OSError as error:
        raise ConfigError(f"broker.tls_ca: cannot read {config.tls_ca} as a CA file: {error}") from None
    if config.tls_cert:
        try:
            # With an empty password, an encrypted key fails instead of making OpenSSL prompt on the terminal.
            context.load_cert_chain(config.tls_cert, config.tls_key or None, password="")
        except OSError as error:
            raise ConfigError(
                "broker.tls_cert, tls_key: "
                f"cannot use {config.tls_cert} with {config.tls_key or 'the key in it'}: {error}"
            ) from None
    return context


def _load_trusted_cas(context: ssl.SSLContext, ca: str) -> None:
    """Trust the CA file if there is one, and otherwise the system's CAs.

    The system's folder is preferred to its bundle. OpenSSL reads only the CA that it needs from the folder, whereas the
    entire bundle would stay in memory.
    """
    if ca:
        context.load_verify_locations(Path(ca).expanduser())
    elif (folder := ssl.get_default_verify_paths().capath) and any(Path(folder).glob("*.0")):
        # OpenSSL looks a CA up in the folder under the name HASH.0, so a folder without such files is of no use.
        context.load_verify_locations(capath=folder)
    else:
        context.load_default_certs()


def certificate_refusal(error: BaseException | None, config: BrokerConfig) -> str | None:
    """Explain why one side rejects the other's certificate, or return None for any other error.

    The text is a sentence without its subject. The caller puts the broker's address in front.
    """
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"has a certificate that {_describe_verify_error(error, config)}"
    reason = getattr(error, "reason", None) or ""
    message = next((message for alert, message in _ALERT_TEXTS.items() if str(reason).endswith(alert)), None)
    return None if message is None else message.format(certificate=config.tls_cert)


def is_revocation_alert(error: BaseException | None) -> bool:
    """Whether the error is the other side's alert that this side's certificate is revoked."""
    return str(getattr(error, "reason", "")).endswith("ALERT_CERTIFICATE_REVOKED")


def _describe_verify_error(error: ssl.SSLCertVerificationError, config: BrokerConfig) -> str:
    code = error.verify_code
    today = time.strftime("%Y-%m-%d")
    if code in _UNKNOWN_ISSUER and config.tls_ca:
        return f"is not from the CA in {config.tls_ca}; it is the broker of another fleet, or its CA was replaced"
    if code in _UNKNOWN_ISSUER:
        return "no CA of this system has issued; name its CA's file (broker.tls_ca)"
    if code in (_HOSTNAME_MISMATCH, _IP_ADDRESS_MISMATCH):
        return (
            f"does not name {config.host}; "
            f"use a name that it has, or add this one (`fogctl broker init --address {config.host}`)"
        )
    if code == _EXPIRED:
        return f"has expired by this machine's clock ({today}); set the clock, or renew it (`fogctl broker init`)"
    if code == _NOT_YET_VALID:
        return f"is not valid yet by this machine's clock ({today}); set the clock"
    return f"is not valid: {error.verify_message}"


def certificate_end(config: BrokerConfig, timeout_s: float) -> float | None:
    """Return the Unix time at which the broker's certificate ends or has ended, or None if the handshake fails."""
    try:
        if (context := tls_context(config)) is None:
            return None
        context.verify_flags |= _NO_CHECK_TIME
        with (
            socket.create_connection((config.host, config.port), timeout_s) as tcp_socket,
            context.wrap_socket(tcp_socket, server_hostname=config.host) as tls_socket,
        ):
            certificate = tls_socket.getpeercert() or {}
        return float(ssl.cert_time_to_seconds(str(certificate.get("notAfter"))))
    except (OSError, ValueError, ConfigError):
        return None


def speaks_tls(config: BrokerConfig, timeout_s: float) -> bool:
    """Whether the broker's port answers a TLS handshake. `timeout_s` applies to each step of it."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False  # nothing is sent over this connection
    context.verify_mode = ssl.CERT_NONE
    try:
        with (
            socket.create_connection((config.host, config.port), timeout_s) as tcp_socket,
            context.wrap_socket(tcp_socket),
        ):
            return True
    except OSError:
        return False
