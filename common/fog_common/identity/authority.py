"""The certificate authority (CA) of a fleet.

A certificate gives its holder's name as the common name, and the holder's kind (node, operator, broker and so on) as
the organisational unit.

While the CA is being replaced, its certificate file holds the new and the old certificate, and its key file both keys.
To begin, write the `keys_pem` and `certificates_pem` of `successor(fleet)`. To finish, write those of
`without_previous()`, the certificate first. `read` accepts the files at every point in between.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable, Sequence
from datetime import datetime, timezone
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from fog_common.compat.backports import Self
from fog_common.errors import ConfigError
from fog_common.identity.interfaces import HolderKind
from fog_common.identity.keys import (
    PrivateKey,
    certificate_der,
    decode_public_key,
    generate_key,
    parse_certificate,
    private_key_pem,
    read_keys,
)
from fog_common.identity.pem_files import ca_id, certificates_pem, read_fleet_cas, succession_mark
from fog_common.identity.trust_list import sign_trust_list

VALID_FROM: Final = datetime(2000, 1, 1, tzinfo=timezone.utc)
"""Every certificate is valid from this date, so that a node whose clock is behind still accepts it."""
NEVER_EXPIRES: Final = datetime(9999, 12, 31, 23, 59, 59, tzinfo=timezone.utc)
"""The expiry date of the CA's certificate, which means "never" (RFC 5280, section 4.1.2.5)."""


class CertificateAuthority:
    """Issues and revokes the fleet's certificates. It implements `interfaces.Issuer`."""

    def __init__(self, key: PrivateKey, ca: x509.Certificate, previous: CertificateAuthority | None = None) -> None:
        self.key = key
        self.ca = ca
        self.previous = previous
        """The CA that this one is replacing, or None if no change is under way."""

    @classmethod
    def new(cls, fleet: str) -> Self:
        key = generate_key()
        return cls(key, _ca_certificate(key, fleet))

    def successor(self, fleet: str) -> CertificateAuthority:
        """Return a new CA that replaces this one, and has it as `previous`."""
        key = generate_key()
        return CertificateAuthority(key, _ca_certificate(key, fleet, self.certificate), self.without_previous())

    def without_previous(self) -> CertificateAuthority:
        return CertificateAuthority(self.key, self.ca)

    @classmethod
    def read(cls, ca_path: str, key_path: str) -> Self:
        """Load the CA. Raise ConfigError if a file is unreadable, or the keys do not match the certificates.

        A new CA counts only once its key is there too, so the brokers can be made to trust it first.
        """
        keys = read_keys(key_path, "ca_key")
        cas = [parse_certificate(der, ca_path, "identity.ca") for der in read_fleet_cas(ca_path)]
        pairs = [(key, ca) for ca in cas for key in keys if key.public_key() == ca.public_key()]
        if not pairs:
            raise ConfigError(f"ca_key: {key_path} is not the key of the CA in {ca_path}")
        if pairs[-1][1] != cas[-1]:
            raise ConfigError(
                f"ca_key: {key_path} lacks the key of the old CA in {ca_path}, which is needed until the change ends; "
                "copy both files from the folder in which `fogctl ca replace` ran"
            )
        return cls(*pairs[0], previous=cls(*pairs[-1]) if pairs[0][1] != cas[-1] else None)

    @property
    def certificate(self) -> bytes:
        """The CA's own certificate as DER."""
        return certificate_der(self.ca)

    @property
    def id(self) -> str:
        return ca_id(self.certificate)

    @property
    def certificates_pem(self) -> str:
        """The text of the CA's certificate file."""
        return certificates_pem(authority.certificate for authority in self._newest_first)

    @property
    def keys_pem(self) -> str:
        """The text of the CA's key file."""
        return "".join(private_key_pem(authority.key) for authority in self._newest_first)

    @property
    def _newest_first(self) -> list[CertificateAuthority]:
        return [self] if self.previous is None else [self, self.previous]

    def trust_list(self) -> bytes:
        authorities = self._newest_first
        return sign_trust_list(authorities[-1].key, [authority.certificate for authority in authorities])

    def issue(
        self, name: str, kind: HolderKind, public_key: bytes, expires_at: float, hosts: Sequence[str] = ()
    ) -> bytes:
        """Issue a certificate and return it as DER.

        `hosts` lists the names and addresses of an MQTT broker, the only kind of holder that may be a TLS server.
        """
        key_usage = ExtendedKeyUsageOID.SERVER_AUTH if kind == "broker" else ExtendedKeyUsageOID.CLIENT_AUTH
        # If this machine's clock was never set, the expiry lies before VALID_FROM. The certificate is then expired.
        valid_until = max(datetime.fromtimestamp(expires_at, timezone.utc), VALID_FROM)
        builder = _certificate_builder(
            _x509_name(name, kind), self.ca.subject, decode_public_key(public_key), valid_until
        )
        builder = builder.add_extension(x509.ExtendedKeyUsage([key_usage]), critical=False)
        builder = builder.add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(self.key.public_key()), critical=False
        )
        if hosts:
            builder = builder.add_extension(x509.SubjectAlternativeName(map(_alternative_name, hosts)), critical=False)
        return builder.sign(self.key, hashes.SHA256()).public_bytes(serialization.Encoding.DER)

    def revocation_list(self, serials: Iterable[int]) -> str:
        """Return a CRL in PEM, and during a change one of each CA, as a broker refuses the clients of a CA without one.

        It never expires, because a broker with an expired list refuses all clients.
        """
        entries = [x509.RevokedCertificateBuilder(serial, VALID_FROM).build() for serial in serials]
        return "".join(authority._sign_revocation_list(entries) for authority in self._newest_first)

    def _sign_revocation_list(self, entries: list[x509.RevokedCertificate]) -> str:
        builder = x509.CertificateRevocationListBuilder(self.ca.subject, VALID_FROM, NEVER_EXPIRES, [], entries)
        builder = builder.add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(self.key.public_key()), critical=False
        )
        # A CRL's number should rise with each new list, so the count of revoked certificates serves as one.
        builder = builder.add_extension(x509.CRLNumber(len(entries)), critical=False)
        return builder.sign(self.key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM).decode()


def _ca_certificate(key: PrivateKey, fleet: str, replaced_ca: bytes = b"") -> x509.Certificate:
    key_id = x509.SubjectKeyIdentifier.from_public_key(key.public_key()).digest.hex()[:16]
    unit = f"{key_id} {succession_mark(replaced_ca)}" if replaced_ca else key_id
    name = _x509_name(f"foglearn CA of {fleet}", unit)
    return _certificate_builder(name, name, key.public_key(), NEVER_EXPIRES, is_ca=True).sign(key, hashes.SHA256())


def _x509_name(common_name: str, unit: str) -> x509.Name:
    return x509.Name(
        [
            x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, unit),
            x509.NameAttribute(NameOID.COMMON_NAME, common_name),
        ]
    )


def _alternative_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host.partition("%")[0]))  # drops an IPv6 zone, as in fe80::1%eth0
    except ValueError:
        return x509.DNSName(host)


def _certificate_builder(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePublicKey, valid_until: datetime, is_ca: bool = False
) -> x509.CertificateBuilder:
    usage = x509.KeyUsage(
        digital_signature=True,
        key_agreement=not is_ca,
        key_cert_sign=is_ca,
        crl_sign=is_ca,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        x509.CertificateBuilder(issuer, subject, key, x509.random_serial_number(), VALID_FROM, valid_until)
        .add_extension(x509.BasicConstraints(ca=is_ca, path_length=0 if is_ca else None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )
