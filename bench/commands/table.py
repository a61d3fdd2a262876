"""Measures the rows, and prints them as a table in Markdown."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Final

from bench.bounds import BOUNDS, Results
from bench.commands.rows import ROWS, Row
from bench.commands.site import Cost, Site

COLUMNS: Final = ("What", "Input", "CPU", "Plain", "Ratio", "MB", "Plain", "Ratio")


def measure(names: Sequence[str] = (), only_size: int | None = None) -> Results:
    """Measure the named rows, or all, and return the figures that have a bound.

    A row that fails does not stop the others, and ends the part with SystemExit after them.
    """
    results: Results = {}
    failures = []
    _print_line(COLUMNS)
    _print_line(["---"] * len(COLUMNS))
    with Site() as site:
        for name in names or ROWS:
            row = ROWS[name]
            for size in [only_size] if only_size else row.sizes:
                try:
                    runs = [row.measure(site, size) for _ in range(row.runs)]
                except SystemExit as error:
                    failures.append(f"{name}: {error}")
                    break
                ours, plain = map(min, zip(*runs, strict=True))
                _print_line(cells(row, size, ours, plain))
                if size in row.sizes:
                    results |= figures(name if size == row.sizes[0] else f"{name}_x10", ours, plain)
    if failures:
        raise SystemExit("\n".join(failures))
    return {name: result for name, result in results.items() if name in BOUNDS}


def figures(name: str, ours: Cost, plain: Cost) -> Results:
    """Return the CPU ratio as `cmd_NAME`, the ratio of memory as `cmd_NAME_memory`, and our MB as `cmd_NAME_mb`."""
    return {
        f"cmd_{name}": {"value": ours.cpu_s / plain.cpu_s, "cpu_s": ours.cpu_s, "plain_cpu_s": plain.cpu_s},
        f"cmd_{name}_memory": {"value": ours.peak_mb / plain.peak_mb},
        f"cmd_{name}_mb": {"value": ours.peak_mb},
    }


def cells(row: Row, size: int, ours: Cost, plain: Cost) -> list[str]:
    amount = f"{size:,}".replace(",", " ")
    return [
        row.title,
        f"{amount} {row.unit.removesuffix('s') if size == 1 else row.unit}" if row.unit else "",
        *(f"{cost.cpu_s:.2f} s" if ours.cpu_s >= 0.02 else f"{1e3 * cost.cpu_s:.2f} ms" for cost in (ours, plain)),
        f"{ours.cpu_s / plain.cpu_s:.1f}",
        *(f"{cost.peak_mb:.0f}" for cost in (ours, plain)),
        f"{ours.peak_mb / plain.peak_mb:.1f}",
    ]


def _print_line(line: Sequence[str]) -> None:
    sys.stdout.write(f"| {' | '.join(line)} |\n")
    sys.stdout.flush()
