"""Checks the certificates in a configuration, for the diagnostic commands `fogctl doctor` and `fog-agent check`.

There may be two: one for TLS with the MQTT broker, and an identity certificate by which nodes, operators and the
coordinator recognise each other. `user` is the name under which this process logs in at the broker.
"""

from __future__ import annotations

import os
import stat
import time

from cryptography.x509.oid import NameOID

from fog_common.bus.base import BrokerConfig
from fog_common.errors import ConfigError
from fog_common.identity.config import IdentityConfig
from fog_common.identity.keyring import Keyring
from fog_common.identity.keys import read_certificate


def check_certificates(user: str, broker: BrokerConfig, identity: IdentityConfig | None) -> str:
    """Return a line that says whose the certificates are and when they expire, or '' if none is configured.

    Raises:
        ConfigError: A key is readable by everyone, or a certificate is unreadable, expired or issued to someone else.
    """
    identity_key_path = identity.key if identity is not None else ""
    for config_key, path in (("broker.tls_key", broker.tls_key), ("identity.key", identity_key_path)):
        if os.path.exists(path) and os.stat(path).st_mode & stat.S_IROTH:
            raise ConfigError(f"{config_key}: every user of this machine can read {path}; `chmod 600` it")
    expiry_times = []
    if identity is not None:
        own_identity = Keyring.read(identity).local_holder
        expiry_times.append(
            _check_certificate(
                "identity.certificate", identity.certificate, user, [own_identity.name], own_identity.expires_at
            )
        )
    if broker.tls_cert:
        certificate = read_certificate(broker.tls_cert, "broker.tls_cert")
        names = [str(name.value) for name in certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)]
        # Check the name only if the CA of the fleet issued it. A third-party broker may
        # name its clients differently, so `[user]` lets its certificates pass.
        issued_by_fleet = identity is not None and broker.tls_ca == identity.ca
        holder_names = names if issued_by_fleet else [user]
        expires_at = certificate.not_valid_after_utc.timestamp()
        expiry_times.append(_check_certificate("broker.tls_cert", broker.tls_cert, user, holder_names, expires_at))
    return f"of {user}, valid until {_format_date(min(expiry_times))}" if expiry_times else ""


def _check_certificate(config_key: str, path: str, user: str, names: list[str], expires_at: float) -> float:
    if names != [user]:
        raise ConfigError(
            f"{config_key}: {path} was issued to {', '.join(names) or 'nobody'}, not to {user}; "
            "each name needs a certificate of its own"
        )
    if expires_at < time.time():
        raise ConfigError(
            f"{config_key}: {path} expired on {_format_date(expires_at)}; "
            "set this machine's clock, or get a new one (see `fogctl docs tls`)"
        )
    return expires_at


def _format_date(timestamp: float) -> str:
    return time.strftime("%Y-%m-%d", time.gmtime(timestamp))
