"""The keys with which a node, an operator or the coordinator signs, verifies, and wraps (encrypts) secrets."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final, cast, get_args

from cryptography import x509
from cryptography.exceptions import InvalidSignature, InvalidTag, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.x509.oid import NameOID

from fog_common.compat.backports import Self
from fog_common.crypto.primitives import PRIMITIVES
from fog_common.errors import ConfigError, WireError
from fog_common.identity.config import IdentityConfig
from fog_common.identity.interfaces import CertificateHolder, HolderKind
from fog_common.identity.keys import (
    PrivateKey,
    certificate_der,
    decode_public_key,
    encode_public_key,
    generate_key,
    parse_certificate,
    read_key,
)
from fog_common.identity.pem_files import ca_id, previous_certificate_path, read_certificate_der, read_fleet_cas
from fog_common.system.credentials import credential_path

POINT_BYTES: Final = 33
"""The length of a public key, which is a compressed point of the curve P-256."""
_SIGNATURE_ALGORITHM: Final = ec.ECDSA(hashes.SHA256())
_ZERO_NONCE: Final = bytes(12)
"""A constant nonce is safe, because each wrapping key is used only once."""


def verify_certificate(certificate: bytes, *cas: x509.Certificate) -> CertificateHolder:
    """Return the holder of a DER certificate, even an expired one. Raise WireError unless one of `cas` signed it."""
    try:
        parsed = x509.load_der_x509_certificate(certificate)
        ca = next((ca for ca in cas if ca.subject == parsed.issuer), cas[0])
        parsed.verify_directly_issued_by(ca)
        (name,) = parsed.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
        (kind,) = parsed.subject.get_attributes_for_oid(NameOID.ORGANIZATIONAL_UNIT_NAME)
        key = parsed.public_key()
    except (ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm, x509.InvalidVersion):
        raise WireError("the certificate was not issued by this fleet's CA", "foreign_certificate") from None
    if kind.value not in get_args(HolderKind) or not isinstance(key, ec.EllipticCurvePublicKey):
        raise WireError("the certificate does not belong to a member of the fleet", "foreign_certificate")
    return CertificateHolder(
        str(name.value),
        cast(HolderKind, kind.value),
        encode_public_key(key),
        parsed.serial_number,
        parsed.not_valid_after_utc.timestamp(),
        ca_id(certificate_der(ca)),
    )


def read_cas(path: str) -> list[x509.Certificate]:
    """Read the fleet's CAs from the file `identity.ca`, the newest first, or raise ConfigError."""
    return [parse_certificate(der, path, "identity.ca") for der in read_fleet_cas(path)]


def verified_holder_kind(certificate: bytes, ca_key: bytes) -> str:
    """Return the kind of a DER certificate's holder, or '' unless the CA with this public key signed it."""
    try:
        parsed = x509.load_der_x509_certificate(certificate)
        decode_public_key(ca_key).verify(parsed.signature, parsed.tbs_certificate_bytes, _SIGNATURE_ALGORITHM)
        (kind,) = parsed.subject.get_attributes_for_oid(NameOID.ORGANIZATIONAL_UNIT_NAME)
    except (ValueError, InvalidSignature, WireError, x509.InvalidVersion):
        return ""
    return str(kind.value)


def sign_statement(key: PrivateKey, statement: bytes) -> bytes:
    """Sign a statement (any bytes). It must begin with a prefix that no other kind of statement uses."""
    return key.sign(statement, _SIGNATURE_ALGORITHM)


@dataclass(frozen=True, slots=True)
class _Certificates:
    """The part of a keyring that changes with a renewal or a change of CA."""

    cas: Mapping[str, x509.Certificate]
    """By id, the newest first."""
    own: bytes
    holder: CertificateHolder
    previous: bytes


def _check_certificates(
    key: PrivateKey, own: bytes, cas: Sequence[x509.Certificate], previous: bytes = b""
) -> _Certificates:
    """Raise WireError unless `own` is for this key and from one of the CAs. A useless `previous` is dropped."""
    holder = verify_certificate(own, *cas)
    if holder.public_key != encode_public_key(key.public_key()):
        raise WireError("the certificate belongs to another key", "bad_key")
    try:
        earlier = verify_certificate(previous, *cas)
        is_useful = earlier.ca != holder.ca and earlier.public_key == holder.public_key
    except WireError:
        is_useful = False
    cas_by_id = {ca_id(certificate_der(ca)): ca for ca in cas}
    return _Certificates(cas_by_id, own, holder, previous if is_useful else b"")


def _read_certificates(key: PrivateKey, config: IdentityConfig) -> _Certificates:
    cas = read_cas(config.ca)
    own = read_certificate_der(config.certificate, "identity.certificate")
    previous = b""
    if len(cas) > 1:
        with contextlib.suppress(ConfigError):
            previous = read_certificate_der(previous_certificate_path(config.certificate), "state_dir")
    try:
        return _check_certificates(key, own, cas, previous)
    except WireError as error:
        text = f"identity.certificate: {config.certificate}: {error}"
        if error.reason == "foreign_certificate":
            text += f"; if the CA was replaced, both this file and {config.ca} must be the new ones"
        raise ConfigError(text) from None


