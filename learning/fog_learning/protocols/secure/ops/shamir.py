"""Shamir's secret sharing (1979) of 32-byte secrets, in a prime field.

Holders are numbered from 0, and the share of holder s is the polynomial's value at s + 1.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache
from math import prod
from typing import Final

PRIME: Final = 2**256 - 189
SECRET_BYTES: Final = 32


def new_secret(random_bytes: Callable[[int], bytes]) -> bytes:
    return (int.from_bytes(random_bytes(SECRET_BYTES), "big") % PRIME).to_bytes(SECRET_BYTES, "big")


def split(
    secret: bytes, holders: Iterable[int], threshold: int, random_bytes: Callable[[int], bytes]
) -> dict[int, bytes]:
    """Return a share for each holder. Any `threshold` of them give the secret, and fewer say nothing about it."""
    coefficients = [
        *(int.from_bytes(new_secret(random_bytes), "big") for _ in range(threshold - 1)),
        int.from_bytes(secret, "big"),
    ]
    shares = {}
    for holder in holders:
        value = 0
        for coefficient in coefficients:  # Horner's rule, which makes the secret the constant term
            value = value * (holder + 1) + coefficient
        shares[holder] = (value % PRIME).to_bytes(SECRET_BYTES, "big")
    return shares


def combine(shares: Mapping[int, bytes]) -> bytes:
    """Recover the secret from at least `threshold` shares, which are keyed by their holder."""
    terms = (
        weight * int.from_bytes(share, "big")
        for weight, share in zip(_lagrange_weights(tuple(shares)), shares.values(), strict=True)
    )
    return (sum(terms) % PRIME).to_bytes(SECRET_BYTES, "big")


@lru_cache(maxsize=1)
def _lagrange_weights(holders: tuple[int, ...]) -> list[int]:
    """Return the factor of each holder's share in the polynomial's value at 0."""
    weights = []
    for holder in holders:
        numerator = prod(other + 1 for other in holders if other != holder)
        denominator = prod(other - holder for other in holders if other != holder)
        weights.append(numerator * pow(denominator, -1, PRIME) % PRIME)
    return weights
