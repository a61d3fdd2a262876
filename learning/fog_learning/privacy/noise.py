"""Secret random numbers from a stream cipher, for differential privacy noise and secure aggregation.

The job's seed is public, so nothing that protects data may be derived from it. This module imports only numpy and
cryptography, because it also runs in the Python environment of a user's own training code.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from cryptography.hazmat.primitives.ciphers import Cipher, CipherContext, algorithms, modes

from fog_learning.array_type import Array

BLOCK_VALUES = 1 << 16
"""The number of values drawn at a time, which is small enough to stay in the cache."""


class DpSgdMechanism(NamedTuple):
    """The parameters of one DP-SGD training that the node has recorded in its ledger of spent privacy budget.

    `sigma` is the noise multiplier, `rate` the probability that a row is in a batch, and `clip` the largest norm of a
    row's gradient. If `rate` and `sigma` are 0, the training reads no row.
    """

    sigma: float
    rate: float
    steps: int
    clip: float
    key: str
    """The key of the training's SecretStream, in hex."""


def dry_run_mechanism(rate: float, steps: int) -> DpSgdMechanism:
    """Return the parameters for a test run of DP-SGD.

    No ledger records it and its key is no secret, so all that it computes must be thrown away.
    """
    return DpSgdMechanism(sigma=1.0, rate=rate, steps=steps, clip=1.0, key="00" * 32)


def key_stream(key: bytes, aes: bool = False) -> CipherContext:
    """Return a ChaCha20 or AES-CTR cipher that turns zeros into the key stream of this 32-byte key.

    Use each key for one purpose only.
    """
    if aes:
        return Cipher(algorithms.AES(key), modes.CTR(bytes(16))).encryptor()
    return Cipher(algorithms.ChaCha20(key, bytes(16)), None).encryptor()


class SecretStream:
    """A random number generator whose output cannot be predicted without its key."""

    def __init__(self, key: bytes) -> None:
        self._cipher = key_stream(key)

    def uniform(self, count: int) -> Array:
        """Draw values in [0, 1) with 53 random bits each."""
        # Keep the top 53 of each 64 bits of the key stream, which is as many as a float64 holds exactly.
        return (np.frombuffer(self._cipher.update(bytes(8 * count)), "<u8") >> np.uint64(11)).view(np.int64) * 2.0**-53

    def normal(self, count: int) -> Array:
        """Draw standard normal values in float64, by the Box-Muller transform."""
        values = np.empty(count + count % 2)
        for start in range(0, count, BLOCK_VALUES):
            pairs = values[start : start + BLOCK_VALUES].reshape(2, -1)
            radius = np.sqrt(-2.0 * np.log(1.0 - self.uniform(pairs.shape[1])))
            angle = 2.0 * np.pi * self.uniform(pairs.shape[1])
            pairs[0] = radius * np.cos(angle)
            pairs[1] = radius * np.sin(angle)
        return values[:count]
