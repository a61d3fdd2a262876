"""Keys on the curve P-256, which TLS, signatures and key agreement share, and their files."""

from __future__ import annotations

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from fog_common.errors import ConfigError, WireError
from fog_common.identity.pem_files import certificate_in
from fog_common.system.credentials import credential

PrivateKey = ec.EllipticCurvePrivateKey


def new_key() -> PrivateKey:
    return ec.generate_private_key(ec.SECP256R1())


def point_of(key: ec.EllipticCurvePublicKey) -> bytes:
    """The public key in 33 bytes."""
    return key.public_bytes(serialization.Encoding.X962, serialization.PublicFormat.CompressedPoint)


def public_key_of(point: bytes) -> ec.EllipticCurvePublicKey:
    """WireError for bytes that are not a point of the curve."""
    try:
        return ec.EllipticCurvePublicKey.from_encoded_point(ec.SECP256R1(), point)
    except ValueError:
        raise WireError("the public key is not a point of P-256", "bad_key") from None


def key_text(key: PrivateKey) -> str:
    """The file of a private key: PKCS #8 in PEM, without a passphrase."""
    return key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()).decode()


def certificate_text(certificate: bytes) -> str:
    """A DER certificate as PEM."""
    return x509.load_der_x509_certificate(certificate).public_bytes(serialization.Encoding.PEM).decode()


def read_key(path: str, key: str) -> PrivateKey:
    """ConfigError, which names the configuration's `key`, unless the file holds a key of P-256."""
    try:
        private = serialization.load_pem_private_key(credential(path, key).encode(), None)
    except (TypeError, ValueError, UnsupportedAlgorithm):
        private = None
    if not isinstance(private, PrivateKey) or not isinstance(private.curve, ec.SECP256R1):
        raise ConfigError(f"{key}: {path} holds no private key of P-256 in PEM format without a passphrase")
    return private


def read_certificate(path: str, key: str) -> x509.Certificate:
    """ConfigError, which names the configuration's `key`, unless the file holds a certificate."""
    try:
        return x509.load_der_x509_certificate(certificate_in(path, key))
    except ValueError:
        raise ConfigError(f"{key}: the certificate in {path} is damaged") from None
