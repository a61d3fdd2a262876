"""The default for readings on real machines, as the README and the results page describe it."""

import pandas as pd
import pytest
from bench.sums import verdicts
from bench.sums.machines import measure
from bench.sums.replay import Replay

from support.few import tiered_cases
from support.real_data import real_data


@pytest.mark.filterwarnings("ignore:.*unusual")
@pytest.mark.parametrize(
    ("name", "min_caught", "max_healthy_share"), [("pump", 18, 0.1), ("wells+", 9, 0.06), ("compressors", 12, 0.025)]
)
def test_most_faults_are_caught_and_most_healthy_time_is_quiet(name, min_caught, max_healthy_share, monkeypatch):
    monkeypatch.setenv("FOGLEARN_DATA", str(real_data("faults").parent))
    caught, _, healthy_share, faulty_share = measure(name)[0]
    assert caught >= min_caught and healthy_share <= max_healthy_share and faulty_share >= 0.55


@pytest.mark.parametrize(("name", "min_caught", "max_false_alarms"), [("water", 42, 30), ("gas-turbine", 7, 15)])
def test_faults_are_caught_over_months_with_few_false_alarms(name, min_caught, max_false_alarms, monkeypatch):
    monkeypatch.setenv("FOGLEARN_DATA", str(real_data("months").parent))
    caught, false_alarms, _, _ = measure(name)[0]
    assert caught >= min_caught and false_alarms <= max_false_alarms


def test_verdicts_quieten_a_server_that_was_mostly_in_alarm(monkeypatch):
    monkeypatch.setenv("FOGLEARN_DATA", str(real_data("faults").parent))
    caught, _, healthy_share, _ = verdicts.measure("servers", "true", cases=["machine-3-4"])[0][0]
    assert caught >= 1 and healthy_share <= 0.06  # without verdicts, 1 and 0.88


@pytest.mark.parametrize(("name", "faults"), tiered_cases([("healthy-wells", 0), ("engines", 12)], 1, 1))
def test_a_learning_period_ends_as_well_as_a_training(name, faults, monkeypatch):
    monkeypatch.setenv("FOGLEARN_DATA", str(real_data("faults").parent))
    caught, false_alarms, healthy_share, _ = verdicts.measure(name, "watch")[0][0]
    assert caught == faults and false_alarms <= 1 and healthy_share <= 0.002


def test_a_real_compressors_stop_alarms_again_after_one_was_expected(tmp_path):
    table = pd.read_parquet(real_data("faults") / "compressors.parquet").query("case == 'Refrigerator' and trains")
    normal = table[["time", "watts"]].assign(machine="fridge")
    replay, day = Replay(tmp_path, normal), normal[:2880]
    for number in range(2):
        later = day.assign(time=day["time"] + pd.Timedelta(days=4 + number))
        before = len(replay.alarms)
        replay.feed(later.assign(watts=later["watts"].where(later["time"].dt.hour < 18, 0.0)))
        assert len(replay.alarms) > before and replay.alarms[-1].ended_at is None
        assert replay.close(len(replay.alarms), "expected") == ""
        replay.refit()
