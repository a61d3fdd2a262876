"""Mutated messages of the attacks (bench.attacks)."""

from __future__ import annotations

import random

from bench.attacks.forging import pack
from bench.attacks.mutation import mutate_payload


def test_a_mutated_message_has_a_bounded_size():
    """Several changes of one message may each repeat a list; the lists in it do not multiply without end."""
    message = pack({"type": "x", "workers": [[[["s", 1, 2.0]]]]})
    assert max(len(mutate_payload(random.Random(seed), message)) for seed in range(2000)) < 20_000_000
