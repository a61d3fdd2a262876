"""Short pieces of the campaign of `make attacks`."""

from __future__ import annotations

from pathlib import Path

import pytest
from bench.attacks.__main__ import ATTACKERS, campaign

from foglearn.fleet.broker import find_mosquitto
from support.broker import needs


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seconds", "kinds", "jobs"),
    [
        (10.0, ("simulated",), ()),
        (5.0, tuple(ATTACKERS), ("fedavg",)),
        (5.0, tuple(ATTACKERS), ("fog-d2d",)),
    ],
    ids=["simulated", "fedavg", "fog-d2d"],
)
def test_mutated_messages_break_nothing(tmp_path: Path, seconds: float, kinds: tuple[str, ...], jobs: tuple[str, ...]):
    needs("mosquitto", find_mosquitto())
    assert campaign(tmp_path, seconds, 1, kinds, jobs) == []
