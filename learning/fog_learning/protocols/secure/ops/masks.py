"""Derives the keys and masks of one group of members in one attempt at secure aggregation (Bonawitz et al. 2017).

A member is a node that sends an update, and is identified by its slot number. It adds a self mask from a secret seed,
and a pairwise mask for each other member, which cancels in the sum. It also sends the others encrypted Shamir shares of
its secrets, so that the masks can be removed even if it drops out. An attempt is one run of this, with new keys.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from hashlib import sha256
from typing import Final, NamedTuple

import msgspec
import numpy as np
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey

from fog_common.crypto.primitives import PRIMITIVES
from fog_learning.core.arrays import Arrays
from fog_learning.privacy.noise import BLOCK_VALUES, key_stream
from fog_learning.protocols.secure.messages import Attempt, MemberKeys
from fog_learning.protocols.secure.ops.encoding import METRICS, VECTORS, add_to_big_int

_ZEROS: Final = memoryview(bytes(8 * BLOCK_VALUES))


class Mask(NamedTuple):
    """The key of a pseudorandom stream, and whether the stream is added (1) or subtracted (-1)."""

    key: bytes
    sign: int


def public_key(secret: bytes) -> bytes:
    return X25519PrivateKey.from_private_bytes(secret).public_key().public_bytes_raw()


class GroupKeys:
    """Derives a group's keys by HKDF.

    Each key is bound to the job, the attempt, the digest of the weights and the members, so it is useless elsewhere.
    """

    def __init__(self, job: str, attempt: Attempt, model_digest: str, members: Sequence[MemberKeys]) -> None:
        self._members = {member.slot: member for member in members}
        self._aes = all(member.aes for member in members)
        public_keys = [(member.slot, member.mask_key, member.share_key) for member in members]
        self._context = sha256(msgspec.msgpack.encode((job, attempt, model_digest, public_keys))).digest()

    def self_mask(self, seed: bytes, sign: int) -> Mask:
        return Mask(self._derive_key(seed, "own mask"), sign)

    def pairwise_masks(self, slot: int, secret: bytes, others: Iterable[int]) -> list[Mask]:
        """Return the masks of a member with these others, each of which adds the same one with the opposite sign."""
        key = X25519PrivateKey.from_private_bytes(secret)
        return [
            Mask(self._agree_key(key, self._members[other].mask_key, "pair mask"), 1 if slot < other else -1)
            for other in others
            if other != slot
        ]

    def share_keys(self, slot: int, secret: bytes, sending: bool) -> dict[int, bytes]:
        """Return the keys that encrypt the shares which a member sends to, or receives from, each member.

        Each key is used only once.
        """
        key = X25519PrivateKey.from_private_bytes(secret)
        return {
            other: self._agree_key(key, member.share_key, f"shares of {slot if sending else other}")
            for other, member in self._members.items()
        }

    def apply_masks(self, masks: Sequence[Mask], encoded: Arrays) -> None:
        """Add the masks in place to an update in integer form, both to its tensors (VECTORS) and to its METRICS.

        The tensors are masked BLOCK_VALUES values at a time, to stay in the processor's cache. The bytes of METRICS are
        masked as one big integer, with wrap-around.
        """
        streams = [(key_stream(mask.key, self._aes), mask.sign) for mask in masks]
        # Encrypting zeros yields the key stream. `update_into` needs room for one more cipher block in its output.
        buffer = bytearray(len(_ZEROS) + 16)
        for name in VECTORS:
            for start in range(0, len(encoded[name]), BLOCK_VALUES):
                block = encoded[name][start : start + BLOCK_VALUES]
                zeros = _ZEROS[: block.nbytes]
                mask = np.frombuffer(buffer, block.dtype, len(block))
                for stream, sign in streams:
                    stream.update_into(zeros, buffer)
                    if sign > 0:
                        np.add(block, mask, out=block)
                    else:
                        np.subtract(block, mask, out=block)
        metric_zeros = bytes(len(encoded[METRICS]))
        metrics_mask = sum(sign * int.from_bytes(stream.update(metric_zeros), "big") for stream, sign in streams)
        add_to_big_int(encoded[METRICS], metrics_mask)

    def _agree_key(self, key: X25519PrivateKey, public: bytes, purpose: str) -> bytes:
        return self._derive_key(key.exchange(X25519PublicKey.from_public_bytes(public)), purpose)

    def _derive_key(self, secret: bytes, purpose: str) -> bytes:
        return PRIMITIVES.derive_key(secret, b"foglearn secure aggregation: " + self._context + purpose.encode())
