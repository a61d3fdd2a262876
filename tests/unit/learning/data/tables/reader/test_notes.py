"""The table reader's notes must quote no values, because they travel in heartbeats, which are not sealed."""

from __future__ import annotations

from pathlib import Path

import pytest

from fog_common.wire.data.inputs import ColumnKind
from fog_learning.data.tables.reader import open_table


@pytest.mark.parametrize(
    ("kind", "value", "message"),
    [
        ("number", "1,987.5", "the decimal mark is a point, and commas group digits"),
        ("number", "1.987,5", "the decimal mark is a comma, and points group digits"),
        ("time", "19870304", "digits are read as times"),
        ("time", "03/24/1987", "the month first"),
        ("time", "03.04.1987", "the day first"),
    ],
)
def test_a_note_quotes_no_value(tmp_path: Path, kind: ColumnKind, value: str, message: str) -> None:
    (file := tmp_path / "a.csv").write_text("a;b\n" + f"{value};x\n" * 3)
    notes = " ".join(open_table([file]).read({0: kind}).notes).replace(str(file), "")
    assert message in notes and "987" not in notes
