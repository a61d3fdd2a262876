"""Generates, encodes and reads P-256 keys. The same key serves TLS, signatures and key agreement."""

from __future__ import annotations

import re
from typing import Final

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from fog_common.errors import ConfigError, WireError
from fog_common.identity.pem_files import read_certificate_der
from fog_common.system.credentials import read_credential

PrivateKey = ec.EllipticCurvePrivateKey
_AFTER_KEY: Final = re.compile(r"-----END [A-Z ]*PRIVATE KEY-----")


def generate_key() -> PrivateKey:
    return ec.generate_private_key(ec.SECP256R1())


def encode_public_key(key: ec.EllipticCurvePublicKey) -> bytes:
    """Encode a public key as a compressed point of 33 bytes."""
    return key.public_bytes(serialization.Encoding.X962, serialization.PublicFormat.CompressedPoint)


def decode_public_key(point: bytes) -> ec.EllipticCurvePublicKey:
    """Decode a public key. Raise WireError if the bytes are not a point of the curve."""
    try:
        return ec.EllipticCurvePublicKey.from_encoded_point(ec.SECP256R1(), point)
    except ValueError:
        raise WireError("the public key is not a point of P-256", "bad_key") from None


def private_key_pem(key: PrivateKey) -> str:
    """Encode a private key as PKCS #8 in PEM, without a passphrase."""
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    ).decode()


def certificate_pem(certificate: bytes) -> str:
    """Convert a DER certificate to PEM."""
    return x509.load_der_x509_certificate(certificate).public_bytes(serialization.Encoding.PEM).decode()


def read_key(path: str, config_key: str) -> PrivateKey:
    """Read a P-256 private key. If the file holds none, raise a ConfigError that names `config_key`."""
    return _parse_key(read_credential(path, config_key), path, config_key)


def read_keys(path: str, config_key: str) -> list[PrivateKey]:
    """Read all private keys of a file, like `read_key`."""
    text = read_credential(path, config_key)
    ends = [match.end() for match in _AFTER_KEY.finditer(text)] or [len(text)]
    return [_parse_key(text[start:end], path, config_key) for start, end in zip([0, *ends], ends, strict=False)]


def _parse_key(text: str, path: str, config_key: str) -> PrivateKey:
    try:
        private_key = serialization.load_pem_private_key(text.encode(), None)
    except (TypeError, ValueError, UnsupportedAlgorithm):
        private_key = None
    if not isinstance(private_key, PrivateKey) or not isinstance(private_key.curve, ec.SECP256R1):
        raise ConfigError(f"{config_key}: {path} holds no private key of P-256 in PEM format without a passphrase")
    return private_key


def read_certificate(path: str, config_key: str) -> x509.Certificate:
    """Read a certificate. If the file holds none, raise a ConfigError that names `config_key`."""
    return parse_certificate(read_certificate_der(path, config_key), path, config_key)


def certificate_der(certificate: x509.Certificate) -> bytes:
    return certificate.public_bytes(serialization.Encoding.DER)


def parse_certificate(certificate: bytes, path: str, config_key: str) -> x509.Certificate:
    """Parse a DER certificate that comes from the file `path`, or raise a ConfigError that names `config_key`."""
    try:
        return x509.load_der_x509_certificate(certificate)
    except (ValueError, x509.InvalidVersion):
        raise ConfigError(f"{config_key}: the certificate in {path} is damaged") from None
