"""The random numbers of a Learner's calls."""

from __future__ import annotations

import hashlib
import random
import sys

import numpy as np


def round_seed(seed: int, slot: int, number: int) -> int:
    """Return the seed with which a slot trains in a round of a job with this seed."""
    return int.from_bytes(hashlib.blake2b(f"{seed}/{slot}/{number}".encode(), digest_size=4).digest(), "little")


def seed_all(seed: int) -> None:
    """Seed `random`, numpy's global generator and, if it is imported, torch."""
    random.seed(seed)
    np.random.seed(seed)
    if (torch := sys.modules.get("torch")) is not None:
        torch.manual_seed(seed)
