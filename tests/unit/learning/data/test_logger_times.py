"""Times and marks of missing values as loggers write them, and what a model remembers of both."""

from __future__ import annotations

from datetime import datetime, timedelta
from pathlib import Path

import numpy as np
import pytest

from fog_common.wire.data.conventions import TableConventions
from fog_common.wire.data.windows import Windowing
from fog_learning.data import DataError, LoadOptions
from fog_learning.data.loading import load_dataset
from fog_learning.data.moments import describe_examples
from fog_learning.data.requests.prediction_inputs import load_prediction_inputs
from fog_learning.data.scaling import derive_model_inputs
from fog_learning.job.sections import Data
from fog_learning.job.table_format import TableFormat

APRIL_6 = datetime(2026, 4, 6)
WINDOWS = Windowing(4, 4, "at")


def write_log(folder: Path, spelling, header="at", hours=2.0, rows=72, start=APRIL_6):
    lines = [f"{start + timedelta(hours=hours * row):{spelling}},{row * 7 % 11}" for row in range(rows)]
    (folder / "log.csv").write_text("\n".join([f"{header},level", *lines]) + "\n")
    return folder / "log.csv"


def load(file, windows=WINDOWS, **options):
    options = {"labelled": False, "hold_out_test": False} | options
    return load_dataset("log", {"log": str(file)}, {}, LoadOptions(windows=windows, **options))


def predict(file, dataset, inputs=()):
    options = LoadOptions(
        features=dataset.features, windows=dataset.windows, labelled=False, conventions=dataset.conventions
    )
    return load_prediction_inputs(file, options, dataset.input_shape, inputs)


@pytest.mark.parametrize(
    ("header", "spelling", "ignore"),
    [
        ("at", "%Y%m%d%H", ()),
        ("at", "%Y%m%d%H%M", ()),
        ("at", "%Y%m%d%H%M%S", ()),
        ("at", "%Y%m%dT%H%M", ()),
        ("at", "%m.%d.%Y %H:%M:%S", ()),
        ("at", "%d.%m.%Y %H:%M:%S", ()),
        ("date,at", "%Y-%m-%d,%H:%M:%S", ("date",)),
        ("date,at", "%Y-%m-%d 00:00:00,%I:%M %p", ()),
        ("date,at", "%Y%m%d,%H:%M", ()),
        ("at,clock", "%d.%m.%Y,%H:%M", ()),
        ("at,clock", "%m.%d.%Y,%H:%M", ("clock",)),
    ],
)
def test_every_spelling_gives_the_same_times(tmp_path: Path, header, spelling, ignore):
    file = write_log(tmp_path, spelling, header)
    dataset = load(file, ignore=ignore)
    assert (dataset.features, len(dataset.train_x), dataset.windows.period) == (("level",), 18, 7200)
    names = predict(file, dataset).names
    assert (names[0], names[-1]) == ("2026-04-06T06:00:00", "2026-04-11T22:00:00")


@pytest.mark.parametrize(
    ("header", "spelling", "format"),
    [
        ("at", "%m.%d.%Y %H:%M", TableFormat()),
        ("date,at", "%m.%d.%Y,%H:%M", TableFormat()),
        ("at", "%m/%d/%Y %H:%M", TableFormat(day_first=False)),
        ("at", "%Y%m%d%H", TableFormat()),
        ("at", "day %j of %Y %Hh", TableFormat(time_format="day %j of %Y %Hh")),
    ],
)
def test_a_model_reads_a_short_file_as_it_read_its_training_table(tmp_path: Path, header, spelling, format):
    dataset = load(write_log(tmp_path, spelling, header), format=format)
    short_file = write_log(tmp_path, spelling, header, rows=4, start=datetime(2026, 5, 2))
    assert predict(short_file, dataset).names == ("2026-05-02T06:00:00",)


def test_dates_that_prove_another_order_overrule_what_the_model_remembers(tmp_path: Path):
    dataset = load(write_log(tmp_path, "%m.%d.%Y %H:%M"))
    file = write_log(tmp_path, "%d.%m.%Y %H:%M", rows=4, start=datetime(2026, 5, 20))
    assert predict(file, dataset).names == ("2026-05-20T06:00:00",)


def test_a_time_that_is_a_feature_is_remembered_too(tmp_path: Path):
    dataset = load(write_log(tmp_path, "%m/%d/%Y %H:%M", rows=200), None)
    file = write_log(tmp_path, "%m/%d/%Y %H:%M", rows=1)
    assert predict(file, dataset, dataset.columns).raw_columns[0].values.tolist() == [1_775_433_600]


def test_a_model_remembers_only_what_its_nodes_agree_on(tmp_path: Path):
    data = Data(name="log")
    iso, by_day, by_month = (
        describe_examples(load(write_log(tmp_path, f"{date} %H:%M", rows=200)), data)
        for date in ("%Y-%m-%d", "%d/%m/%Y", "%m/%d/%Y")
    )
    assert derive_model_inputs(data, [iso, by_month]).conventions == TableConventions(day_first=False)
    assert not derive_model_inputs(data, [by_day, by_month]).conventions


