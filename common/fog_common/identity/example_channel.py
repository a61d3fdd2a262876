"""The cryptography of the channel in which examples and labels travel (see `fog_common.wire.data.examples`)."""

from __future__ import annotations

from typing import Final

import msgspec

from fog_common.crypto.primitives import PRIMITIVES
from fog_common.errors import WireError
from fog_common.identity.keyring import unwrap_secret, wrap_secret
from fog_common.identity.keys import encode_public_key, generate_key

Purpose = tuple[str | int, ...]
NONCE_BYTES: Final = 12
TAG_BYTES: Final = 16


class OneTimeKey:
    """A key pair for one channel to a node without certificates. It proves nothing about who holds it."""

    def __init__(self) -> None:
        self._key = generate_key()
        self.public_key = encode_public_key(self._key.public_key())

    def unwrap(self, wrapped: bytes, purpose: Purpose) -> bytes:
        """Reverse `wrap_for_one_time_key`. Raise WireError if the bytes or the purpose differ."""
        return unwrap_secret(wrapped, self._key, msgspec.msgpack.encode(purpose))


def wrap_for_one_time_key(secret: bytes, public_key: bytes, purpose: Purpose) -> bytes:
    return wrap_secret(secret, public_key, msgspec.msgpack.encode(purpose))


def encrypt(key: bytes, content: bytes, purpose: Purpose) -> bytes:
    """Encrypt and authenticate `content` with a channel's key. The result begins with a random nonce."""
    nonce = PRIMITIVES.random_bytes(NONCE_BYTES)
    output = bytearray(len(content) + TAG_BYTES)
    PRIMITIVES.cipher("chacha20-poly1305", key).seal_into(nonce, content, msgspec.msgpack.encode(purpose), output)
    return nonce + output


def decrypt(key: bytes, encrypted: bytes, purpose: Purpose) -> bytes:
    """Reverse `encrypt`. Raise WireError if the bytes, the key or the purpose differ."""
    if len(encrypted) < NONCE_BYTES + TAG_BYTES:
        raise WireError("it is not encrypted", "wrong_seal")
    cipher = PRIMITIVES.cipher("chacha20-poly1305", key)
    return cipher.open(encrypted[:NONCE_BYTES], encrypted[NONCE_BYTES:], msgspec.msgpack.encode(purpose))
