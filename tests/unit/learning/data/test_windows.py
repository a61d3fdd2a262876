"""Windows of a time series: how they are cut, held out and prepared for prediction."""

from __future__ import annotations

import random
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.wire.data.windows import Windowing
from fog_coordinator.preflight.consistency import _late_examples_problem, _shape_mismatch
from fog_coordinator.serving.rollout_candidate import _breaking_changes
from fog_learning.data import DataError, Dataset, LoadOptions
from fog_learning.data.loading import load_dataset
from fog_learning.data.moments import describe_examples
from fog_learning.data.requests.prediction_inputs import PredictionInputs, load_prediction_inputs
from fog_learning.data.scaling import derive_model_inputs
from fog_learning.data.series import windows
from fog_learning.data.series.holdout import split_by_time
from fog_learning.data.splits.exit_holdout import split_exit_holdout
from fog_learning.validation.job_reader import job_from
from support.serving import SIGNATURE

WINDOWING = Windowing(4, 2, "t", "unit")


def table(
    folder: Path, rows: Iterable[Iterable[object]], header: str = "t,unit,v,label", name: str = "log.csv"
) -> Path:
    (folder / name).write_text("\n".join([header, *(",".join(map(str, row)) for row in rows)]) + "\n")
    return folder / name


def log(times: Iterable[float], unit: str = "a", base: int = 0) -> list[list[object]]:
    """Rows whose value tells where they come from."""
    return [[time, unit, base + time, "up"] for time in times]


def loaded(place: Path, windowing: Windowing = WINDOWING, **columns: Any) -> Dataset:
    return load_dataset("log", {"log": str(place)}, {}, LoadOptions(windows=windowing, **columns))


def prediction_inputs(file: Path, windowing: Windowing = WINDOWING, **columns: Any) -> PredictionInputs:
    return load_prediction_inputs(file, LoadOptions(features=("v",), windows=windowing, **columns), (1, 4))


def test_windows_cross_neither_a_gap_nor_a_group(tmp_path: Path):
    rows = prediction_inputs(
        table(tmp_path, log([0, 1, 2, 3, 4, 5, 7, 8, 9, 10, 20, 21]) + log(range(22, 27), "b", 100))
    )
    assert rows.x[:, 0].tolist() == [[0, 1, 2, 3], [2, 3, 4, 5], [7, 8, 9, 10], [122, 123, 124, 125]]
    assert rows.names == ("a 3", "a 5", "a 10", "b 25")
    assert (
        "4 windows from 17 rows in 2 series with 2 gaps, at a period of 1; 2 rows are in no stretch" in rows.notes[-1]
    )


def test_shuffled_interleaved_and_repeated_rows_give_the_same_windows(tmp_path: Path):
    rows = log(range(40)) + log(range(40), "b", 100)
    clean, mixed = loaded(table(tmp_path, rows)), rows + rows[5:9]
    random.Random(0).shuffle(mixed)
    again = loaded(table(tmp_path, mixed))
    assert np.array_equal(again.train_x, clean.train_x) and np.array_equal(again.test_x, clean.test_x)
    assert "is out of order; the rows are sorted by t" in str(again.notes) and "4 of 84 rows repeat another row" in str(
        again.notes
    )
    assert clean.input_shape == (1, 4) and clean.features == ("v",) and "order" not in str(clean.notes)
    assert clean.windows == Windowing(4, 2, "t", "unit", label="label", period=1.0)


def test_jitter_is_no_gap_and_the_key_gap_joins_irregular_rows(tmp_path: Path):
    assert len(prediction_inputs(table(tmp_path, log([0, 1.2, 1.9, 3.1, 4, 5.1]))).names) == 2
    file = table(tmp_path, log([0, 1, 2, 6, 7, 8, 20]))
    assert prediction_inputs(file, Windowing(4, 2, "t", gap=4)).names == ("6", "8")
    with pytest.raises(DataError, match="gives no window: one needs 4 rows, and the longest stretch has 3"):
        prediction_inputs(file)


def test_without_a_time_rows_follow_each_other_as_in_the_file(tmp_path: Path):
    file = table(tmp_path, [[0, "ab"[at % 2], at, "up"] for at in range(8)])
    rows = prediction_inputs(file, Windowing(4, 4, group="unit"))
    assert rows.x[:, 0].tolist() == [[0, 2, 4, 6], [1, 3, 5, 7]] and rows.names == ("a row 7", "b row 8")


def test_a_window_is_labelled_by_its_majority_class_with_ties_to_the_latest(tmp_path: Path):
    labels = ["on", "on", "on", "off", "off", "off", "07", "7.0"]
    rows = prediction_inputs(
        table(tmp_path, [[at, "a", at, label] for at, label in enumerate(labels)]), Windowing(4, 2, "t", label="label")
    )
    assert rows.labels == ("on", "off", "7")


def test_a_regression_learns_the_value_in_the_last_row(tmp_path: Path):
    found = loaded(table(tmp_path, [[at, "a", at, at / 2] for at in range(40)]), regression=True)
    assert np.array_equal(found.train_y, found.train_x[:, 0, -1] / 2)


