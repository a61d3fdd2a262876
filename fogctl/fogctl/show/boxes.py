"""Formats the objects that a detector has found as a table or as CSV, with a line for each box.

An answer has the fields of `fog_learning.serving.inference.flat_boxes`. A photo without objects gets a line too.
"""

from __future__ import annotations

import csv
import io
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

from fog_common.wire.text import format_count, printable
from fogctl.show.output import format_full_table

BOX_COLUMNS: Final = ("class", "score", "left", "top", "right", "bottom")
NOTHING: Final = "nothing found"
_FORMULA_STARTS: Final = ("=", "+", "-", "@")


def counts_text(counts: Mapping[str, int]) -> str:
    """Format the counts as in "2 cat, 1 dog"."""
    return ", ".join(f"{count} {name}" for name, count in counts.items() if count) or NOTHING


def box_lines(predictions: dict[str, Any]) -> list[str]:
    """Return the table, and a last line with the counts over all photos."""
    rows = [
        [printable(answer["row"]), *map(printable, cells)]
        for answer in predictions["answers"]
        for cells in _box_cells(answer, f"({NOTHING})")
    ]
    summary = printable(f"{counts_text(predictions['counts'])} in {format_count(predictions['rows'], 'photo')}", 2000)
    return [*format_full_table(("photo", *BOX_COLUMNS), rows), summary]


def box_csv(answers: Iterable[dict[str, Any]], key: str = "row", title: str = "photo") -> Iterator[str]:
    """Yield a header and the lines. The first column has this title, and the field `key` of each answer."""
    yield _csv_line([title, *BOX_COLUMNS])
    for answer in answers:
        for name, *numbers in _box_cells(answer, ""):
            yield _csv_line([_as_text(str(answer[key])), _as_text(name), *numbers])


def _box_cells(answer: dict[str, Any], name_of_nothing: str) -> list[list[str]]:
    rows = [[box["class"], f"{box['score']:.3f}", *map(str, box["box"])] for box in answer["boxes"]]
    return rows or [[name_of_nothing, *[""] * (len(BOX_COLUMNS) - 1)]]


def _as_text(name: str) -> str:
    """Keep a spreadsheet from running a name as a formula. A lone sign, as in the class "+", is harmless."""
    text = printable(name, len(name))
    return f"'{text}" if text.startswith(_FORMULA_STARTS) and len(text) > 1 else text


def _csv_line(cells: list[str]) -> str:
    line = io.StringIO()
    csv.writer(line, lineterminator="").writerow(cells)
    return line.getvalue()
