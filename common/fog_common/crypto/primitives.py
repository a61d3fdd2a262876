"""Implements authenticated encryption, key derivation and random bytes, the interfaces of `cipher.py`.

It uses the package `cryptography` and the kernel's randomness.
"""

from __future__ import annotations

import os
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.ciphers.aead import AESGCM, ChaCha20Poly1305
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from fog_common.crypto.cipher import KEY_BYTES, Cipher, Primitives
from fog_common.errors import WireError
from fog_common.wire.tensors import Buffer
from fog_common.wire.types import CipherName


class _Cipher:
    __slots__ = ("_aead",)

    def __init__(self, name: CipherName, key: bytes) -> None:
        self._aead = AESGCM(key) if name == "aes-gcm" else ChaCha20Poly1305(key)

    def seal_into(
        self, nonce: bytes, plaintext: Buffer, associated_data: bytes, output: bytearray | memoryview
    ) -> None:
        self._aead.encrypt_into(nonce, plaintext, associated_data, output)

    def open(self, nonce: bytes, ciphertext: Buffer, associated_data: bytes) -> bytes:
        try:
            return self._aead.decrypt(nonce, ciphertext, associated_data)
        except InvalidTag:
            raise WireError("the bytes were altered, or sealed with another key", "wrong_seal") from None


class _Primitives:
    def derive_key(self, secret: bytes, info: bytes) -> bytes:
        return HKDF(hashes.SHA256(), KEY_BYTES, salt=None, info=info).derive(secret)

    def cipher(self, name: CipherName, key: bytes) -> Cipher:
        return _Cipher(name, key)

    def random_bytes(self, size: int) -> bytes:
        return os.urandom(size)


PRIMITIVES: Final[Primitives] = _Primitives()
