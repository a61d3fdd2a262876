"""Tables and sentences within a width."""

from __future__ import annotations

import sys

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fogctl.show.layout import fit_table, shorten_text, wrap_line
from fogctl.show.output import align_columns
from support.cli import run

SENTENCES = st.lists(st.text("abc-/", min_size=1, max_size=20), max_size=12).map(" ".join)
TABLES = st.integers(1, 6).flatmap(
    lambda count: st.lists(st.lists(SENTENCES, min_size=count, max_size=count), min_size=2, max_size=4)
)


@given(TABLES, st.integers(40, 120))
def test_a_table_keeps_one_line_per_row_and_whole_words(table: list[list[str]], width: int):
    for row, line in zip(table, align_columns(fit_table(table, width)[0]), strict=True):
        assert len(line) <= width
        assert set(line.split()) <= {*" ".join(row).split(), "…"}


@given(SENTENCES, st.integers(40, 120))
def test_a_wrapped_line_loses_no_word(text: str, width: int):
    lines = wrap_line(f"  key  {text}", width)
    assert " ".join(lines).split() == ["key", *text.split()]
    assert max(map(len, lines)) <= width
    assert all(line.startswith(" " * 7) for line in lines[1:])


def test_empty_columns_are_dropped_silently_before_optional_ones():
    table = [("node", "cores", "battery", "state"), ("pi-1", "4", "-", "online")]
    assert fit_table(table, 20, ("cores",)) == ([["node", "cores", "state"], ["pi-1", "4", "online"]], [])
    assert fit_table(table, 15, ("cores",)) == ([["node", "state"], ["pi-1", "online"]], ["cores"])


def test_a_number_is_not_split_from_its_unit_nor_a_command_across_lines():
    assert shorten_text("closes in 12 min at the latest", 15) == "closes in …"
    assert wrap_line("for more see `fogctl node list`", 25) == ["for more see", "  `fogctl node list`"]


@pytest.mark.parametrize("noun", ["methods", "architectures", "paper"])
def test_a_terminal_gets_one_line_per_row_and_a_pipe_everything(
    noun: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setenv("COLUMNS", "80")
    piped = run(capsys, noun, "list")[1].splitlines()
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    shown = [line for line in run(capsys, noun, "list")[1].splitlines() if not line.startswith("(no room")]
    assert max(map(len, shown)) <= 80 < max(map(len, piped))
    assert [line.split()[0] for line in shown] == [line.split()[0] for line in piped]