def test_a_forecast_learns_the_next_values_and_also_predicts_from_the_last_window(tmp_path: Path):
    file = table(tmp_path, [row[:3] for row in log([*range(30), *range(40, 71)])], "t,unit,v")
    found = loaded(file, Windowing(4, 2, "t", "unit", forecast=2), label="v", regression=True)
    assert found.classes == 2 and np.array_equal(found.train_y, found.train_x[:, 0, -1:] + [1, 2])
    assert found.train_y.max() < found.test_x.min() and found.test_y.max() == 69
    rows = prediction_inputs(file, found.windows, regression=True)
    assert rows.names[-3:] == ("a 67", "a 69", "a 70") and "a 29" in rows.names
    assert np.array_equal(rows.targets[-3:], [[68, 69], [70, np.nan], [np.nan, np.nan]], equal_nan=True)


def test_a_missing_value_is_refused_or_leaves_a_gap(tmp_path: Path):
    rows = log(range(40))
    rows[5][2] = rows[12][0] = rows[20][3] = ""
    with pytest.raises(DataError, match=r"line 14, column t: the value is missing; .* data.missing: drop"):
        loaded(table(tmp_path, rows))
    found = loaded(table(tmp_path, rows), missing="drop")
    every = np.concatenate([found.train_x, found.test_x])[:, 0]
    assert (np.diff(every) == 1).all() and not {5, 12, 20} & set(every.flat)
    assert prediction_inputs(table(tmp_path, rows), found.windows).names[:4] == ("a 3", "a 9", "a 11", "a 16")


@pytest.mark.parametrize(
    ("rows", "windowing", "message"),
    [
        (
            log(range(9)) + log(range(9), "b", 100),
            Windowing(4, 2, "t"),
            r"line 11: t is 0 as in .*line 2, but the values differ; .*windows.group",
        ),
        (
            log(range(40)) + log(np.arange(12) / 4, "b"),
            WINDOWING,
            "line 42: from here on there is a row every 0.25, but usually one every 1",
        ),
        (log(range(9)), Windowing(4, 2, "when"), r"has no column when, which the job needs \(data.windows.time\)"),
        (
            log(range(9)),
            Windowing(4, 2, "unit"),
            "column unit: it holds words, but data.windows.time needs timestamps or numbers",
        ),
        (log(range(5)), Windowing(4, 1, "t"), "gives 2 windows, which all overlap"),
        (
            [[at, "a", "low", "up"] for at in range(9)],
            WINDOWING,
            "column v: windows hold numbers and booleans, not words; leave it out",
        ),
        ([[at, "a", 1e39, "up"] for at in range(9)], WINDOWING, r"line 2, column v: 1e\+39 is"),
    ],
)
def test_a_table_that_gives_no_valid_windows_is_refused(
    tmp_path: Path, rows: list[list[object]], windowing: Windowing, message: str
):
    with pytest.raises(DataError, match=message):
        loaded(table(tmp_path, rows), windowing, features=("v",))


def test_a_model_takes_a_folder_of_daily_files_and_arrays_that_are_windows_already(tmp_path: Path):
    table(tmp_path, log(range(3)), name="day-9.csv")
    table(tmp_path, log(range(3, 6)), name="day-10.csv")
    assert prediction_inputs(tmp_path).x[:, 0].tolist() == [[0, 1, 2, 3], [2, 3, 4, 5]]
    (tmp_path / "one.json").write_text("[[[0, 1, 2, 3]]]")
    assert prediction_inputs(tmp_path / "one.json").x.tolist() == [[[0, 1, 2, 3]]]


def test_prediction_ignores_the_case_of_names_and_reports_groups_without_windows(tmp_path: Path):
    rows = prediction_inputs(table(tmp_path, log(range(8)) + log(range(0, 12, 3), "slow"), "T,Unit,V,label"))
    assert rows.names == ("a 3", "a 5", "a 7") and rows.notes[-1].endswith("no window comes from 'slow'")


def test_timestamps_name_the_windows_in_utc(tmp_path: Path):
    rows = prediction_inputs(
        table(tmp_path, [[f"2026-03-01 10:00:00.{20 * at:03}+02:00", "a", at, "up"] for at in (0, 1, 2, 3, 5, 6, 7, 8)])
    )
    assert rows.names == ("a 2026-03-01T08:00:00.060Z", "a 2026-03-01T08:00:00.160Z")


def test_changing_the_period_or_the_forecast_column_is_a_breaking_change():
    old = replace(SIGNATURE, windows=Windowing(4, 2, "t", forecast=1, label="v", period=1.0))
    for keys, breaks in (({"step": 1, "period": 1.1}, False), ({"period": 2.0}, True), ({"label": "w"}, True)):
        assert (
            any(
                "its windows have" in text
                for text in _breaking_changes(old, replace(old, windows=replace(old.windows, **keys)))
            )
            == breaks
        )


