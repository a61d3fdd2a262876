"""Long tables and uneven times: the rules of resampling, and the same windows from a file and from live readings."""

from __future__ import annotations

import random
from math import isnan, nan
from pathlib import Path

import numpy as np
import pytest
from msgspec.structs import replace

from fog_common.disclosure import problem_of
from fog_common.errors import ConfigError
from fog_common.wire.data.notes import with_unsealed_form
from fog_common.wire.data.windows import Windowing
from fog_learning.data import DataError, LoadOptions
from fog_learning.data.loading import load_dataset
from fog_learning.data.requests.prediction_inputs import load_prediction_inputs
from fog_learning.data.series.resampling import Resampler, resample_series
from fog_learning.data.series.stream import WindowStream
from fog_learning.job.table_format import TableFormat
from fog_learning.validation.job_reader import job_from

START = 1_773_446_400  # 2026-03-14 00:00 UTC
WINDOWS = Windowing(4, 4, "time")


def iso(second):
    return f"{np.datetime64(round((START + second) * 1000), 'ms')}Z"


def write(folder: Path, header, rows, name="log.csv"):
    file = folder / name
    file.write_text("\n".join([header, *(",".join(map(str, row)) for row in rows)]) + "\n")
    return file


def load(file, windows=WINDOWS, **options):
    options = {"labelled": False, "hold_out_test": False} | options
    return load_dataset("log", {"log": str(file)}, {}, LoadOptions(windows=windows, **options))


def predict(file, dataset):
    options = LoadOptions(
        features=dataset.features, windows=dataset.windows, labelled=False, conventions=dataset.conventions
    )
    return load_prediction_inputs(file, options, dataset.input_shape)


def resample(readings, quantities=1, gap=30):
    resampler = Resampler(10, gap, quantities)
    rows = [row for reading in readings for row in resampler.add(*reading)] + resampler.finish()
    return {row.tick * 10: [None if isnan(value) else value for value in row.values] for row in rows}


def test_a_row_has_the_mean_of_the_readings_since_the_row_before():
    assert resample([(1, 0, 2.0), (10, 0, 4.0), (11, 0, 7.0)]) == {10: [3], 20: [7]}


def test_the_last_reading_is_held_as_long_as_another_quantity_reports():
    rows = resample([(1, 0, 2.0), (2, 0, 4.0), *((time, 1, 9.0) for time in range(20, 101, 10))], 2)
    assert rows == {10: [3, None], **{time: [4, 9] for time in range(20, 101, 10)}}


def test_of_readings_with_one_time_the_last_counts():
    assert resample([(1, 0, 2.0), (5, 0, 100.0), (5, 0, 4.0)]) == {10: [3]}


def test_a_silence_longer_than_the_gap_has_no_rows():
    assert resample([(10, 0, 1.0), (10**9, 0, 2.0)]) == {10: [1], 20: [1], 30: [1], 40: [1], 10**9: [2]}


def test_a_quantity_that_is_reported_as_missing_is_held_only_for_the_gap():
    readings = [(10, 0, 1.0), (20, 0, nan), (30, 0, nan), (70, 0, 5.0), *((time, 1, 9.0) for time in range(10, 71, 10))]
    assert [row[0] for row in resample(sorted(readings), 2).values()] == [1, 1, 1, 1, 1, None, 5]


def test_a_late_reading_is_counted_and_held_unless_a_newer_one_came():
    resampler = Resampler(10, 100, 2)
    for reading in [(10, 0, 1.0), (10, 1, 1.0), (30, 0, 2.0), (15, 1, 3.0), (20, 0, 99.0)]:
        resampler.add(*reading)
    assert resampler.finish()[0].values == [2, 3]
    assert resampler.late_readings == 2


def two_sensors(minutes=40):
    return [
        *(("sensor.temperature", 21 + minute % 3, iso(60 * minute)) for minute in range(minutes)),
        *(("sensor.power", 1500 + minute * 37 % 11, iso(60 * minute)) for minute in range(0, minutes, 2)),
    ]


