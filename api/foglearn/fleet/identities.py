"""Keeps a fleet's certificate authority (CA) in a folder, and issues keys and certificates into that folder.

An identity is the key and certificate of one party, such as the MQTT broker, the coordinator, a node or a user,
together with the CA's certificate.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from cryptography import x509

from fog_common.bus.tls import MIN_VALID_CLOCK
from fog_common.errors import ConfigError, WireError
from fog_common.identity.authority import CertificateAuthority
from fog_common.identity.config import IdentityConfig
from fog_common.identity.interfaces import HolderKind
from fog_common.identity.keyring import verify_certificate
from fog_common.identity.keys import (
    certificate_pem,
    encode_public_key,
    generate_key,
    private_key_pem,
    read_certificate,
    read_key,
)
from fog_common.identity.pem_files import read_certificate_der
from fog_common.system.credentials import write_text_atomically

CA_FILE: Final = "ca.crt"
CA_KEY_FILE: Final = "ca.key"
COORDINATOR_CERTIFICATE: Final = "coordinator.crt"
VALIDITY_S: Final = 10 * 365 * 86_400


def check_clock() -> None:
    """Raise ConfigError if the clock is so far behind that a new certificate would get an invalid validity period."""
    if time.time() < MIN_VALID_CLOCK:
        raise ConfigError(
            "this machine's clock is before 2000; set it, because the expiry dates of certificates depend on it"
        )


def is_issued_by(file: Path, authority: CertificateAuthority) -> bool:
    """Whether the certificate in a file names this CA as its issuer. Every CA has a name of its own."""
    return read_certificate(str(file), file.name).issuer == authority.ca.subject


class Identities:
    """Issues certificates with the CA in a folder.

    The constructor creates the CA if the folder has none, and raises ConfigError if its files are damaged.
    """

    def __init__(self, folder: Path, fleet: str) -> None:
        self.folder = folder
        self.ca = folder / CA_FILE
        self.ca_key = folder / CA_KEY_FILE
        if not self.ca.exists():
            folder.mkdir(parents=True, exist_ok=True)
            authority = CertificateAuthority.new(fleet)
            write_text_atomically(self.ca_key, private_key_pem(authority.key), secret=True)
            write_text_atomically(self.ca, certificate_pem(authority.certificate), secret=False)
        self.authority = CertificateAuthority.read(str(self.ca), str(self.ca_key))

    def hosts_of(self, broker: str) -> list[str]:
        """Return the names and addresses in a broker's certificate, or an empty list if it has no certificate."""
        file = self._file(broker, "broker", "crt")
        if not file.exists():
            return []
        certificate = read_certificate(str(file), "the broker's certificate")
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName)
        return [str(name.value) for name in names.value]

    def issue(
        self, name: str, kind: HolderKind, hosts: Sequence[str] = (), valid_s: float = VALIDITY_S
    ) -> IdentityConfig:
        """Write a new certificate for `name`, reusing its key if it has one.

        `hosts` has the names and addresses under which a broker is reached, which go into its certificate.
        """
        key_file = self._file(name, kind, "key")
        certificate_file = self._file(name, kind, "crt")
        if not key_file.exists():
            write_text_atomically(key_file, private_key_pem(generate_key()), secret=True)
        public_key = encode_public_key(read_key(str(key_file), f"key of {name}").public_key())
        certificate = self._issuer(kind).issue(name, kind, public_key, time.time() + valid_s, hosts)
        write_text_atomically(certificate_file, certificate_pem(certificate), secret=False)
        return IdentityConfig(str(self.ca), str(certificate_file), str(key_file))

    def _issuer(self, kind: HolderKind) -> CertificateAuthority:
        """Until a change of CA is being finished, only operators get certificates of the new one.

        Nodes that have not moved must accept the servers, and a new node moves by itself.
        """
        old = self.authority.previous
        if old is not None and kind != "operator" and is_issued_by(self.folder / COORDINATOR_CERTIFICATE, old):
            return old
        return self.authority

    def renew_if_due(self, name: str, kind: HolderKind) -> bool:
        """Renew a certificate of this CA that is past half of its life. Its key need not be in the folder."""
        file = self._file(name, kind, "crt")
        if not file.exists():
            return False
        issuer = self._issuer(kind)
        try:
            holder = verify_certificate(read_certificate_der(str(file), file.name), issuer.ca)
        except (ConfigError, WireError):
            return False
        if (holder.name, holder.kind) != (name, kind) or holder.expires_at > time.time() + VALIDITY_S / 2:
            return False
        certificate = issuer.issue(name, kind, holder.public_key, time.time() + VALIDITY_S)
        write_text_atomically(file, certificate_pem(certificate), secret=False)
        return True

    def _file(self, name: str, kind: HolderKind, suffix: str) -> Path:
        return self.folder / (f"{kind}.{suffix}" if name == kind else f"{kind}-{name}.{suffix}")