def _file_versions(config: IdentityConfig) -> object:
    """Return a value that changes when the CA file or the certificate file does."""
    try:
        stats = [os.stat(credential_path(path)) for path in (config.ca, config.certificate)]
    except OSError:
        return None
    return [(stat.st_ino, stat.st_mtime_ns, stat.st_size) for stat in stats]


class Keyring:
    """Implements `interfaces.IdentityKeys`, which documents the methods.

    Wrapping is ECIES: ECDH with an ephemeral key, then HKDF, then ChaCha20-Poly1305.
    """

    primitives = PRIMITIVES

    def __init__(self, key: PrivateKey, certificate: bytes, *cas: x509.Certificate) -> None:
        """Raise WireError unless the certificate belongs to this key and was issued by one of the CAs."""
        self._key = key
        self._loaded = _check_certificates(key, certificate, cas)
        self._followed_files: IdentityConfig | None = None
        self._loaded_versions: object = None

    @classmethod
    def read(cls, config: IdentityConfig, follow_files: bool = True) -> Self:
        """Load the keyring. Raise ConfigError if a file is unreadable, or the three files do not belong together.

        With `follow_files`, it uses a new CA file or certificate as soon as the two fit each other and its key.
        """
        versions = _file_versions(config)
        key = read_key(config.key, "identity.key")
        loaded = _read_certificates(key, config)
        keyring = cls(key, loaded.own, *loaded.cas.values())
        keyring._loaded = loaded
        keyring._followed_files = config if follow_files else None
        keyring._loaded_versions = versions
        return keyring

    @property
    def _certificates(self) -> _Certificates:
        config = self._followed_files
        if config is not None and (versions := _file_versions(config)) != self._loaded_versions:
            with contextlib.suppress(ConfigError):  # one of the files may be only half copied
                self._loaded = _read_certificates(self._key, config)
                self._loaded_versions = versions
        return self._loaded

    @property
    def certificate(self) -> bytes:
        return self._certificates.own

    @property
    def previous_certificate(self) -> bytes:
        return self._certificates.previous

    def certificate_for(self, recipient: CertificateHolder) -> bytes:
        certificates = self._certificates
        if recipient.ca == certificates.holder.ca:
            return certificates.own
        return certificates.previous or certificates.own

    @property
    def local_holder(self) -> CertificateHolder:
        return self._certificates.holder

    @property
    def ca_ids(self) -> tuple[str, ...]:
        return tuple(self._certificates.cas)

    @property
    def ca_key(self) -> bytes:
        """The public key of the CA that has issued this member's certificate."""
        return self.ca_key_of(self.local_holder)

    def ca_key_of(self, holder: CertificateHolder) -> bytes:
        """Return the public key of the CA of a verified holder, encoded like `CertificateHolder.public_key`."""
        return encode_public_key(cast(ec.EllipticCurvePublicKey, self._certificates.cas[holder.ca].public_key()))

    def verify_certificate(self, certificate: bytes) -> CertificateHolder:
        return verify_certificate(certificate, *self._certificates.cas.values())

    def derive_secret(self, purpose: str) -> bytes:
        private_bytes = self._key.private_numbers().private_value.to_bytes(32, "big")
        return PRIMITIVES.derive_key(private_bytes, b"foglearn secret: " + purpose.encode())

    def sign(self, statement: bytes) -> bytes:
        return sign_statement(self._key, statement)

    def is_valid_signature(self, statement: bytes, signature: bytes, signer: CertificateHolder) -> bool:
        try:
            decode_public_key(signer.public_key).verify(signature, statement, _SIGNATURE_ALGORITHM)
        except InvalidSignature:
            return False
        return True

    def wrap(self, secret: bytes, recipient: CertificateHolder, context: bytes) -> bytes:
        return wrap_secret(secret, recipient.public_key, context)

    def unwrap(self, wrapped: bytes, context: bytes) -> bytes:
        return unwrap_secret(wrapped, self._key, context)


def wrap_secret(secret: bytes, public_key: bytes, context: bytes) -> bytes:
    """Encrypt a secret for the holder of a public key, as `IdentityKeys.wrap` does."""
    ephemeral = generate_key()
    point = encode_public_key(ephemeral.public_key())
    return point + _wrapping_cipher(ephemeral, public_key, point + public_key).encrypt(_ZERO_NONCE, secret, context)


def unwrap_secret(wrapped: bytes, key: PrivateKey, context: bytes) -> bytes:
    point = wrapped[:POINT_BYTES]
    try:
        cipher = _wrapping_cipher(key, point, point + encode_public_key(key.public_key()))
        return cipher.decrypt(_ZERO_NONCE, wrapped[POINT_BYTES:], context)
    except InvalidTag:
        raise WireError("the secret was wrapped for another key or purpose, or altered", "wrong_seal") from None


def _wrapping_cipher(key: PrivateKey, peer_public_key: bytes, both_public_keys: bytes) -> ChaCha20Poly1305:
    shared_secret = key.exchange(ec.ECDH(), decode_public_key(peer_public_key))
    return ChaCha20Poly1305(PRIMITIVES.derive_key(shared_secret, b"foglearn wrap: " + both_public_keys))
