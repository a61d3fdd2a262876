"""The check of a user's certificates, for `fogctl doctor` and `fog-agent check`."""

from __future__ import annotations

import os
import time

from cryptography.x509.oid import NameOID

from fog_common.bus.base import BrokerConfig
from fog_common.errors import ConfigError
from fog_common.identity.config import IdentityConfig
from fog_common.identity.keyring import Keyring
from fog_common.identity.keys import read_certificate


def checked_certificates(user: str, broker: BrokerConfig, identity: IdentityConfig | None) -> str:
    """One line for a person; '' without certificates. ConfigError if the user cannot work with them."""
    for key, path in (("broker.tls_key", broker.tls_key), ("identity.key", identity.key if identity is not None else "")):
        if os.path.exists(path) and os.stat(path).st_mode & 0o004:
            raise ConfigError(f"{key}: every user of this machine can read {path}; `chmod 600` it")
    ends = []
    if identity is not None:
        own = Keyring.read(identity).own
        ends.append(_checked("identity.certificate", identity.certificate, user, [own.name], own.expires_at))
    if broker.tls_cert:
        certificate = read_certificate(broker.tls_cert, "broker.tls_cert")
        names = [str(name.value) for name in certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)]
        by_name = identity is not None and broker.tls_ca == identity.ca  # a hosted broker may have names of its own
        ends.append(_checked("broker.tls_cert", broker.tls_cert, user, names if by_name else [user], certificate.not_valid_after_utc.timestamp()))
    return f"of {user}, valid until {_day(min(ends))}" if ends else ""


def _checked(key: str, path: str, user: str, names: list[str], expires_at: float) -> float:
    if names != [user]:
        raise ConfigError(f"{key}: {path} was issued to {', '.join(names) or 'nobody'}, not to {user}; each name needs a certificate of its own")
    if expires_at < time.time():
        raise ConfigError(f"{key}: {path} expired on {_day(expires_at)}; set this machine's clock, or get a new one (see `fogctl docs tls`)")
    return expires_at


def _day(at: float) -> str:
    return time.strftime("%Y-%m-%d", time.gmtime(at))
