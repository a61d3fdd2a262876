"""Codes that a client has made numbers of, and values that come in the wrong order."""

from __future__ import annotations

import warnings

import numpy as np
import pytest

from fog_common.wire.data.conventions import TableConventions
from fog_common.wire.data.inputs import InputColumn, Scale
from fog_learning.data.requests.column_order import ColumnRanges
from fog_learning.data.requests.dataframes import encode_dataframe
from fog_learning.data.tables.known_words import KnownWords

MEANS = np.array([40.0, 1013.0, 1450.0, 61.0, 0.4])
DEVIATIONS = np.array([3.0, 4.0, 30.0, 1.5, 0.05])
RANGES = ColumnRanges(Scale(tuple(MEANS), tuple(DEVIATIONS)))
ROWS = np.random.default_rng(0).normal(MEANS, DEVIATIONS, (40, 5))


@pytest.mark.parametrize(
    ("word", "spelling"),
    [
        ("7", "007"),
        ("7.0", "007"),
        ("7,00", "007"),
        ("1.1", "1.10"),
        ("100000", "1E5"),
        ("1.00E+05", "1E5"),
        ("07", "07"),
        ("8", "8"),
        ("12", "12"),
        ("112", "112"),
        ("12345678901234568", "12345678901234568"),
    ],
)
def test_a_number_becomes_the_only_known_word_with_its_value(word: str, spelling: str) -> None:
    known = KnownWords(["007", "1.10", "1E5", "012", "0012", "1_12", "12345678901234567", "ok"])
    assert known.spelling(word) == spelling


def test_a_frame_warns_of_a_number_that_several_words_share_but_not_of_their_text() -> None:
    columns = [InputColumn("code", "word", ("007", "7"))]
    with pytest.warns(UserWarning, match="column code: several of the model's words"):
        encode_dataframe(columns, {"code": [7]})
    with warnings.catch_warnings(action="error"):
        assert encode_dataframe(columns, {"code": ["7", "007", None]}).tolist() == [[0, 1], [1, 0], [0, 0]]


@pytest.mark.parametrize(
    ("conventions", "value"),
    [
        (TableConventions(day_first=True), "04/03/2026 00:30"),
        (TableConventions(day_first=False), "03/04/2026 00:30"),
        (TableConventions(time_format="%Y%m%d%H%M"), 202603040030),
        (TableConventions(time_format="%Y%m%d%H%M"), 1772584200),
    ],
)
def test_a_frames_times_are_read_as_in_training(conventions: TableConventions, value: object) -> None:
    columns = [InputColumn("at", "time")]
    expected = encode_dataframe(columns, {"at": ["2026-03-04T00:30"]})
    assert encode_dataframe(columns, {"at": np.array([value])}, conventions).tolist() == expected.tolist()


@pytest.mark.parametrize("order", [(0, 3, 2, 1, 4), (4, 3, 2, 1, 0), (1, 2, 3, 4, 0)])
def test_another_order_is_noticed_in_one_row_in_many_and_in_windows(order: tuple[int, ...]) -> None:
    rows = ROWS[:, order]
    assert RANGES.looks_mixed_up(rows[:1])
    assert RANGES.looks_mixed_up(rows)
    assert RANGES.looks_mixed_up(rows.T[None])


@pytest.mark.parametrize(
    "changes",
    [{}, {3: 300}, {3: 1013}, {3: 300, 4: 9}, {1: 0, 2: 0}, {0: 61, 3: 95}, dict.fromkeys(range(5), 0)],
    ids=["normal", "hot", "like another", "hot and shaking", "stopped", "one like another", "all dead"],
)
def test_a_real_anomaly_is_no_mix_up(changes: dict[int, float]) -> None:
    rows = ROWS.copy()
    rows[:, list(changes)] = list(changes.values())
    assert not RANGES.looks_mixed_up(rows)
    assert not any(RANGES.looks_mixed_up(row[None]) for row in rows)


def test_a_missing_value_fits_any_column() -> None:
    assert RANGES.looks_mixed_up(np.array([[0.4, np.nan, 1450, 1013, 40]]))
    assert RANGES.looks_mixed_up(np.array([[0.4, -9999, 1450, 1013, 40]]), (-9999,))