def test_monthly_dates_with_points_begin_with_the_day(tmp_path: Path):
    file = tmp_path / "log.csv"
    file.write_text("at,level\n" + "".join(f"01.{month:02}.2026,{month % 5}\n" for month in range(1, 13)))
    assert load(file).windows.period > 29 * 86_400


def test_a_clock_without_any_date_is_named_as_the_cause(tmp_path: Path):
    with pytest.raises(DataError, match="the column has no date"):
        load(write_log(tmp_path, "%H:%M"))


def test_seconds_since_1970_that_happen_to_spell_hours_stay_numbers(tmp_path: Path):
    file = tmp_path / "log.csv"
    file.write_text("at,level\n" + "".join(f"{2_026_031_400 + second},{second % 5}\n" for second in range(20)))
    assert load(file).windows.period == 1


def test_digits_stay_numbers_if_the_gap_may_be_in_their_unit(tmp_path: Path):
    file = write_log(tmp_path, "%Y%m%d%H%M", hours=1 / 60, rows=120)
    with_gap = load(file, Windowing(4, 4, "at", gap=41))
    assert len(with_gap.train_x) == 30
    assert predict(file, with_gap).x.tolist() == with_gap.train_x.tolist()
    assert any('data.format.time_format: "%Y%m%d%H%M"' in note for note in with_gap.notes)


def test_further_marks_are_missing_values_in_training_and_in_prediction(tmp_path: Path):
    file = tmp_path / "log.csv"
    file.write_text("temp,mode\n" + "21.5,a\n-9999,b\n-9999.00,a\nerr,-9999\n22,ERR\n" * 4)
    format = TableFormat(missing=(-9999.0, "ERR"))
    dataset = load(file, None, format=format, missing="keep")
    assert np.isnan(dataset.train_x[:5]).T.tolist() == [[False] * 3 + [True] * 2, [False, True, True, True, False]]
    assert not any("error code" in note for note in dataset.notes)
    file.write_text("temp\n21\n-9999\n")
    with pytest.raises(DataError, match="line 3, column temp: the value is missing"):
        predict(file, load(file, None, format=format, missing="drop"))


def test_an_error_code_and_a_counter_are_named_in_windows_too(tmp_path: Path):
    file = tmp_path / "log.csv"
    rows = [f"{10 * row},{row},{-9999 if row == 50 else 20 + row * 7 % 5}" for row in range(100)]
    file.write_text("\n".join(["at,RECORD,temp", *rows]) + "\n")
    dataset = load(file)
    assert dataset.counters == ("RECORD",)
    assert "-9999 in temp" in dataset.notes[0]


def test_codes_with_underscores_are_words(tmp_path: Path):
    file = tmp_path / "log.csv"
    file.write_text("slot,level\n" + "1_12,1\n11_2,2\n" * 10)
    assert load(file, None).columns[1].words == ("1_12", "11_2")


def test_a_long_forecast_is_refused_before_it_is_made(tmp_path: Path):
    file = tmp_path / "log.csv"
    file.write_text("at,level\n" + "".join(f"{row},{row % 97}\n" for row in range(60_000)))
    with pytest.raises(DataError, match=r"a forecast of 5000, but the limit is .* lower data\.windows\.forecast"):
        load(file, Windowing(10, 1, "at", forecast=5000), label="level", labelled=True, regression=True)


def test_a_column_that_looks_like_dates_is_not_joined_to_a_clock_that_needs_none(tmp_path: Path):
    file = write_log(tmp_path, "%m/%d/%Y,%H:%M,20050101", "date,at,serial", hours=0.25)
    dataset = load(file, ignore=("date",))
    assert (dataset.features, len(dataset.train_x)) == (("level", "serial"), 18)


def test_the_remembered_format_makes_no_times_of_a_feature(tmp_path: Path):
    dataset = load(write_log(tmp_path, "%Y%m%d,20090000", "at,meter", hours=24))
    assert predict(write_log(tmp_path, "%Y%m%d,20100101", "at,meter", hours=24), dataset).x[0, 1, 0] == 20100101


@pytest.mark.parametrize("spelling", ["%y%m%d%H%M", "%y%m%d%H%M%S", "%d%m%Y%H%M"])
def test_digits_in_another_order_ask_for_the_format(tmp_path: Path, spelling):
    file = write_log(tmp_path, spelling)
    assert any(spelling in note for note in load(file).notes)
    with pytest.raises(DataError, match=r"may be dates; .* data\.format\.time_format"):
        load(file, Windowing(4, 4, "at", period=7200, resampled=True))
    assert load(file, format=TableFormat(time_format=spelling)).windows.period == 7200


def test_marks_may_be_infinite_or_have_a_decimal_comma(tmp_path: Path):
    file = tmp_path / "log.csv"
    file.write_text("a;b\n" + "1,5;2\nINF;3\n4;-999,9\n" * 4)
    assert (
        load(file, None, format=TableFormat(missing=("INF", "-999,9")), missing="drop").train_x.tolist()
        == [[1.5, 2]] * 4
    )
