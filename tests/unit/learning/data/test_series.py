"""The order of a time series where its clock or its rows are at fault."""

from __future__ import annotations

from datetime import datetime, timedelta
from pathlib import Path

import pytest

from fog_common.wire.data.windows import Windowing
from fog_learning.data import DataError, LoadOptions
from fog_learning.data.requests.prediction_inputs import PredictionInputs, load_prediction_inputs

AUTUMN = datetime(2026, 10, 25, 3)
"""Central Europe's clocks go back to 02:00."""


def prediction_inputs(
    folder: Path, rows: list[str], windowing: Windowing = Windowing(4, 1, "t", "unit")
) -> PredictionInputs:
    (folder / "log.csv").write_text("\n".join(["t,unit,v", *rows]))
    return load_prediction_inputs(folder / "log.csv", LoadOptions(features=("v",), windows=windowing), (1, 4))


def local_time_rows(change: datetime, minutes: int, jitter_s: int = 0, unit: str = "a") -> list[str]:
    """Twenty rows whose values count up. The clock is put back before the eleventh."""
    return [
        f"{change + timedelta(minutes=minutes * (at - 10) - 60 * (at >= 10), seconds=at * jitter_s)},{unit},{at}"
        for at in range(20)
    ]


@pytest.mark.parametrize(
    "change", [AUTUMN, datetime(2026, 11, 1, 2), datetime(2026, 4, 5, 3)], ids=["Berlin", "New York", "Sydney"]
)
@pytest.mark.parametrize(("minutes", "jitter_s"), [(15, 0), (15, 1), (60, 0), (60, 1), (1, 0)])
def test_the_hour_that_comes_twice_in_local_time_keeps_its_order(
    tmp_path: Path, change: datetime, minutes: int, jitter_s: int
):
    pairs = zip(
        local_time_rows(change, minutes, jitter_s), local_time_rows(change, minutes, jitter_s, "b"), strict=True
    )
    rows = prediction_inputs(tmp_path, [row for pair in pairs for row in pair])
    assert rows.x[:, 0].tolist() == [list(range(first, first + 4)) for first in range(17)] * 2
    assert "line 22: the clock goes back by an hour" in str(rows.notes) and "out of order" not in str(rows.notes)


def test_duplicate_rows_on_the_night_of_a_clock_change_count_once(tmp_path: Path):
    rows = [f"{AUTUMN + timedelta(minutes=15 * (at - 10))},a,{at}" for at in range(20)]
    assert prediction_inputs(tmp_path, rows[:10] + rows[6:]).x.tolist() == prediction_inputs(tmp_path, rows).x.tolist()


def test_the_newest_row_may_come_first(tmp_path: Path):
    assert (
        prediction_inputs(tmp_path, local_time_rows(AUTUMN, 15, 1)[::-1]).x.tolist()
        == prediction_inputs(tmp_path, local_time_rows(AUTUMN, 15, 1)).x.tolist()
    )


@pytest.mark.parametrize(
    "rows",
    [
        local_time_rows(AUTUMN + timedelta(days=2), 15)[6:],
        local_time_rows(AUTUMN, 15)[5:] + local_time_rows(AUTUMN, 15)[:5],
    ],
    ids=["two logs of one hour", "unsorted"],
)
def test_duplicate_times_that_no_clock_change_explains_are_refused(tmp_path: Path, rows: list[str]):
    with pytest.raises(DataError, match=r"but the values differ; .*if the clock was put back"):
        prediction_inputs(tmp_path, rows)


def test_without_a_time_a_row_that_lacks_its_group_leaves_a_gap(tmp_path: Path):
    rows = prediction_inputs(
        tmp_path,
        [f"0,{'' if at == 4 else 'a'},{at}" for at in range(9)],
        Windowing(4, 1, group="unit", skips_missing=True),
    )
    assert rows.x[:, 0].tolist() == [[0, 1, 2, 3], [5, 6, 7, 8]]
