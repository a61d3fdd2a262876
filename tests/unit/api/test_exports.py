"""What `fogctl train` and `predict` make of a historian's export, whatever its columns are called."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path

import numpy as np
import pytest

from fog_common.wire.data.windows import Windowing
from fog_learning.data import DataError, LoadOptions
from fog_learning.data.job_options import load_options
from fog_learning.data.series.column_matching import split_tags
from fog_learning.data.series.columns import SeriesColumns, open_series, read_open_series
from fog_learning.data.series.layout import read_any_layout
from fog_learning.data.series.machines import MachineReader
from fog_learning.data.series.timeline import format_time
from fog_learning.data.stats.measure import read_dataset_columns
from fog_learning.data.stats.series_pattern import by_quantity
from fog_learning.data.tables.reader import TableFiles, open_table
from fog_learning.job.table_format import TableFormat
from fog_learning.validation.job_reader import job_from
from foglearn.training import choose_local_job

START = datetime(2026, 3, 16)
MINUTES = 240
OUTAGE = range(80, 100)
LEVELS = {"FT1": (90, 1.5), "P_ein": (2.4, 0.05), "Öl": (55, 0.4)}
UNITS = {"FT1": "l/min", "P_ein": "bar", "Öl": "K"}
NOISE = np.random.default_rng(0).normal(size=(MINUTES, 3))


def value(minute: int, tag: str) -> float:
    level, spread = LEVELS[tag]
    return round(level + spread * NOISE[minute, [*LEVELS].index(tag)], 3)


def epoch(time: datetime, units: int = 1) -> int:
    return int(time.replace(tzinfo=UTC).timestamp()) * units


def days(time: datetime) -> float:
    return (time - datetime(1899, 12, 30)).total_seconds() / 86_400


def write(folder: Path, header: str, lines) -> Path:
    (folder / "log.csv").write_text("\n".join([header, *lines, ""]))
    return folder / "log.csv"


def read(file: Path, options: LoadOptions, windowing: Windowing, purpose) -> SeriesColumns:
    return read_open_series(open_series([file], options, windowing), options, windowing, purpose, keeps_missing=True)


def trained_and_replayed(file: Path) -> list[SeriesColumns]:
    job = job_from(choose_local_job(str(file), task="anomalies").job)
    assert job.model["name"] == "baseline"
    options = load_options(job, job.data)
    trained = read(file, options, options.windows, "training")
    later = LoadOptions(features=tuple(trained.features), labelled=False)
    return [trained, read(file, later, trained.windowing, "prediction")]


def assert_is_the_pump(file: Path, names=tuple(LEVELS), has_outage: bool = True) -> None:
    for columns in trained_and_replayed(file):
        assert columns.group is None and {*columns.features} == {*names}
        minutes = ((columns.time.values - epoch(START)) / 60).tolist()
        expected = [minute for minute in range(MINUTES) if minute not in OUTAGE or not has_outage]
        for name, tag in zip(names, LEVELS, strict=True):
            found = columns.features[name].values
            assert [found[minutes.index(minute)] for minute in expected] == [value(minute, tag) for minute in expected]
            assert np.count_nonzero(~np.isnan(found)) == len(expected)


Line = Callable[[datetime, str, float, bool], str]
NUMBER = {tag: number for number, tag in enumerate(LEVELS, 1)}
LONG: dict[str, tuple[str, Line]] = {
    "WinCC": (
        "VarName;TimeString;VarValue;Validity;Time_ms",
        lambda t, n, v, ok: f"{n};{t:%d.%m.%Y %H:%M:%S};{v};{ok:d};{days(t) * 1e6:.4f}".replace(
            f"{v};", f"{v};".replace(".", ",")
        ),
    ),
    "Wonderware": (
        "DateTime,TagName,Value,vValue,Quality,QualityDetail,OPCQuality",
        lambda t, n, v, ok: f"{t},{n},{v},{v},{'0,192,192' if ok else '1,24,24'}",
    ),
    "PI": (
        "Point,Descriptor,Timestamp,Result,UOM,Questionable",
        lambda t, n, v, ok: (
            f"{n},the {n} of the pump,{t:%d-%b-%y %H:%M:%S},{v if ok else 'I/O Timeout'},{UNITS[n]},False"
        ),
    ),
    "Kepware": (
        "id,_NAME,_NUMERICID,_VALUE,_TIMESTAMP,_QUALITY",
        lambda t, n, v, ok: f"{epoch(t) % 10**6 + NUMBER[n]},{n},{NUMBER[n]},{v},{t},{192 * ok}",
    ),
    "FactoryTalk": (
        "Date,Time,Millitm,Tagname,Value,Status,Marker",
        lambda t, n, v, ok: f"{t:%m/%d/%Y,%H:%M:%S},{epoch(t) % 997},{n},{v},{'' if ok else 'E'},{'B' * (t == START)}",
    ),
    "OPC UA": ("SourceTimestamp,NodeId,Wert,Code", lambda t, n, v, ok: f"{t:%FT%TZ},{n},{v},{0 if ok else 0x80310000}"),
    "InfluxDB": ("time,champ,mesure,bon", lambda t, n, v, ok: f"{epoch(t, 10**9)},{n},{v},{str(ok).lower()}"),
    "Polish": (
        "jakość,odczyt,czas,pomiar,jedn",
        lambda t, n, v, ok: f"{'dobra' if ok else 'zła'},{v},{t},{n},{UNITS[n]}",
    ),
    "error flag": ("wann,was,wieviel,err", lambda t, n, v, ok: f"{t},{n},{v if ok else -9999},{1 - ok}"),
    "microseconds": ("hetki,kohde,arvo,laatu", lambda t, n, v, ok: f"{epoch(t, 10**6)},{n},{v},{192 * ok}"),
    "spreadsheet": ("dag,naam,waarde,geldig", lambda t, n, v, ok: f"{days(t):.8f},{n},{v},{ok:d}"),
}


def long_lines(line: Line, by_tag: bool = False) -> list[str]:
    cells = [(minute, tag) for minute in range(MINUTES) for tag in LEVELS]
    cells = sorted(cells, key=lambda cell: cell[1]) if by_tag else cells
    return [
        line(START + timedelta(minutes=at), tag, 0.0 if at in OUTAGE else value(at, tag), at not in OUTAGE)
        for at, tag in cells
    ]


@pytest.mark.parametrize("by_tag", [False, True])
@pytest.mark.parametrize("export", LONG)
def test_a_long_export_gives_its_good_readings(tmp_path, export, by_tag):
    header, line = LONG[export]
    assert_is_the_pump(write(tmp_path, header, long_lines(line, by_tag)))


def test_ignition_numbers_its_tags_and_has_a_column_for_each_type(tmp_path):
    def line(time, tag, reading, ok):
        typed = f"{reading}," if tag == "FT1" else f",{reading}"
        return f"{NUMBER[tag]},{typed},,{192 * ok},{epoch(time, 1000)}"

    file = write(tmp_path, "tagid,intvalue,floatvalue,stringvalue,dataintegrity,t_stamp", long_lines(line))
    assert_is_the_pump(file, ("1", "2", "3"))


@pytest.mark.parametrize("remark", ["$RT_OFF$", "Runtime stopped"])
def test_the_remarks_of_the_logger_are_no_quantity(tmp_path, remark):
    lines = long_lines(lambda time, tag, reading, ok: f"{tag},{time},{reading},{ok:d}")
    lines.insert(453, f"{remark},{START + timedelta(minutes=150)},0,2")
    assert_is_the_pump(write(tmp_path, "VarName,TimeString,VarValue,Validity", lines))


def wide_lines(time_of, cell, end=lambda ok: "") -> list[str]:
    return [
        f"{time_of(START + timedelta(minutes=at))},"
        + ",".join(cell(0 if at in OUTAGE else value(at, tag), at not in OUTAGE) for tag in LEVELS)
        + end(at not in OUTAGE)
        for at in range(MINUTES)
    ]


@pytest.mark.parametrize(
    ("suffix", "good", "bad"),
    [
        ("_QUALITY", 192, 0),
        (".Q", "Good", "Bad"),
        (" valid", "true", "false"),
        (" Status", 0, 2**31),
        ("_ok", 1, 0),
        (" laatu", 192, 64),
    ],
)
def test_a_wide_export_may_have_a_quality_for_each_quantity(tmp_path, suffix, good, bad):
    header = "time," + ",".join(f"{tag},{tag}{suffix}" for tag in LEVELS)
    assert_is_the_pump(write(tmp_path, header, wide_lines(str, lambda v, ok: f"{v},{good if ok else bad}")))


def test_a_numbered_quality_belongs_to_the_column_before_it(tmp_path):
    header = "time," + ",".join(f"{tag},Q{number}" for tag, number in NUMBER.items())
    assert_is_the_pump(write(tmp_path, header, wide_lines(str, lambda v, ok: f"{v},{192 * ok}")))


def test_a_wide_export_may_have_one_quality_for_the_row(tmp_path):
    lines = wide_lines(str, lambda v, ok: str(v), lambda ok: f",{192 * ok}")
    assert_is_the_pump(write(tmp_path, f"time,{','.join(LEVELS)},Qualität", lines))


@pytest.mark.parametrize(("good", "bad"), [("good", "bad"), (1, 0)])
@pytest.mark.parametrize(
    ("header", "is_hidden"),
    [("weld,quality", False), ("weld,weld_quality", False), ("flow,flow_quality", True)],
)
def test_only_the_quality_of_a_sensor_hides_living_readings(tmp_path, header, is_hidden, good, bad):
    lines = [
        f"{START + timedelta(minutes=at)},{value(at, 'FT1')},{bad if at in OUTAGE else good}" for at in range(MINUTES)
    ]
    _, replayed = trained_and_replayed(write(tmp_path, f"time,{header}", lines))
    assert np.flatnonzero(replayed.features[header[:4]].missing).tolist() == [*OUTAGE] * is_hidden


@pytest.mark.parametrize("suffix", ["status", "state", "stage", "on"])
def test_the_readings_of_a_machine_that_stands_are_kept(tmp_path, suffix):
    header = "time," + ",".join(f"{tag},{tag}_{suffix}" for tag in LEVELS)
    for columns in trained_and_replayed(write(tmp_path, header, wide_lines(str, lambda v, ok: f"{v},{ok:d}"))):
        assert columns.features["FT1"].values[OUTAGE].tolist() == [0] * len(OUTAGE)


@pytest.mark.parametrize(("suffix", "other"), [("soll", 180), ("sp", 80), ("setpoint", 0)])
def test_a_setpoint_of_192_is_no_code_of_opc(tmp_path, suffix, other):
    header = "time," + ",".join(f"{tag},{tag}_{suffix}" for tag in LEVELS)
    for columns in trained_and_replayed(
        write(tmp_path, header, wide_lines(str, lambda v, ok: f"{v},{192 if ok else other}"))
    ):
        assert not columns.features["FT1"].missing.any()


@pytest.mark.parametrize("header", ["time,parts,good_parts", "time,air,air_quality"])
def test_a_count_or_a_grade_is_a_quantity(tmp_path, header):
    lines = [f"{START + timedelta(minutes=at)},{at % 6 * (1 + at % 5)},{at % 6}" for at in range(MINUTES)]
    for columns in trained_and_replayed(write(tmp_path, header, lines)):
        assert {*columns.features} == {*header.split(",")[1:]}
        assert not any(column.missing.any() for column in columns.features.values())


@pytest.mark.parametrize(
    ("name", "usual", "other", "factor"),
    [("auto", 1, 0, 1), ("running", 1, 0, 0), ("auftrag", 2026031601, 2026031602, 1)],
)
def test_a_setting_beside_a_long_table_hides_no_reading(tmp_path, name, usual, other, factor):
    lines = [
        f"{START + timedelta(minutes=at)},{tag},"
        + (f"{value(at, tag) * factor},{other}" if at in OUTAGE else f"{value(at, tag)},{usual}")
        for at in range(MINUTES)
        for tag in LEVELS
    ]
    for columns in trained_and_replayed(write(tmp_path, f"time,tag,value,{name}", lines)):
        assert columns.features["FT1"].values[OUTAGE].tolist() == [value(at, "FT1") * factor for at in OUTAGE]


def test_machines_with_a_second_quantity_of_few_numbers_stay_machines(tmp_path):
    lines = long_lines(lambda time, tag, reading, ok: f"{time},{tag},{reading},{time.minute % 7}")
    for columns in trained_and_replayed(write(tmp_path, "time,ort,lux,people", lines)):
        assert (columns.group.words, {*columns.features}) == ((*LEVELS,), {"lux", "people"})


@pytest.mark.parametrize("time_of", [epoch, *(lambda t, u=1000**n: epoch(t, u) for n in (1, 2, 3)), days])
@pytest.mark.parametrize("name", ["t_stamp", "Zeitpunkt"])
def test_numbers_are_read_as_times(tmp_path, name, time_of):
    lines = [
        f"{time_of(START + timedelta(minutes=at))},{','.join(str(value(at, tag)) for tag in LEVELS)}"
        for at in range(MINUTES)
    ]
    assert_is_the_pump(write(tmp_path, f"{name},{','.join(LEVELS)}", lines), has_outage=False)


def test_a_stored_model_whose_period_is_in_milliseconds_keeps_that_unit(tmp_path):
    file = write(tmp_path, "t,a", [f"{epoch(START, 1000) + 60_000 * at},{at}" for at in range(20)])
    columns = read(
        file, LoadOptions(features=("a",), labelled=False), Windowing(4, 1, "t", period=60_000), "prediction"
    )
    assert columns.time.kind == "number" and len(columns.series.runs) == 1


def test_an_empty_cell_stands_for_the_last_reading_where_only_changes_are_written(tmp_path):
    is_written = {"a": lambda at: at % 2 == 0 or at % 3 == 0, "b": lambda at: at % 5 == 0 and not 100 < at < 200}
    lines = [
        f"{START + timedelta(minutes=at)}," + ",".join(str(value(at, "FT1")) * test(at) for test in is_written.values())
        for at in range(MINUTES)
    ]
    for columns in trained_and_replayed(write(tmp_path, "time,a,b", lines)):
        assert columns.features["b"].values[100:200].tolist() == [value(100, "FT1")] * 100


@pytest.mark.parametrize(
    ("header", "names"),
    [
        ("machine,time,value", ("press", "lathe", "mill")),
        ("Anlage,Zeit,Wert", ("Pumpe 1", "Pumpe 2", "Pumpe 3")),
        ("site,time,power", ("north", "south", "yard")),
        ("room,time,lux", ("hall", "office", "cellar")),
    ],
)
def test_machines_with_one_quantity_stay_machines(tmp_path, header, names):
    lines = long_lines(lambda time, tag, reading, ok: f"{names[NUMBER[tag] - 1]},{time},{reading}")
    for columns in trained_and_replayed(write(tmp_path, header, lines)):
        assert (columns.group.words, [*columns.features]) == (names, header.split(",")[2:])


@pytest.mark.parametrize("machines", [1, 2])
@pytest.mark.parametrize("rows_in_state", [1, 40])
def test_a_state_does_not_name_quantities(tmp_path, machines, rows_in_state):
    states = np.random.default_rng(1).choice([*LEVELS], (machines, MINUTES)).repeat(rows_in_state, 1)
    lines = [
        f"{START + timedelta(minutes=at)},m{machine},{states[machine, at]},{value(at, states[machine, at])}"
        for at in range(MINUTES)
        for machine in range(machines)
    ]
    for columns in trained_and_replayed(write(tmp_path, "Zeit,Anlage,Phase,Wert", lines)):
        assert [*columns.features] == ["Wert"]


@pytest.mark.parametrize(
    ("tags", "expected"),
    [
        (["pump-1.Current", "pump-1.Flow", "pump-2.Current", "pump-2.Flow"], ("pump-1", "Current")),
        (["a/north/Strom", "a/north/Druck", "a/south/Strom", "a/south/Druck", "a/Wind"], ("a/north", "Strom")),
        (["P1_oil_temp", "P1_flow", "P2_oil_temp", "P2_flow"], ("P1", "oil_temp")),
        (["P1.Flow.PV", "P1.Flow.SP", "P2.Flow.PV", "P2.Flow.SP"], ("P1", "Flow.PV")),
        (["pump.Current", "pump.Flow"], None),
        (["flow.min", "flow.max", "heat.min", "heat.max"], None),
        (["acc.x", "acc.y", "gyro.x", "gyro.y"], None),
        (["inlet_temp", "inlet_flow", "outlet_temp", "outlet_flow"], None),
    ],
)
def test_tags_name_machines_only_if_these_share_quantities(tags, expected):
    assert split_tags(tags).get(tags[0]) == expected


@pytest.mark.parametrize("is_wide", [False, True])
def test_the_tags_of_two_pumps_give_two_machines(tmp_path, is_wide):
    tags = {f"pump-{pump}.{tag}": (tag, pump) for pump in (1, 2) for tag in LEVELS}
    rows = {
        START + timedelta(minutes=at): [value(at, tag) * pump for tag, pump in tags.values()] for at in range(MINUTES)
    }
    if is_wide:
        file = write(
            tmp_path, f"time,{','.join(tags)}", [",".join(map(str, [time, *row])) for time, row in rows.items()]
        )
    else:
        lines = [
            f"{time},{tag},{reading}" for time, row in rows.items() for tag, reading in zip(tags, row, strict=True)
        ]
        file = write(tmp_path, "DateTime,TagName,TagVal", lines)
    for columns in trained_and_replayed(file):
        assert (columns.group.words, {*columns.features}) == (("pump-1", "pump-2"), {*LEVELS})
        assert columns.features["FT1"].values[[0, MINUTES]].tolist() == [value(0, "FT1"), 2 * value(0, "FT1")]


def test_tags_of_like_levels_give_machines_under_any_header(tmp_path):
    tags = [f"pump-{pump}.{phase}" for pump in (1, 2) for phase in ("Rot", "Gelb")]
    lines = [f"{START + timedelta(minutes=at)},{tag},{value(at, 'FT1')}" for at in range(MINUTES) for tag in tags]
    for columns in trained_and_replayed(write(tmp_path, "hetki,kohde,arvo", lines)):
        assert (columns.group.words, {*columns.features}) == (("pump-1", "pump-2"), {"Rot", "Gelb"})


@pytest.mark.parametrize("silent", [{"FT1"}, {*LEVELS}])
def test_a_regular_reading_is_not_held_through_a_dropout(tmp_path, silent):
    lines = long_lines(lambda time, tag, reading, ok: f"{time},{tag},{reading}" * (ok or tag not in silent))
    for columns in trained_and_replayed(write(tmp_path, "time,tag,value", filter(None, lines))):
        minutes = (columns.time.values - epoch(START))[~columns.features["FT1"].missing] / 60
        assert minutes.tolist() == [at for at in range(MINUTES) if at not in OUTAGE[2:]]


@pytest.mark.parametrize(
    "readings", [[*NOISE[:5, 0], *range(5, 100)], [*NOISE[:99, 0], 0]], ids=["to a set point", "to zero"]
)
def test_a_reading_that_comes_to_rest_is_held(tmp_path, readings):
    lines = long_lines(lambda time, tag, reading, ok: f"{time},{tag},{reading or 1}")
    lines += [f"{START + timedelta(minutes=at)},valve,{reading}" for at, reading in enumerate(readings)]
    for columns in trained_and_replayed(write(tmp_path, "time,tag,value", sorted(lines))):
        assert {*columns.features["valve"].values[99:]} == {readings[-1]}


@pytest.mark.parametrize("outage", [range(50), range(62), range(80, 150)])
@pytest.mark.parametrize(("name", "good", "bad"), [("quality", 192, 0), ("jakość", "dobra", "zła")])
def test_training_knows_the_marks_in_a_part_that_lies_within_an_outage(tmp_path, monkeypatch, name, good, bad, outage):
    monkeypatch.setattr(TableFiles, "is_large", lambda source: True)
    lines = [
        f"{START + timedelta(minutes=at)},{tag}," + (f"0,{bad}" if at in outage else f"{value(at, tag)},{good}")
        for at in range(MINUTES)
        for tag in LEVELS
    ]
    files = [tmp_path / f"{part}.csv" for part in range(4)]
    for file, part in zip(files, (lines[:180], lines[180:270], lines[270:420], lines[420:]), strict=True):
        file.write_text("\n".join([f"time,tag,value,{name}", *part, ""]))
    reader = MachineReader(files, LoadOptions(labelled=False, windows=Windowing(10, 1, "time")))
    values = np.concatenate([rows.values[:, reader.features.index("FT1")] for rows in reader.groups()])
    assert values[~np.isnan(values)].tolist() == [value(at, "FT1") for at in range(MINUTES) if at not in outage]


def test_a_quantity_that_the_first_part_lacks_is_learned(tmp_path, monkeypatch):
    monkeypatch.setattr(TableFiles, "is_large", lambda source: True)
    lines = long_lines(lambda time, tag, reading, ok: f"{time},{tag},{reading}")
    files = [tmp_path / "a.csv", tmp_path / "b.csv"]
    for file, part in zip(files, ([line for line in lines[:180] if "FT1" not in line], lines[180:]), strict=True):
        file.write_text("\n".join(["time,tag,value", *part, ""]))
    reader = MachineReader(files, LoadOptions(labelled=False, windows=Windowing(10, 1, "time")))
    *_, last = reader.groups()
    assert dict(zip(reader.features, last.values[-1], strict=True)) == {tag: value(MINUTES - 1, tag) for tag in LEVELS}


@pytest.mark.parametrize("death", [350, 400, 410])
def test_a_slow_sensor_that_has_died_is_left_out_as_if_the_log_were_read_whole(tmp_path, monkeypatch, death):
    monkeypatch.setattr(TableFiles, "is_large", lambda source: True)
    files = [tmp_path / f"{part}.csv" for part in range(6)]
    for part, file in enumerate(files):
        lines = [
            f"{START + timedelta(minutes=at)},{tag},{value(at // step % MINUTES, tag)}"
            for at in range(100 * part, 100 * part + 100)
            for tag, step, end in (("FT1", 1, 600), ("P_ein", 5, death), ("Öl", 50, 100))
            if at % step == 0 and at < end
        ]
        file.write_text("\n".join(["time,tag,value", *lines, ""]))
    reader = MachineReader(files, LoadOptions(labelled=False, windows=Windowing(10, 1, "time")))
    is_missing = dict(
        zip(reader.features, np.isnan(np.vstack([rows.values for rows in reader.groups()])).T, strict=True)
    )
    assert np.flatnonzero(is_missing["P_ein"]).tolist() == [*range(death + 8, 600)]
    assert not is_missing["Öl"].any()


def test_the_status_of_opc_hides_the_readings_of_any_sensor(tmp_path):
    lines = [
        f"{START + timedelta(minutes=at)},{value(at, 'FT1')},{'Bad' if at in OUTAGE else 'Good'}"
        for at in range(MINUTES)
    ]
    for columns in trained_and_replayed(write(tmp_path, "time,tank,tank_quality", lines)):
        assert np.flatnonzero(columns.features["tank"].missing).tolist() == [*OUTAGE]


def test_a_few_dropouts_leave_a_series_a_series(tmp_path):
    minutes = [at for at in range(MINUTES) if not 100 <= at < 160 or at % 12 < 4]
    file = write(tmp_path, "time,a", [f"{START + timedelta(minutes=at)},{value(at, 'FT1')}" for at in minutes])
    assert [columns.rows for columns in trained_and_replayed(file)] == [len(minutes)] * 2


@pytest.mark.parametrize("order", ["as logged", "by tag", "by the clock", "wide"])
def test_no_row_is_lost_at_the_end_of_summer_time(tmp_path, order):
    clock = [datetime(2026, 10, 25, 1) + timedelta(minutes=at - 60 * (at >= 120)) for at in range(MINUTES)]
    cells = [(clock[at], tag, value(at, tag)) for at in range(MINUTES) for tag in LEVELS]
    cells.sort(key=lambda cell: {"by tag": cell[1], "by the clock": cell[0]}.get(order, 0))
    file = write(tmp_path, "time,tag,value", [",".join(map(str, cell)) for cell in cells])
    if order == "wide":
        file = write(tmp_path, "time,FT1", [f"{time},{reading}" for time, tag, reading in cells if tag == "FT1"])
    for columns in trained_and_replayed(file):
        rows = columns.series.rows
        assert columns.features["FT1"].values[rows].tolist() == [value(at, "FT1") for at in range(MINUTES)]
        assert [format_time(columns.time, row) for row in rows] == [time.isoformat() for time in clock]
        assert len(columns.series.runs) == 1


@pytest.mark.parametrize(("start", "step"), [(START, 30), (datetime(2026, 10, 25), 1)])
def test_two_swapped_rows_do_not_put_the_clock_back(tmp_path, start, step):
    lines = [f"{start + timedelta(minutes=at * step)},{at}" for at in [*range(100), 101, 100, *range(102, MINUTES)]]
    options = LoadOptions(features=("a",), labelled=False)
    columns = read(write(tmp_path, "t,a", lines), options, Windowing(4, 1, "t"), "prediction")
    assert columns.features["a"].values[columns.series.rows].tolist() == [*range(MINUTES)]
    assert len(columns.series.runs) == 1


def test_nothing_is_held_through_the_hour_that_spring_skips(tmp_path):
    clock = [datetime(2026, 3, 29) + timedelta(minutes=at + 60 * (at >= 120)) for at in range(MINUTES)]
    lines = [f"{clock[at]},{tag},{value(at, tag)}" for at in range(MINUTES) for tag in LEVELS]
    for columns in trained_and_replayed(write(tmp_path, "time,tag,value", lines)):
        assert columns.features["FT1"].values.tolist() == [value(at, "FT1") for at in range(MINUTES)]
        assert [format_time(columns.time, row) for row in range(MINUTES)] == [time.isoformat() for time in clock]


def test_the_statistics_of_a_long_export_are_those_of_each_tag(tmp_path):
    header, line = LONG["Polish"]
    columns = by_quantity(
        read_dataset_columns("log", write(tmp_path, header, long_lines(line)), "", TableFormat())
    ).columns
    expected = [np.nan if at in OUTAGE else value(at, "FT1") for at in range(MINUTES)]
    assert "odczyt" not in columns and np.array_equal(columns["FT1"].values, expected, equal_nan=True)


def test_only_the_values_of_a_long_table_may_hold_words_among_numbers(tmp_path):
    positions = {"a": 0, "b": 1, "c": 2}
    file = write(tmp_path, "a,b,c", long_lines(lambda t, n, v, ok: f"{t},{n},{v if ok else 'Bad Input'}"))
    assert "Bad Input" in read_any_layout(open_table([file]), positions).columns[2].words
    file = write(tmp_path, "a,b,c", long_lines(lambda t, n, v, ok: f"{t},{v},{v if ok else 'Bad Input'}"))
    with pytest.raises(DataError, match="is not a number"):
        read_any_layout(open_table([file]), positions)
