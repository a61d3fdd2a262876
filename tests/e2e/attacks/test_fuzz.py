"""Short pieces of the campaign of `make attacks`."""

from __future__ import annotations

from pathlib import Path

import pytest
from bench.attacks.__main__ import ATTACKERS, run_campaign

from foglearn.fleet.broker import find_mosquitto
from support.broker import require_program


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
    require_program("mosquitto", find_mosquitto())
    assert run_campaign(tmp_path, seconds, 1, kinds, jobs) == []
