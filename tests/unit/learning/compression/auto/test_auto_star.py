"""fedavg with `compression.up: auto`: its keys, its machines in random schedules, and a simulated fleet."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest

from fog_common.errors import ConfigError
from fog_learning.compression.auto.chooser import SchemeChooser
from support.coded_schedules import REAL_OPS, CodedSchedule, job
from support.few import tiered_cases
from support.schedules import FaultRates

AUTO = {"up": "auto"}
QUORUM = {"quorum": 0.5, "grace_s": 0.1}
JOBS: list[dict[str, Any]] = [
    {"compression": AUTO},
    {"compression": AUTO, "stragglers": {**QUORUM, "late": "accept", "late_rounds": 2}},
    {"compression": AUTO, "participation": {"count": 2, "by": "fast"}},
    {"compression": {**AUTO, "down": {"quantize": 4}}, "stragglers": QUORUM, "evaluation": {"where": "federated"}},
]


@pytest.mark.parametrize(
    ("compression", "sections", "text"),
    [
        ({"up": "float16", "down": "auto"}, {}, "compression.down: auto follows"),
        ({**AUTO, "down": "union"}, {}, "compression.down: union fits only"),
        ({**AUTO, "feedback": False}, {}, "compression.feedback: up: auto"),
        ({"up": "float16", "sparse": False}, {}, "compression.sparse: only up: auto"),
        ({**AUTO, "schedule": [[1, "topk 0.5", ["trainer-0"]]]}, {}, "compression.schedule: this job cannot use"),
        (AUTO, {"method": {"name": "gossip"}}, "compression"),
    ],
)
def test_keys_that_do_not_work_with_auto_are_refused(compression: dict[str, Any], sections: dict[str, Any], text: str):
    with pytest.raises(ConfigError, match=text):
        job(compression, **sections)


@pytest.mark.thorough
@pytest.mark.parametrize("seed", tiered_cases(range(600), 1, 4))
def test_no_update_is_lost_or_counted_twice_when_schemes_change_at_random(seed: int, monkeypatch: pytest.MonkeyPatch):
    """The model is so small that the chooser would hardly change anything, so random choices overrule it."""
    close, mixes = SchemeChooser.close_round, set()

    def choose_at_random(self: SchemeChooser, number: int, *args: Any) -> None:
        close(self, number, *args)
        rng = Random(1000 * seed + number)
        for chosen in self.slots.values():
            chosen.level = rng.choice([chosen.level, rng.randrange(len(self.level_schemes))])
        mixes.add(frozenset(chosen.level for chosen in self.slots.values()))

    monkeypatch.setattr(SchemeChooser, "close_round", choose_at_random)
    schedule = CodedSchedule(
        job(rounds=12, **JOBS[seed % 4]),
        4,
        REAL_OPS,
        seed,
        FaultRates(crashes=seed // 4 % 4 * 3 + 2, leaves=seed % 5 == 4),
    )
    assert schedule.run(10_000).why == ""
    assert [record.round for record in schedule.hosts["server"].history] == list(range(1, 13))
    assert max(schedule.imbalances().values(), default=0.0) <= 1e-6
    assert not [name for name in schedule.measured if "bad" in name]
    assert max(map(len, mixes)) > 1
