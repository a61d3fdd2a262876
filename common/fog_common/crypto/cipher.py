"""The two ciphers, as deciding code knows them. Pure; `primitives` implements the protocols."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Final, Protocol

from fog_common.wire.types import CipherName

if TYPE_CHECKING:  # the daemon needs no tensors
    from fog_common.wire.tensors import Buffer

KEY_BYTES: Final = 32
NONCE_BYTES: Final = 12
TAG_BYTES: Final = 16


def choose_cipher(aes_support: Iterable[bool]) -> CipherName:
    """The cipher between processors, of which `aes_support` says whether each has instructions for AES (NodeFacts.aes)."""
    return "aes-gcm" if all(aes_support) else "chacha20-poly1305"


class Cipher(Protocol):
    """One key. The caller never seals twice with one nonce."""

    def seal_into(
        self, nonce: bytes, plaintext: Buffer, associated_data: bytes, output: bytearray | memoryview
    ) -> None:
        """into: TAG_BYTES longer than `plaintext`."""
        ...

    def open(self, nonce: bytes, ciphertext: Buffer, associated_data: bytes) -> bytes:
        """WireError (wrong_seal) unless key, nonce, associated data and bytes are those of the sender."""
        ...


class Primitives(Protocol):
    def derive_key(self, secret: bytes, info: bytes) -> bytes:
        """KEY_BYTES by HKDF with SHA-256 (RFC 5869)."""
        ...

    def cipher(self, name: CipherName, key: bytes) -> Cipher: ...

    def random_bytes(self, size: int) -> bytes:
        """Bytes that no other call gives, in this or any other process."""
        ...