def test_an_export_of_home_assistant_becomes_a_column_for_each_entity(tmp_path: Path):
    others = [("switch.pump", "off", iso(0)), ("switch.pump", "on", iso(90)), ("climate.hall", "heat", iso(0))]
    rows = [*two_sensors(), ("sensor.power", "unavailable", iso(70)), *others]
    dataset = load(write(tmp_path, "entity_id,state,time", rows))
    assert dataset.features == ("sensor.power", "sensor.temperature", "switch.pump")
    assert dataset.train_x[0].tolist() == [[1500, 1500, 1508, 1508], [21, 22, 23, 21], [0, 0, 1, 1]]
    assert len(dataset.train_x) == 10
    assert (dataset.windows.period, dataset.windows.resampled) == (60, True)
    assert any("left out: 'climate.hall'" in note for note in dataset.notes)


def influx_export(folder, series):
    lines = ["#group,false,false,true,true,false,false,true,true,true", "#default,_result,,,,,,,,"]
    lines.append(",result,table,_start,_stop,_time,_value,_field,_measurement,host")
    for table, (field, measurement, host) in enumerate(series):
        lines += [
            f",,{table},{iso(0)},{iso(999)},{iso(10 * row)},{table}.5,{field},{measurement},{host}" for row in range(8)
        ]
    (folder / "influx.csv").write_text("\n".join(lines) + "\n")
    return folder / "influx.csv"


def test_the_measurement_joins_the_name_only_if_two_have_the_same_field(tmp_path: Path):
    windows = replace(WINDOWS, time="_time")
    assert load(influx_export(tmp_path, [("rpm", "pump", "a"), ("bar", "tank", "a")]), windows).features == (
        "bar",
        "rpm",
    )
    dataset = load(influx_export(tmp_path, [("temp", "pump", "a"), ("temp", "tank", "a")]), windows)
    assert dataset.features == ("temp.pump", "temp.tank")
    assert dataset.train_x[0, :, 0].tolist() == [0.5, 1.5]


def test_readings_of_two_hosts_are_never_mixed_in_silence(tmp_path: Path):
    file = influx_export(tmp_path, [("temp", "pump", "a"), ("temp", "pump", "b")])
    windows = replace(WINDOWS, time="_time")
    with pytest.raises(DataError, match=r"column host differs .* data\.windows\.group"):
        load(file, windows)
    assert load(file, replace(windows, group="host")).train_x[:, 0, 0].tolist() == [0.5, 0.5, 1.5, 1.5]
    assert load(file, replace(windows, quantity=("host", "_field"))).features == ("a.temp", "b.temp")


def test_the_columns_of_a_long_table_with_a_second_measurement_are_named_in_the_job(tmp_path: Path):
    file = write(tmp_path, "Kanal,Wert,time,Pegel", [(*row, -70 - at % 7 / 4) for at, row in enumerate(two_sensors())])
    with pytest.raises(DataError, match=r"set data\.windows\.quantity"):
        load(file)
    with pytest.raises(DataError, match=r"set data\.windows\.value"):
        load(file, replace(WINDOWS, quantity=("Kanal",)))
    assert load(file, replace(WINDOWS, quantity=("Kanal",), value="Wert")).input_shape == (2, 4)


def test_a_quantity_may_be_the_class_or_the_forecast(tmp_path: Path):
    file = write(tmp_path, "name,value,time", [*two_sensors(), ("mode", "idle", iso(0)), ("mode", "busy", iso(1200))])
    classified = load(file, label="mode", labelled=True)
    assert [classified.class_names[label] for label in classified.train_y] == ["idle"] * 5 + ["busy"] * 5
    forecast = load(file, replace(WINDOWS, forecast=2), label="sensor.temperature", labelled=True, regression=True)
    assert forecast.train_y[0].tolist() == [22, 23]


def test_a_label_column_labels_the_rows_of_a_long_table(tmp_path: Path):
    rows = [(*row, "early" if row[2] < iso(1200) else "late") for row in two_sensors()]
    assert load(write(tmp_path, "name,value,time,label", rows), labelled=True).train_y.tolist() == [0] * 5 + [1] * 5


