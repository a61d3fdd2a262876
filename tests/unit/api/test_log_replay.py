"""A long log is replayed in slices and batches, whose borders must not show."""

from __future__ import annotations

import numpy as np
import pandas as pd
import pytest

from fog_common.errors import ConfigError
from fog_common.wire.data.windows import Windowing
from fog_learning.data import DataError
from fog_learning.data.series import time_slices
from fog_learning.data.tables.reader import TableFiles
from fog_learning.job.table_format import TableFormat
from fog_learning.sums.baseline.outputs import LongWindow
from foglearn.log_replay import LogReplay, replay, stored_log
from foglearn.long_work import listening
from support.machines import Trained, cycling, hall, pump

ROWS = 3000


def troubled(seed=1):
    """Has faults that recur, of which some are marked, short and long gaps, and missing values."""
    table = pump(cycling(ROWS), seed).assign(fault=0)
    for first, end in [(400, 900), (950, 960), (2000, 2050), (2990, ROWS)]:
        table.loc[first:end, "flow"] += 40
        table.loc[first:end, "fault"] = int(first != 950)
    table.loc[1500:1520, "fault"] = 1
    table.loc[[50, 51, 600, *range(1200, 1290)], "current"] = np.nan
    return table.drop([100, 700, 701, *range(1700, 1800)])


def jittered(table):
    return table.assign(time=table["time"] + pd.to_timedelta(table.index * 7919 % 400, "ms"))


