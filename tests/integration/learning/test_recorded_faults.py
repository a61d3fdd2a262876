"""The default for readings on real machines, as the README and the results page describe it."""

import pytest
from bench.sums.machines import RULES, measure

from support.real_data import real_data


@pytest.mark.filterwarnings("ignore:.*unusual")
@pytest.mark.parametrize(
    ("name", "min_caught", "max_healthy_share"), [("pump", 18, 0.1), ("wells+", 9, 0.06), ("compressors", 12, 0.025)]
)
def test_most_faults_are_caught_and_most_healthy_time_is_quiet(name, min_caught, max_healthy_share, monkeypatch):
    monkeypatch.setenv("FOGLEARN_DATA", str(real_data("faults").parent))
    caught, _, healthy_share, faulty_share = measure(name, RULES["baseline"])
    assert caught >= min_caught and healthy_share <= max_healthy_share and faulty_share >= 0.55