def test_a_typo_among_the_readings_is_refused_with_its_line(tmp_path: Path):
    file = write(tmp_path, "name,value,time", [("sensor.power", "15oo", iso(1)), *two_sensors()])
    with pytest.raises(DataError, match=r"line 2, column value: '15oo' is not a number"):
        load(file)
    assert len(load(file, format=TableFormat(missing=("15oo",))).train_x) == 10


def test_private_rows_do_not_name_their_quantities(tmp_path: Path):
    file = write(tmp_path, "name,value,time", two_sensors())
    with pytest.raises(DataError, match=r"list them in data\.features"):
        load(file, private=True)
    assert load(file, private=True, features=("sensor.power",)).features == ("sensor.power",)
    with pytest.raises(DataError, match=r"sensor\.temperature") as caught:
        load(file, private=True, features=("absent",))
    assert "temperature" not in problem_of(caught.value).unsealed


def test_groups_that_are_different_quantities_are_named(tmp_path: Path):
    dataset = load(write(tmp_path, "entity_id,state,time", two_sensors()), replace(WINDOWS, group="entity_id", gap=200))
    assert dataset.notes[0].endswith("replace data.windows.group with data.windows.quantity: entity_id")
    alike = [(f"room-{room}", 20 + room + minute % 3, iso(60 * minute)) for room in (1, 2) for minute in range(40)]
    dataset = load(write(tmp_path, "entity_id,state,time", alike), replace(WINDOWS, group="entity_id"))
    assert not any("quantit" in note for note in dataset.notes)


def test_a_long_table_without_windows_is_named(tmp_path: Path):
    dataset = load(write(tmp_path, "entity_id,state,time", two_sensors()), None)
    assert "different quantities that entity_id names" in dataset.notes[0]


def test_uneven_times_are_named_and_resampling_uses_every_reading(tmp_path: Path):
    rng = random.Random(0)
    times = np.cumsum([rng.choice([300, 300, 300, 300, 600, 1500, 40_000]) for _ in range(500)]).tolist()
    values = rng.sample(range(1000), len(times))
    file = write(tmp_path, "time,speed", zip(map(iso, times), values, strict=True))
    windows = replace(WINDOWS, step=1)
    assert load(file, windows).notes[0].endswith("data.windows.period: 300")
    assert set(load(file, replace(windows, period=300, resampled=True)).train_x.ravel()) >= set(values[:-4])


def test_a_dead_sensor_and_one_that_starts_late_are_named(tmp_path: Path):
    spans = {"steady": range(400), "dead": range(100), "late": range(200, 400)}
    rows = [(name, second % 7, iso(second)) for name, seconds in spans.items() for second in seconds]
    dead, late, *_ = load(write(tmp_path, "name,value,time", rows)).notes
    assert "'dead' end long before the others" in dead
    assert "many rows have no value of 'late'" in late


def test_times_since_1970_in_any_unit_give_a_period_in_seconds(tmp_path: Path):
    rows = [("flow", second % 7, (START + 5 * second) * 10**9) for second in range(20)]
    assert load(write(tmp_path, "name,value,time", rows)).windows.period == 5


def test_a_period_that_gives_too_many_rows_is_refused(tmp_path: Path):
    file = write(tmp_path, "name,value,time", two_sensors())
    with pytest.raises(DataError, match=r"raise data\.windows\.period"):
        load(file, replace(WINDOWS, period=1e-4, gap=1e6, resampled=True))


def test_a_model_takes_the_long_and_the_wide_form_of_a_table(tmp_path: Path):
    long_file = write(tmp_path, "entity_id,state,time", two_sensors())
    dataset = load(long_file)
    wide_rows = [(time, *((value, "") if "power" in name else ("", value))) for name, value, time in two_sensors()]
    wide_file = write(tmp_path, "time,sensor.power,sensor.temperature", wide_rows, "wide.csv")
    newest_first = write(tmp_path, "sensor,value,time", two_sensors()[::-1], "reversed.csv")
    for file in (long_file, wide_file, newest_first):
        assert predict(file, dataset).x.tolist() == dataset.train_x.tolist()


