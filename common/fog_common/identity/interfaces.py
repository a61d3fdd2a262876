"""Certificates and keys for deciding code: plain values and two protocols. Pure; `keyring` and `authority` implement them."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Literal, Protocol

from msgspec import Struct

from fog_common.crypto.cipher import Primitives

HolderKind = Literal["coordinator", "broker", "bridge", "node", "operator", "device"]


class CertificateHolder(Struct, frozen=True):
    """The content of a certificate of the fleet's CA."""

    name: str
    """The user at the broker."""
    kind: HolderKind
    public_key: bytes
    """A point of P-256, compressed: 33 bytes."""
    serial: int
    expires_at: float
    """Unix time."""


class IdentityKeys(Protocol):
    """The private key of one holder, and the fleet's CA."""

    @property
    def local_holder(self) -> CertificateHolder: ...

    @property
    def certificate(self) -> bytes:
        """The own certificate as DER."""
        ...

    @property
    def primitives(self) -> Primitives:
        """The ciphers for keys that were unwrapped."""
        ...

    def verify_certificate(self, certificate: bytes) -> CertificateHolder:
        """The content of a DER certificate, expired or not. WireError unless the fleet's CA has signed it."""
        ...

    def derive_secret(self, purpose: str) -> bytes:
        """32 bytes that follow from the private key and the purpose."""
        ...

    def sign(self, statement: bytes) -> bytes:
        """statement: begins with words that no other kind of statement begins with."""
        ...

    def is_valid_signature(self, statement: bytes, signature: bytes, signer: CertificateHolder) -> bool: ...

    def wrap(self, secret: bytes, recipient: CertificateHolder, context: bytes) -> bytes:
        """The secret in a form that only that holder opens, with the same context; 49 bytes longer. It does not prove its sender."""
        ...

    def unwrap(self, wrapped: bytes, context: bytes) -> bytes:
        """WireError if it was wrapped for another key or context, or altered."""
        ...


class Issuer(Protocol):
    """The private key of the fleet's CA."""

    @property
    def certificate(self) -> bytes:
        """The CA's own certificate as DER."""
        ...

    def issue(self, name: str, kind: HolderKind, public_key: bytes, expires_at: float) -> bytes:
        """A certificate as DER. WireError if the key is not a point of P-256."""
        ...

    def revocation_list(self, serials: Iterable[int]) -> str:
        """A CRL in PEM that never runs out."""
        ...