def by_tag(table):
    """As a historian exports it. The pressure reports rarely, and for a while the flow is of bad quality."""
    long = table.drop(columns="fault").melt([name for name in ("time", "machine") if name in table], var_name="tag")
    long = long.dropna().assign(quality=lambda long: np.where((long.index // 40) == 82, "Bad", "Good"))
    return long[(long["tag"] != "pressure") | (long.index % 500 == 0)]


def at_the_end_of_summer(table):
    times = pd.Timestamp("2026-10-24 23:00", tz="UTC") + pd.to_timedelta(table.index * 5, "s")
    return table.assign(time=times.tz_convert("Europe/Berlin").tz_localize(None))


def with_machines_in_tags(table):
    long = by_tag(table)
    return long.assign(tag=long["machine"] + "." + long["tag"]).drop(columns="machine")


def on_change(table):
    return table.assign(pressure=table["pressure"].where(table.index % 400 == 0))


def two_machines():
    return hall(**{"pump-10": troubled(), "pump-9": troubled(2)[300:2500]}).sort_values("time", kind="stable")


def with_outage(log, *tags):
    is_out = log["time"].dt.minute.between(15, 30) & (log["tag"].isin(tags) if tags else True)
    return log.drop(columns="quality").assign(
        value=log["value"].mask(is_out, 0), jakość=np.where(is_out, "zła", "dobra")
    )


LOGS = {
    "in order": ("even", troubled),
    "newest first": ("even", lambda: troubled()[::-1]),
    "repeated rows": ("even", lambda: pd.concat([troubled(), troubled()[::50]]).sort_index(kind="stable")),
    "without some times": ("even", lambda: troubled().assign(time=lambda log: log["time"].mask(log.index % 700 == 9))),
    "marked in words": (
        "even",
        lambda: troubled().drop(columns="fault").assign(state=np.where(troubled()["fault"], "fault", "ok")),
    ),
    "two machines": ("even", two_machines),
    "one machine after the other": ("even", lambda: two_machines().sort_values("machine", kind="stable")),
    "sorted by tag": ("even", lambda: by_tag(jittered(troubled()))),
    "long, of two machines": ("even", lambda: by_tag(two_machines()).sort_values("time", kind="stable")),
    "resampled": ("resampled", lambda: jittered(troubled())),
    "resampled, newest first": ("resampled", lambda: jittered(two_machines())[::-1]),
    "summer time": ("slow", lambda: at_the_end_of_summer(troubled())),
    "summer time, sorted by tag": ("slow", lambda: by_tag(at_the_end_of_summer(troubled()))),
    "summer time, sorted by the clock": (
        "slow",
        lambda: at_the_end_of_summer(troubled()).sort_values("time", kind="stable"),
    ),
    "a long outage": (
        "even",
        lambda: by_tag(troubled()).assign(quality=lambda log: 192 * ~log["time"].dt.minute.between(15, 30)),
    ),
    "a long outage in another language": ("even", lambda: with_outage(by_tag(troubled()))),
    "a sensor drops out": ("even", lambda: with_outage(by_tag(troubled()), "flow").query("jakość == 'dobra'")),
    "machines in tags": ("tagged", lambda: with_machines_in_tags(two_machines())),
    "written on change": ("on change", lambda: on_change(troubled())),
    "no times": ("untimed", lambda: troubled().drop(columns="time")),
}


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    normal = pump(cycling(ROWS))
    tables = {
        "even": (normal, {"time": "time"}),
        "resampled": (normal, {"time": "time", "period": 2, "step": 3}),
        "slow": (normal.assign(time=pd.to_datetime(normal.index * 5, unit="s")), {"time": "time"}),
        "tagged": (
            with_machines_in_tags(hall(**{"pump-9": normal, "pump-10": normal}).assign(fault=0)),
            {"time": "time"},
        ),
        "on change": (on_change(normal), {"time": "time", "period": 1}),
        "untimed": (normal.drop(columns="time"), {"step": 13}),
    }
    return {
        name: Trained(tmp_path_factory.mktemp(name), table, windows={"length": 10, "step": 2} | windows).model
        for name, (table, windows) in tables.items()
    }


@pytest.fixture
def in_small_parts(monkeypatch):
    def begin(values=1700):
        monkeypatch.setattr(TableFiles, "is_large", lambda source: True)
        monkeypatch.setattr(time_slices, "SLICE_VALUES", values)
        monkeypatch.setattr(replay, "MAX_BATCH_BYTES", 11_000)
        monkeypatch.setattr(replay, "MAX_HELD_BYTES", 1)

    return begin


def replayed(model, *files):
    log = LogReplay(model, files, TableFormat())
    return [answer for batch in log.answers() for answer in batch], log.report()


@pytest.mark.parametrize("case", LOGS)
def test_small_parts_give_what_the_whole_log_gives(models, tmp_path, in_small_parts, monkeypatch, case):
    name, make = LOGS[case]
    files = [tmp_path / "a.csv", tmp_path / "b.csv"]
    make()[:1234].to_csv(files[0], index=False)
    make()[1234:].to_csv(files[1], index=False)
    answers, report = replayed(models[name], *files)
    assert report["alarms"] and len(answers) == report["rows"]
    in_small_parts()
    monkeypatch.delattr(stored_log, "read_open_series")  # which would read the whole log
    answers_in_parts, report_in_parts = replayed(models[name], *files)
    assert answers_in_parts == answers
    assert sorted(report_in_parts.pop("notes")) == sorted(report.pop("notes"))
    assert report_in_parts == report


def test_a_row_of_totals_is_no_reading_of_a_long_log(models, tmp_path, in_small_parts):
    log = pump(cycling(ROWS)).drop(columns="time")
    pd.concat([log, log.sum().to_frame().T]).to_csv(file := tmp_path / "a.csv", index=False)
    in_small_parts()
    with pytest.raises(DataError, match="totals"):
        replayed(models["untimed"], file)


def test_a_shuffled_log_gets_the_alarms_of_the_ordered_one_and_shows_its_progress(models, tmp_path, in_small_parts):
    troubled().to_csv(ordered := tmp_path / "a.csv", index=False)
    troubled().astype({"time": str}).sample(frac=1, random_state=0).to_parquet(
        shuffled := tmp_path / "b.parquet", index=False
    )
    _, expected = replayed(models["even"], ordered)
    in_small_parts()
    progress = []
    with listening(progress.append):
        report = LogReplay(models["even"], [shuffled], TableFormat()).report()
    assert (report["alarms"], report["faults"]) == (expected["alarms"], expected["faults"])
    assert [fault["caught"] for fault in report["faults"]] == [True, False, True, True]
    for title in ("reading", "predicting"):
        done = [each.done / each.total for each in progress if each and each.title == title]
        assert len(done) > 5 and done == sorted(done) and done[-1] <= 1


def test_an_alarm_across_the_end_of_summer_time_has_its_true_length(models, tmp_path):
    table = pump(cycling(ROWS))
    table.loc[1000:1999, "flow"] += 500
    at_the_end_of_summer(table).to_csv(file := tmp_path / "a.csv", index=False)
    (alarm,) = replayed(models["slow"], file)[1]["alarms"]
    assert alarm["duration_s"] == 5 * (alarm["rows"] - 1) > 3600


def test_a_long_log_names_its_broken_line_and_a_missing_temporary_folder(models, tmp_path, in_small_parts, monkeypatch):
    table = pump(ROWS).astype({"flow": object})
    table.loc[2500, "flow"] = "9o.1"
    table.to_csv(file := tmp_path / "a.csv", index=False)
    in_small_parts()
    with pytest.raises(DataError, match="line 2502, column flow"):
        replayed(models["even"], file)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "gone"))
    with pytest.raises(ConfigError, match="set TMPDIR"):
        replayed(models["even"], file)


@pytest.mark.parametrize(("rows", "step"), [(0, 2), (12, 1), (240, 2), (1500, 2), (700, 3), (5000, 13)])
def test_the_long_window_of_a_log_is_that_of_a_node_to_the_last_bit(rows, step):
    rng = np.random.default_rng(rows)
    windows, times = rng.normal(50, 9, (4000, 3, 10)), rng.choice([step, 9999], 4000, p=[0.999, 0.001]).cumsum()
    live, replaying = (LongWindow(rows, Windowing(10, step, period=1.0), 3) for _ in range(2))
    expected = np.array([*map(live.add, times, windows)])
    batches = np.split(np.arange(4000), [1, 2, 300, 301, 1777, 1800])
    np.testing.assert_array_equal(np.vstack([replaying.add_all(times[at], windows[at]) for at in batches]), expected)
    assert np.isnan(expected).all() == (not rows)