def streamed(dataset, readings, rng):
    stream = WindowStream(dataset.windows, dataset.features)
    windows = []
    for time, values in readings:
        if rng.random() < 0.3:  # a timer closes the rows before a reading does
            windows += stream.advance(START + time)
        windows += stream.add(START + time, values)
    return windows + stream.advance(START + readings[-1][0] + dataset.windows.period)


@pytest.mark.parametrize("seed", range(8))
def test_uneven_readings_give_the_same_windows_one_at_a_time(tmp_path: Path, seed: int):
    rng = random.Random(seed)
    times = np.cumsum([rng.choice([0, 0.25, 1, 1, 3, 7, 7, 7, 90]) for _ in range(600)]).tolist()
    rows = [(rng.choice("aaabc"), nan if rng.random() < 0.1 else rng.gauss(0, 1), time) for time in times]
    rows.append(("a", 0.0, times[-1] + 1))
    file = write(tmp_path, "name,value,time", [(name, value, iso(time)) for name, value, time in rows])
    dataset = load(file, Windowing(5, rng.randint(1, 7), "time", period=2, gap=rng.choice([0, 8]), resampled=True))
    windows = streamed(dataset, [(time, {name: value}) for name, value, time in rows], rng)
    from_file = predict(file, dataset)
    assert len(windows) > 20
    assert [window.values.tolist() for window in windows] == from_file.x.tolist()
    assert [np.datetime64(int(window.time), "s") for window in windows] == [
        np.datetime64(name[:-1]) for name in from_file.names
    ]


@pytest.mark.parametrize("seed", range(4))
def test_regular_rows_give_the_same_windows_one_at_a_time(tmp_path: Path, seed: int):
    rng = random.Random(seed)
    rows = [(second, rng.random(), nan if rng.random() < 0.03 else rng.random()) for second in range(500)]
    rows = [row for row in rows for _ in range(rng.choices([0, 1, 2], [3, 90, 7])[0])]  # lost and repeated rows
    file = write(tmp_path, "time,a,b", [(iso(second), a, b) for second, a, b in rows])
    dataset = load(file, Windowing(5, 3, "time"), missing="drop")
    readings = [(second, values) for second, a, b in rows for values in ({"a": a}, {"b": b, "battery": 99})]
    assert [window.values.tolist() for window in streamed(dataset, readings, rng)] == predict(file, dataset).x.tolist()


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"period": 5}, "name its column with `time`"),
        ({"time": "t", "period": 5, "gap": 2}, "at least as long as `period`"),
        ({"time": "t", "value": "v"}, "name it with `quantity`"),
        ({"time": "t", "group": "n", "quantity": "n"}, "must be different columns"),
    ],
)
def test_contradicting_keys_are_refused(keys, message):
    data = {"name": "log", "windows": {"length": 4, **keys}}
    with pytest.raises(ConfigError, match=message):
        job_from({"name": "a", "method": {"name": "fedavg"}, "model": {"name": "mlp"}, "data": data})


def test_wide_tables_with_a_column_called_value_stay_wide(tmp_path: Path):
    dataset = load(write(tmp_path, "id,value,time", two_sensors()[:40]))
    assert dataset.features == ("value",)
    assert len(predict(write(tmp_path, "name,Value,time", two_sensors()[:40]), dataset).x) == 10


def test_a_long_name_from_the_rows_is_masked_in_an_unsealed_note(tmp_path: Path):
    rows = [*two_sensors(), ("device_tracker.annas_phone_at_the_clinic_in_town", "home", iso(0))]
    notes = [note for note in load(write(tmp_path, "entity_id,state,time", rows)).notes if "annas" in note]
    assert ["annas" in with_unsealed_form(note).unsealed for note in notes] == [False]


