"""The forms of a note on a node's data: without its values, shortened, and reduced to what all nodes share."""

from __future__ import annotations

import pytest

from fog_common.disclosure import Problem
from fog_common.wire.data.notes import MAX_NOTE_CHARS, gist_of, with_unsealed_form


@pytest.mark.parametrize(
    "note",
    [
        "/data/hall 2/log-7.csv: the text is not UTF-8, and is read as Windows-1252",
        "/data/log.csv: 12 of 400 rows lack a value and are dropped; the first is /data/log.csv, line 17",
        "/data/log: 3 files are read as one table (2026-03-01.csv, 2.csv and 1 more)",
        "/data/log.csv: the same value in all 1,600 training rows of column temp2",
        "/data/photos: the images have 3 sizes, and become 224 x 224; 76 % of them have 16 bits",
    ],
)
def test_files_positions_and_counts_may_travel_unsealed(note: str) -> None:
    assert with_unsealed_form(note).unsealed == note


@pytest.mark.parametrize(
    ("note", "unsealed"),
    [
        ("a code (-9999 in column t); set missing: [-9999, 85.5]", "a code (… in column t); set missing: […, …]"),
        ("the groups 'oven' and 'mill' differ", "the groups '…' differ"),
        ("the word '12 rows' is rare", "the word '…' is rare"),
        ("a gap at 2026-03-14T00:30:00Z, of 1.5e+03 s or 4,25kW", "a gap at …, of … s or …"),
    ],
)
def test_values_may_not_travel_unsealed(note: str, unsealed: str) -> None:
    assert with_unsealed_form(note).unsealed == unsealed


def test_a_note_may_declare_its_own_unsealed_form() -> None:
    assert with_unsealed_form(Problem("oven is hot", unsealed="a group is hot")).unsealed == "a group is hot"


def test_a_long_note_keeps_its_remedy_and_loses_control_characters() -> None:
    note = with_unsealed_form("/data/\x1b[2J" + "deep/" * 400 + "log.csv: a counter; set data.ignore")
    for form in (note, note.unsealed):
        assert len(form) <= MAX_NOTE_CHARS
        assert form.isprintable()
        assert form.endswith("log.csv: a counter; set data.ignore")


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ("/home/pi 1/my log.csv: 1 line is left out", "data/b.csv and 4 more: 12 lines are left out"),
        ("…ong/a.csv: a gap at 2026-03-14T00:30:00Z of -2.5", "b.dat, line 4: a gap at 2026-04-01T10:00:00Z of 7"),
        ("/a: 2 files are one table (pi1_a.csv, b.csv)", "/b: 9 files are one table (c.csv, d.csv, e.csv and 6 more)"),
        ("/a/x.csv is empty, and is left out", "/b/y.csv is empty, and is left out"),
    ],
)
def test_notes_that_differ_in_files_and_numbers_have_one_gist(one: str, other: str) -> None:
    assert gist_of(one) == gist_of(other)


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ("/a.csv: column temp1 is constant", "/a.csv: column temp2 is constant"),
        ("/a.csv: column motor.rpm is constant", "/a.csv: column motor.amps is constant"),
        ("/a.csv: column flow_l/min is constant", "/a.csv: column speed_m/s is constant"),
        ("/a.csv: set data.format.missing: [9999]", "/a.csv: set data.format.missing: [65535]"),
        ("/a.csv: the text is read as UTF-16", "/a.csv: the text is read as UTF-32"),
    ],
)
def test_notes_on_other_columns_or_with_other_remedies_differ(one: str, other: str) -> None:
    assert gist_of(one) != gist_of(other)


def test_the_period_and_the_number_of_series_may_travel_unsealed():
    note = "day.csv: the readings are resampled to a row every 0.02 s; 145 windows in 2 series, at a period of 0.02 s"
    assert with_unsealed_form(note).unsealed == note
