"""The interfaces through which code uses certificates and keys without importing a cryptography library.

`keyring.py` implements `IdentityKeys`, and `authority.py` implements `Issuer`.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Literal, Protocol

from msgspec import Struct

from fog_common.crypto.cipher import Primitives

HolderKind = Literal["coordinator", "broker", "bridge", "node", "operator", "device"]
"""A bridge links two brokers, an operator manages the fleet, and a device only sends requests to served models."""


class CertificateHolder(Struct, frozen=True):
    """A member of the fleet, as described by its certificate from the fleet's CA."""

    name: str
    """The holder's user name at the broker."""
    kind: HolderKind
    public_key: bytes
    """A compressed point of P-256, in 33 bytes."""
    serial: int
    expires_at: float
    """Unix time."""
    ca: str = ""
    """The id of the CA that has issued the certificate (see `pem_files.ca_id`)."""


class IdentityKeys(Protocol):
    """What a member of the fleet can do with its private key and the certificate of the fleet's CA."""

    @property
    def local_holder(self) -> CertificateHolder:
        """This member, as its own certificate describes it."""
        ...

    @property
    def certificate(self) -> bytes:
        """This member's certificate as DER."""
        ...

    @property
    def previous_certificate(self) -> bytes:
        """The certificate that this member had from the old CA. It is empty unless the CA is being replaced."""
        ...

    def certificate_for(self, recipient: CertificateHolder) -> bytes:
        """Return the certificate of this member that the recipient is sure to be able to verify."""
        ...

    @property
    def ca_ids(self) -> tuple[str, ...]:
        """The CAs that this member trusts, the newest first. There are two while the CA is being replaced."""
        ...

    @property
    def primitives(self) -> Primitives:
        """The symmetric ciphers, for use with a key that `unwrap` has returned."""
        ...

    def verify_certificate(self, certificate: bytes) -> CertificateHolder:
        """Return the holder of a DER certificate, even an expired one. Raise WireError unless the CA signed it."""
        ...

    def derive_secret(self, purpose: str) -> bytes:
        """Derive 32 bytes deterministically from the private key and the purpose."""
        ...

    def sign(self, statement: bytes) -> bytes:
        """Sign a statement (any bytes). It must begin with a prefix that no other kind of statement uses."""
        ...

    def is_valid_signature(self, statement: bytes, signature: bytes, signer: CertificateHolder) -> bool: ...

    def wrap(self, secret: bytes, recipient: CertificateHolder, context: bytes) -> bytes:
        """Encrypt a secret so that only the recipient can unwrap it, and only with the same context.

        The result is 49 bytes longer than the secret. It does not authenticate the sender.
        """
        ...

    def unwrap(self, wrapped: bytes, context: bytes) -> bytes:
        """Decrypt a wrapped secret. Raise WireError if it was altered, or wrapped for another key or context."""
        ...


class Issuer(Protocol):
    """What the holder of the CA's private key can do."""

    @property
    def certificate(self) -> bytes:
        """The CA's own certificate as DER."""
        ...

    @property
    def previous(self) -> Issuer | None:
        """The CA that this one is replacing, or None if no change is under way."""
        ...

    def trust_list(self) -> bytes:
        """Return the signed list of the CAs that nodes should trust now (see `trust_list.py`)."""
        ...

    def issue(self, name: str, kind: HolderKind, public_key: bytes, expires_at: float) -> bytes:
        """Issue a certificate and return it as DER. Raise WireError if the key is not a point of P-256."""
        ...

    def revocation_list(self, serials: Iterable[int]) -> str:
        """Return a certificate revocation list in PEM that never expires."""
        ...
