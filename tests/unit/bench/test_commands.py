"""The table of `python -m bench.commands`: its bounds, its cells, and the meter of a program."""

from __future__ import annotations

import sys

import pytest
from bench.bounds import BOUNDS
from bench.commands.rows import ROWS
from bench.commands.site import Cost, Site
from bench.commands.table import cells, figures


def test_every_bound_of_the_table_names_a_figure_that_a_row_gives():
    names = [f"{name}{size}" for name, row in ROWS.items() for size in ("", "_x10")[: len(row.sizes)]]
    given = {figure for name in names for figure in figures(name, Cost(1, 1), Cost(1, 1))}
    assert {name for name in BOUNDS if name.startswith("cmd_")} <= given


def test_a_line_has_both_costs_and_their_ratios():
    line = cells(ROWS["predict_log"], 1_000_000, Cost(5.0, 200), Cost(2.0, 400))
    assert line[1:] == ["1 000 000 rows", "5.00 s", "2.00 s", "2.5", "200", "400", "0.5"]
    assert cells(ROWS["http_json"], 1, Cost(3e-4, 1), Cost(2e-4, 1))[1:5] == ["1 row", "0.30 ms", "0.20 ms", "1.5"]


def test_a_program_is_charged_its_own_memory_and_not_that_of_the_benchmark():
    with Site() as site:
        assert site.run(sys.executable, "-S", "-c", "pass").peak_mb < 30
        assert site.run(sys.executable, "-S", "-c", "b'x' * 100_000_000").peak_mb > 100
        with pytest.raises(SystemExit, match="no such thing"):
            site.run(sys.executable, "-S", "-c", "raise SystemExit('no such thing')")