@pytest.mark.parametrize("thermostat_rows", [2, 200])
def test_home_assistant_writes_attributes_only_for_a_thermostat(tmp_path: Path, thermostat_rows):
    thermostat = [
        ("climate.hall", "heat", iso(row), 21.5, ["idle", "heating"][row % 2]) for row in range(thermostat_rows)
    ]
    file = write(tmp_path, "entity_id,state,last_changed,current_temperature,hvac_action", thermostat + two_sensors())
    dataset = load(file, replace(WINDOWS, time="last_changed"))
    assert (dataset.features, len(dataset.train_x)) == (("sensor.power", "sensor.temperature"), 10)


def test_a_short_influx_table_is_not_dropped_for_a_longer_one_with_more_tags(tmp_path: Path):
    rows = [("", "", 0, iso(row), 1.5, "temp") for row in range(8)]
    rows += [("", "result", "table", "time", "_value", "_field", "host")]
    rows += [("", "", 1, iso(row), 2.5, "rpm", "a") for row in range(80)]
    with pytest.raises(DataError, match="line 10: an InfluxDB table with other columns"):
        load(write(tmp_path, ",result,table,time,_value,_field", rows))


def test_an_error_code_is_left_out_before_it_is_averaged(tmp_path: Path):
    rows = [("temp", -127 if row % 50 == 7 else 21 + row * 7 % 5, iso(10 * row)) for row in range(400)]
    dataset = load(write(tmp_path, "name,value,time", rows), replace(WINDOWS, period=60, resampled=True))
    assert "-127 in temp" in dataset.notes[0]
    assert dataset.train_x.min() >= 21


def test_numbered_sensors_are_not_averaged_together(tmp_path: Path):
    file = write(tmp_path, "sensor_id,value,time", [(1 + ("power" in name), *rest) for name, *rest in two_sensors()])
    assert load(file, replace(WINDOWS, period=60, resampled=True)).train_x[0, :, 0].tolist() == [21, 1500]


def test_a_wide_table_with_a_sensor_and_a_state_is_not_taken_for_a_long_one(tmp_path: Path):
    file = write(tmp_path, "time,sensor,temp,state", [(iso(row), "a", 20 + row % 3, row % 2) for row in range(40)])
    with pytest.raises(DataError, match="column sensor: windows hold numbers"):
        load(file)


def test_readings_of_bad_quality_are_missing(tmp_path: Path):
    rows = [("flow", iso(row), *((0, "Bad") if row == 2 else (5 + row, "Good"))) for row in range(8)]
    assert load(write(tmp_path, "TagName,time,Value,Quality", rows)).train_x[0, 0].tolist() == [5, 6, 6, 8]


def test_a_few_quick_pulses_do_not_set_the_period(tmp_path: Path):
    pulses = [("motion", state, iso(second)) for state, second in (("off", 0), ("on", 100), ("off", 102), ("on", 104))]
    assert load(write(tmp_path, "entity_id,state,time", two_sensors() + pulses)).windows.period == 60


def test_a_file_that_lacks_a_quantity_of_the_model_is_refused(tmp_path: Path):
    dataset = load(write(tmp_path, "entity_id,state,time", two_sensors()))
    with pytest.raises(DataError, match=r"has no readings of 'sensor\.power'"):
        predict(write(tmp_path, "entity_id,state,time", two_sensors()[:40]), dataset)


def test_a_file_and_a_live_sensor_give_the_same_rows():
    for seed in range(300):
        rng = np.random.default_rng(seed)
        count, gap = rng.integers(1, 60), rng.choice([5, 25, 30])
        times = rng.choice([0, 1, 5, 10, 30, 70], count).cumsum().astype(float)
        quantities = rng.integers(0, 3, count)
        values = np.where(rng.random(count) < 0.3, np.nan, rng.integers(0, 99, count))
        live = Resampler(10, gap, features=2, labels=1)
        rows = [
            row for reading in zip(times, quantities, values, strict=True) for row in live.add(*reading)
        ] + live.finish()
        ticks, resampled = resample_series(
            [(times[quantities == n], values[quantities == n]) for n in range(3)], 2, 10, gap
        )
        assert ticks.tolist() == [row.tick for row in rows], seed
        np.testing.assert_allclose(resampled, np.reshape([row.values for row in rows], (-1, 3)))
