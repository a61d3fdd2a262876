"""Codes that a client has made numbers of."""

from __future__ import annotations

import warnings

import numpy as np
import pytest

from fog_common.wire.data.conventions import TableConventions
from fog_common.wire.data.inputs import InputColumn
from fog_learning.data.requests.dataframes import encode_dataframe
from fog_learning.data.tables.known_words import KnownWords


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
