"""The DP-SGD of a preflight."""

from __future__ import annotations

from fog_learning.privacy.noise import Mechanism


def trial_mechanism(rate: float, steps: int) -> Mechanism:
    """Return a mechanism that no ledger records and whose key is no secret, so all that it computes must be thrown away."""
    return Mechanism(sigma=1.0, rate=rate, steps=steps, clip=1.0, key="00" * 32)
