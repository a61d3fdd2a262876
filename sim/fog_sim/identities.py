"""Identities of a simulated fleet. Frames are sealed with the real ciphers; certificates, signatures and random bytes are stand-ins
of about the real sizes, which follow from the seed, so that a run can be repeated. They protect nothing."""

from __future__ import annotations

import hashlib
import math
import random
from typing import Final, cast

from fog_common.crypto.cipher import Cipher
from fog_common.crypto.primitives import PRIMITIVES
from fog_common.errors import WireError
from fog_common.identity.interfaces import Holder, HolderKind
from fog_common.wire.types import CipherName

CERTIFICATE_BYTES: Final = 480
SIGNATURE_BYTES: Final = 71
WRAPPING_BYTES: Final = 49


class SeededPrimitives:
    def __init__(self, seed: str) -> None:
        self._random = random.Random(seed)

    def derived(self, secret: bytes, info: bytes) -> bytes:
        return PRIMITIVES.derived(secret, info)

    def cipher(self, name: CipherName, key: bytes) -> Cipher:
        return PRIMITIVES.cipher(name, key)

    def random(self, size: int) -> bytes:
        return self._random.randbytes(size)


class SimKeys:
    """See fog_common.identity.interfaces.Keys."""

    def __init__(self, name: str, kind: HolderKind, seed: int) -> None:
        self.certificate = f"{kind} {name}".encode().ljust(CERTIFICATE_BYTES)
        self.own = self.holder(self.certificate)
        self.primitives = SeededPrimitives(f"keys-{name}-{seed}")

    def holder(self, certificate: bytes) -> Holder:
        kind, name = certificate.decode().split()
        return Holder(name, cast(HolderKind, kind), _hashed(33, name.encode()), 1, math.inf)

    def secret(self, purpose: str) -> bytes:
        return _hashed(32, self.own.public_key, purpose.encode())

    def sign(self, statement: bytes) -> bytes:
        return _hashed(SIGNATURE_BYTES, self.own.public_key, statement)

    def is_signed(self, statement: bytes, signature: bytes, by: Holder) -> bool:
        return signature == _hashed(SIGNATURE_BYTES, by.public_key, statement)

    def wrap(self, secret: bytes, to: Holder, context: bytes) -> bytes:
        return _hashed(WRAPPING_BYTES, to.public_key, context, secret) + secret

    def unwrap(self, wrapped: bytes, context: bytes) -> bytes:
        if wrapped != self.wrap(wrapped[WRAPPING_BYTES:], self.own, context):
            raise WireError("the secret was wrapped for another key or purpose, or altered", "wrong_seal")
        return wrapped[WRAPPING_BYTES:]


def _hashed(size: int, *parts: bytes) -> bytes:
    return hashlib.shake_128(b"".join(parts)).digest(size)