def test_a_model_refuses_rows_at_another_rate(tmp_path: Path):
    with pytest.raises(DataError, match="has a row every 10, but the model was trained on one every 1"):
        prediction_inputs(table(tmp_path, log(range(0, 90, 10))), Windowing(4, 2, "t", period=1.0))


def test_windows_past_the_limit_are_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(windows, "MAX_WINDOW_VALUES", 20)
    with pytest.raises(DataError, match=r"the limit is 20 values; raise data\.windows\.step"):
        loaded(table(tmp_path, log(range(40))))


def test_a_test_file_is_the_test_part(tmp_path: Path):
    table(tmp_path, log(range(10)), name="train.csv")
    table(tmp_path, log(range(6), "b", 100), name="test.csv")
    found = loaded(tmp_path)
    assert found.train_x[:, 0, 0].tolist() == [0, 2, 4, 6] and found.test_x[:, 0, 0].tolist() == [100, 102]


def test_the_latest_windows_of_each_class_and_group_are_held_out(tmp_path: Path):
    rows = [
        [at, unit, base + at, "up" if at < 50 else "down"] for unit, base in (("a", 0), ("b", 100)) for at in range(100)
    ]
    found = loaded(table(tmp_path, rows))
    assert not set(found.train_x.flat) & set(found.test_x.flat)
    assert set(found.test_x.flat) == {base + at for base in (0, 100) for at in (*range(38, 50), *range(88, 100))}
    drawn = found.limit_rows(40, None, 1)
    train, held_out = split_exit_holdout(drawn, 0.2)
    assert len(held_out) and not set(drawn.train_x[train].flat) & set(drawn.train_x[held_out].flat)


def test_short_recordings_are_held_out_whole():
    spans = np.array([[group, 10 * group + at, 10 * group + at + 4] for group in range(10) for at in range(3)])
    train, held_out = split_by_time(spans, spans[:, 0] % 2, 0.2)
    assert spans[held_out, 0].tolist() == [8, 8, 8, 9, 9, 9] and train.tolist() == list(range(24))


@pytest.mark.parametrize("seed", range(20))
def test_no_row_is_in_both_training_and_held_out_windows(seed: int):
    rng = np.random.default_rng(seed)
    count, width = rng.integers(1, 60), rng.integers(1, 12)
    groups = np.sort(rng.integers(0, 4, count))
    first = np.cumsum(rng.integers(1, 5, count)) + groups * width
    spans = rng.permutation(np.stack([groups, first, first + width], axis=1))
    parts = split_by_time(spans, rng.integers(0, 3, count), rng.uniform(0.05, 0.9))
    train, held_out = ({row for _, begin, end in spans[part] for row in range(begin, end)} for part in parts)
    assert train and not train & held_out and (held_out or first.min() + width > first.max())


def job(cut: dict[str, Any], data: dict[str, Any], **keys: Any) -> Any:
    section = {"name": "log", "windows": {"length": 4, **cut}, **data}
    return job_from({"name": "j", "method": {"name": "fedavg"}, "model": {"name": "mlp"}, "data": section, **keys})


def test_nodes_whose_rows_come_at_different_rates_do_not_train_together(tmp_path: Path):
    data = job({}, {}).data
    one, near, slow = (
        describe_examples(loaded(table(tmp_path, log(np.arange(40) * period))), data) for period in (1, 1.1, 2)
    )
    inputs = derive_model_inputs(data, [one, near])
    assert (
        inputs.windows == one.windows
        and not _shape_mismatch("log", {"a": one, "b": near})
        and not _late_examples_problem(near, inputs)
    )
    assert "b has 4 rows, step 2, time t (period 2), group unit; set data.windows.period" in _shape_mismatch(
        "log", {"a": one, "b": slow, "c": near}
    )
    assert "give it rows at the same rate" in _late_examples_problem(slow, inputs)


def test_a_forecast_gives_the_model_its_outputs_and_slides_by_one_row():
    found = job({"forecast": 3}, {"label": "v"}, loss="mse")
    assert (
        found.model["classes"] == 3
        and found.data.windows.windowing.step == 1
        and job({}, {}).data.windows.windowing.step == 4
    )


@pytest.mark.parametrize(
    ("cut", "data", "message"),
    [
        ({"forecast": 1}, {"label": "v"}, "a forecast needs `loss: mse`"),
        ({"gap": 5}, {}, "name its column with `time`"),
        ({"time": "t", "group": "t"}, {}, "t is the time"),
        ({"time": "t"}, {"features": ["t"]}, "t orders the rows, so it cannot be a feature"),
        ({}, {"missing": "mean"}, "data.missing: this does not work with data.windows"),
        ({}, {"arrive": {"rate": "live"}}, "data.arrive: this does not work with data.windows"),
        ({}, {"public": {"rows": 5}}, "data.public: this does not work with data.windows"),
    ],
)
def test_keys_that_do_not_go_with_windows_are_refused(cut: dict[str, Any], data: dict[str, Any], message: str):
    with pytest.raises(ConfigError, match=message):
        job(cut, data)
