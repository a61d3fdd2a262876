"""The interfaces to the two ciphers that encrypt messages end to end, AES-GCM and ChaCha20-Poly1305.

Protocol code depends only on these interfaces, so that it imports no cryptography library and draws no randomness of
its own. To seal means to encrypt and authenticate. `primitives.py` has the implementations.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Final, Protocol

from fog_common.wire.types import CipherName

if TYPE_CHECKING:  # so that a node's daemon, which handles no tensors, does not import that module
    from fog_common.wire.tensors import Buffer

KEY_BYTES: Final = 32
NONCE_BYTES: Final = 12
TAG_BYTES: Final = 16


def choose_cipher(aes_support: Iterable[bool]) -> CipherName:
    """Choose the cipher for a group of nodes, given whether each has AES instructions (`NodeFacts.aes`)."""
    return "aes-gcm" if all(aes_support) else "chacha20-poly1305"


class Cipher(Protocol):
    """Authenticated encryption with one key. The caller must never seal twice with the same nonce."""

    def seal_into(
        self, nonce: bytes, plaintext: Buffer, associated_data: bytes, output: bytearray | memoryview
    ) -> None:
        """Encrypt `plaintext` into `output`, which must be TAG_BYTES longer."""
        ...

    def open(self, nonce: bytes, ciphertext: Buffer, associated_data: bytes) -> bytes:
        """Decrypt and verify a ciphertext.

        Raises:
            WireError: The key, nonce, associated data or bytes are not the sender's. Its reason is `wrong_seal`.
        """
        ...


class Primitives(Protocol):
    """Key derivation, ciphers and randomness, bundled so that they can be passed to protocol code."""

    def derive_key(self, secret: bytes, info: bytes) -> bytes:
        """Derive a key of KEY_BYTES by HKDF with SHA-256 (RFC 5869)."""
        ...

    def cipher(self, name: CipherName, key: bytes) -> Cipher: ...

    def random_bytes(self, size: int) -> bytes:
        """Return random bytes that no other call returns, in this process or any other."""
        ...
