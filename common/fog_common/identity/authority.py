"""The certificate authority (CA) of a fleet, that is of a coordinator with its nodes.

A certificate gives its holder's name as the common name, and the holder's kind (node, operator, broker and so on) as
the organisational unit.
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
from fog_common.identity.keys import PrivateKey, decode_public_key, generate_key, read_certificate, read_key

VALID_FROM: Final = datetime(2000, 1, 1, tzinfo=timezone.utc)
"""Every certificate is valid from this date, so that a node whose clock is behind still accepts it."""
NEVER_EXPIRES: Final = datetime(9999, 12, 31, 23, 59, 59, tzinfo=timezone.utc)
"""The expiry date of the CA's certificate, which means "never" (RFC 5280, section 4.1.2.5)."""


class CertificateAuthority:
    """Issues and revokes the fleet's certificates. It implements `interfaces.Issuer`."""

    def __init__(self, key: PrivateKey, ca: x509.Certificate) -> None:
        self.key = key
        self.ca = ca

    @classmethod
    def new(cls, fleet: str) -> Self:
        key = generate_key()
        key_id = x509.SubjectKeyIdentifier.from_public_key(key.public_key()).digest.hex()[:16]
        name = _x509_name(f"foglearn CA of {fleet}", key_id)
        builder = _certificate_builder(name, name, key.public_key(), NEVER_EXPIRES, is_ca=True)
        return cls(key, builder.sign(key, hashes.SHA256()))

    @classmethod
    def read(cls, ca_path: str, key_path: str) -> Self:
        """Load the CA. Raise ConfigError if a file is unreadable, or the key does not match the certificate."""
        key = read_key(key_path, "ca_key")
        ca = read_certificate(ca_path, "identity.ca")
        if key.public_key() != ca.public_key():
            raise ConfigError(f"ca_key: {key_path} is not the key of the CA in {ca_path}")
        return cls(key, ca)

    @property
    def certificate(self) -> bytes:
        """The CA's own certificate as DER."""
        return self.ca.public_bytes(serialization.Encoding.DER)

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
        """Return a CRL in PEM. It never expires, because a broker with an expired list refuses all clients."""
        entries = [x509.RevokedCertificateBuilder(serial, VALID_FROM).build() for serial in serials]
        builder = x509.CertificateRevocationListBuilder(self.ca.subject, VALID_FROM, NEVER_EXPIRES, [], entries)
        builder = builder.add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(self.key.public_key()), critical=False
        )
        # A CRL's number should rise with each new list, so the count of revoked certificates serves as one.
        builder = builder.add_extension(x509.CRLNumber(len(entries)), critical=False)
        return builder.sign(self.key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM).decode()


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
