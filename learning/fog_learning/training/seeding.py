"""Seeds the global random generators before a user's training code (a Learner) or aggregation (a Strategy) runs.

The seed normally follows from the job's public seed, so that a round can be repeated. If the code may draw noise for
differential privacy, as with Opacus or Flower, it comes from a secret.
"""

from __future__ import annotations

import hashlib
import random
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

import numpy as np

MT_WORDS: Final = 624
"""The number of 32-bit words in the state of a Mersenne Twister."""
TORCH_STATE_OFFSET: Final = 24
"""Where those words begin in `torch.get_rng_state()`, which holds each in 8 bytes."""
FLOWER_NOISE_MODULES: Final = (
    "flwr.supercore.differential_privacy",
    "flwr.common.differential_privacy",
    "flwr.compat.common.dp",
    "flwr.common.dp",
)
"""The modules in which Flower's releases draw noise from `np.random`."""


def round_seed(seed: int, slot: int, round_number: int) -> int:
    """Return the seed for one round on one slot, given the job's seed."""
    return int.from_bytes(hashlib.blake2b(f"{seed}/{slot}/{round_number}".encode(), digest_size=4).digest(), "little")


class ImportRngState:
    """Replays the same random numbers for each import of a project, the user's folder of code.

    The imported copies then agree on anything drawn at import time, such as a random base model or synthetic data.
    """

    def __init__(self) -> None:
        self._python_state = random.getstate()
        self._numpy_state = np.random.get_state()
        self._torch_seed: int | None = None

    @contextmanager
    def replay(self) -> Iterator[None]:
        """Wrap one import."""
        random.setstate(self._python_state)
        np.random.set_state(self._numpy_state)
        if self._torch_seed is not None:
            sys.modules["torch"].manual_seed(self._torch_seed)
        yield
        if self._torch_seed is None and "torch" in sys.modules:  # the first import has loaded torch, which seeds itself
            self._torch_seed = sys.modules["torch"].initial_seed()


def seed_all(seed: int) -> None:
    """Seed `random`, numpy's global generator and, if it is imported, torch."""
    random.seed(seed)
    np.random.seed(seed)
    if (torch := sys.modules.get("torch")) is not None:
        torch.manual_seed(seed)


def seed_from_secret(secret: bytes) -> None:
    """Seed the same generators as `seed_all` from a full secret. A 32-bit seed could be found by brute force."""
    expanded_secret = hashlib.shake_256(secret).digest(3 * 4 * MT_WORDS)  # three states of 4-byte words
    random_words, numpy_words, torch_words = np.frombuffer(expanded_secret, "<u4").reshape(3, MT_WORDS)
    random.seed(random_words.tobytes())
    np.random.seed(numpy_words)
    if (torch := sys.modules.get("torch")) is not None:
        torch.manual_seed(int(torch_words[:2].view("<u8")[0]))  # a GPU uses all 64 bits, the CPU only the lower half
        # So overwrite the whole state of the CPU's Mersenne Twister with secret words.
        state = torch.get_rng_state()
        state.numpy()[TORCH_STATE_OFFSET:][: 8 * MT_WORDS].view(np.uint64)[:] = torch_words
        torch.set_rng_state(state)


class _SecretNumpy:
    """A proxy for numpy whose `random` is a separate generator, seeded by the operating system."""

    def __init__(self) -> None:
        self.random = np.random.RandomState()

    def __getattr__(self, name: str) -> Any:
        return getattr(np, name)


def protect_flower_noise() -> None:
    """Give Flower's noise modules a secret generator.

    Every Flower client loads those modules. Patching them keeps the global generators repeatable for clients that add
    no noise.
    """
    for name in FLOWER_NOISE_MODULES:
        if getattr(sys.modules.get(name), "np", None) is np:
            vars(sys.modules[name])["np"] = _SecretNumpy()


def noise_uses_global_generators() -> bool:
    """Whether a library is loaded that draws privacy noise from the generators that `seed_all` seeds."""
    return "opacus" in sys.modules or any(
        getattr(sys.modules.get(name), "np", None) is np for name in FLOWER_NOISE_MODULES
    )
