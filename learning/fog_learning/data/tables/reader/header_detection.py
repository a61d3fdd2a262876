"""Where a table begins in the first rows of a file or sheet, and what its columns are called."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple
from unicodedata import normalize

from fog_learning.data.errors import DataError
from fog_learning.data.tables.reader import source
from fog_learning.data.tables.reader.field_values import is_missing, is_number, is_value, shown_decimals
from fog_learning.job.table_format import TableFormat

_USUAL_NAMES: Final = frozenset({"label", "class", "target", "y"})
_ANNOTATION: Final = re.compile(r"#(group|datatype|default)$")
"""Of InfluxDB."""


class Row(NamedTuple):
    """A row as it is written."""

    line: int
    fields: list[str]


class Empty(DataError):
    """A file holds neither names nor rows."""


@dataclass(frozen=True, slots=True)
class Layout:
    """The shape of a table."""

    names: tuple[str, ...]
    header: tuple[str, ...]
    """As it is written, without white space around its fields; () without one."""
    width: int
    """Fields of a usual row, with the empty ones at its end."""
    start: int
    """The first line that may hold values."""
    numbers: frozenset[int]
    """Places of the columns whose first rows hold mostly numbers."""
    marked: frozenset[int]
    """Those of them that hold a point or a comma."""
    commas: frozenset[int]
    """Those of them that hold a comma."""
    decimals: frozenset[str]
    """The decimal marks that the first rows prove."""
    notes: tuple[str, ...]
    names_certain: bool
    """The header cannot be a row of values, whatever the job says."""

    def left_out(self, where: str, row: Row, left: Counter[str]) -> bool:
        """Whether a row is not one of values, in which case it is counted in `left`. DataError if it does not fit the table."""
        fields, count = row.fields, len(self.names)
        first = fields[0].strip().lstrip("\ufeff") if fields else ""
        if not first and not "".join(fields).strip():
            if len(fields) > 1:
                left["empty row"] += 1
            return True
        if is_comment(first) and self._is_remark(fields):
            left["comment"] += 1
            return True
        if self.header and first.strip('"') in self.header[:20]:
            written = (first.strip('"'), *(field.strip() for field in fields[1:count]))
            if written == self.header[:count] and not all(map(is_number, written)):
                left["repeated header"] += 1
                return True
            if sorted(written) == sorted(self.header[:count]) and not all(map(is_number, written)):
                raise DataError(
                    f"{where}, line {row.line}: the header is repeated with its columns in another order; split the file there",
                    "the header is repeated with its columns in another order; split the file there",
                )
        if len(fields) < count or (len(fields) > count and "".join(fields[max(count, len(self.header)) :]).strip()):
            first_row = "the header" if self.header else "the table"
            raise DataError(
                f"{where}, line {row.line}: {len(fields)} fields, {first_row} has {count}; correct or remove the row",
                "a row has too few or too many fields; correct or remove the row",
            )
        return False

    def _is_remark(self, fields: list[str]) -> bool:
        """Whether a row that begins with # cannot be one of values, as one with the id `#12` can."""
        if not len(self.names) <= len(fields) <= max(self.width, len(self.header)) or _ANNOTATION.match(fields[0]):
            return True
        if len(fields) > 1 and not "".join(fields[1:]).strip():
            return True
        texts = [fields[at].strip() for at in self.numbers]
        if 0 in self.numbers:  # a spreadsheet writes #### for a number that is too wide
            return not re.fullmatch(r"#\d+|##+", fields[0].strip())
        return bool(texts) and fields[0].startswith("# ") and not any(is_number(text) or is_missing(text) for text in texts)


def is_comment(first: str) -> bool:
    """Whether a row with this first field may be a comment."""
    return first.startswith(("#", "//", "```")) and not is_missing(first)


def usual_width(rows: Sequence[Row]) -> int:
    """The most frequent number of fields; of several the largest."""
    counts = Counter(len(row.fields) for row in [row for row in rows if not is_comment(row.fields[0])] or rows)
    return max(counts, key=lambda width: (counts[width], width), default=0)


def filled(rows: Sequence[Row]) -> list[Row]:
    """The rows that hold anything, with stripped fields."""
    stripped = (Row(line, [field.strip() for field in fields]) for line, fields in rows)
    return [row for row in stripped if any(row.fields)]


def find_layout(where: str, first_rows: Sequence[Row], format: TableFormat, expected: Collection[str]) -> Layout:
    """The layout that the first rows below `skip_rows` show. DataError if there are none."""
    rows = [row for row in filled(first_rows) if not _ANNOTATION.match(row.fields[0])]
    if not rows:
        raise Empty(f"{where} is empty; its first line must be the names of the columns", "a file is empty")
    source.check_limit(where, max(len(row.fields) for row in rows), source.MOST_COLUMNS, "columns", "put the rows into an npz file")
    width = usual_width(rows)
    names_known = {*expected, *_USUAL_NAMES}
    for place, (line, fields) in enumerate(rows):
        if fields[0] == "#" and len(fields) == width + 1 and names_known.intersection(fields):  # as numpy writes a header between spaces
            rows[place] = Row(line, fields[1:])
    whole = [row for row in rows if len(row.fields) == width]
    last = [[row.fields[at] for row in whole[len(whole) // 2 :][-9:]] for at in range(width)]
    typed = {at: is_number if _mostly(is_number, texts) else is_value for at, texts in enumerate(last) if _mostly(is_value, texts)}
    first = next((at for at, row in enumerate(rows) if _holds_values(row.fields, width, typed)), len(rows))
    notes: list[str] = []
    if format.header is False:
        at = None
    elif format.skip_rows is not None:
        at = 0 if format.header or first > 0 or _header(rows, first, width, expected, notes) == 0 else None
    else:
        at = _header(rows, first, width, expected, notes)
        at = first if at is None and format.header else at

    if at is None:
        header, names = [], [""] * width
        # Only what is too short for a row is a title: a first row with a typing error must be refused, not skipped.
        begin = 0 if format.skip_rows is not None else next((at for at, row in enumerate(rows[:first]) if _may_be_row(row.fields, width)), first)
        body = rows[begin if begin < len(rows) else 0 :]
        top = start = body[0].line
    else:
        header, body = rows[at].fields, rows[at + 1 :]
        names, top, start = _names(header, expected), rows[at].line, rows[at].line + 1
        start += next("".join(row.fields).count("\n") for row in first_rows if row.line == top)
        for least in (2, 1):  # the loggers of Campbell write a second row, with words such as Avg
            if len(body) < 2 or not _holds_units(body[0].fields, body[1:], width, typed, least):
                break
            notes.append(f"line {body[0].line} is taken as the units of the columns, and is left out")
            start, body = body[1].line, body[1:]
    while (
        len(names) > max(1, 0 if header else len(expected))
        and not names[-1]
        and not any(any(row.fields[len(names) - 1 : len(names)]) for row in body)
    ):
        names.pop()
    if format.skip_rows is None and any(row.line < top for row in filled(first_rows)):
        notes.insert(0, f"the table begins in line {top}, and what stands above is left out (data.format.skip_rows overrides this)")

    body = [row for row in body if len(row.fields) >= len(names) and row.fields != header]
    columns = [[row.fields[at] for row in body] for at in range(len(names))]
    numbers = frozenset(at for at, texts in enumerate(columns) if _mostly(is_number, texts[:20]))
    marked = frozenset(at for at in numbers if any("." in text or "," in text for text in columns[at]))
    commas = frozenset(at for at in marked if any("," in text for text in columns[at]))
    decimals = frozenset(shown_decimals(text for at in marked for text in columns[at]))
    certain = _names_certain(names, columns, expected, at_top=not format.skip_rows)
    return Layout(tuple(names), tuple(header), max(width, len(names)), start, numbers, marked, commas, decimals, tuple(notes), certain)


def _names_certain(names: list[str], columns: list[list[str]], expected: Collection[str], at_top: bool) -> bool:
    """Whether the names are words above values, or name the label, as in `400,410,y`. at_top: the job has not chosen the header's line."""
    typed = [at for at, texts in enumerate(columns) if _mostly(is_value, texts[:20])]
    if any(not is_missing(names[at]) for at in typed) and not any(map(is_value, names)):
        return True
    for at, name in enumerate(names):
        if name.lower() in ("label", "class", "target"):
            return True
        if (name in expected or name.lower() == "y") and not (is_number(name) or is_missing(name)):
            words = set(columns[at])
            above_classes = at_top and not is_value(name) and len(name) > 1 and name not in words and 2 * len(words) <= len(columns[at])
            if above_classes or _mostly(is_number, columns[at][:20]):
                return True
    return False


def _mostly(test: Callable[[str], bool], texts: list[str]) -> bool:
    present = [text for text in texts if not is_missing(text)]
    return 2 * sum(map(test, present)) > len(present)


def _may_be_row(fields: list[str], width: int) -> bool:
    if len(fields) > 1 and all(map(is_number, fields)):
        return True
    return len(fields) == width and not is_comment(fields[0]) and (2 * sum(map(bool, fields)) > width or any(map(is_number, fields)))


def _holds_values(fields: list[str], width: int, typed: Mapping[int, Callable[[str], bool]]) -> bool:
    if not typed or len(fields) != width:
        return False
    if 2 * sum(map(bool, fields)) <= width and not any(map(is_number, fields[:1])):  # a title that a spreadsheet has padded
        return False
    return all(fits(fields[at]) or is_missing(fields[at]) for at, fits in typed.items())


def _holds_units(fields: list[str], below: list[Row], width: int, typed: Collection[int], least: int) -> bool:
    if len(fields) != width or is_comment(fields[0]) or any(re.match(r"[+-]?\d(?!/)", field) or is_value(field) for field in fields):
        return False
    known = any(not is_missing(field) and field == row.fields[at] for row in below if len(row.fields) == width for at, field in enumerate(fields))
    written = [fields[at] for at in typed if not is_missing(fields[at])]
    bracketed = all(field[0] + field[-1] in ("[]", "()") for field in written)
    dashes = all(re.fullmatch(r"(:?-+:?)?", field) for field in fields) and any(fields)
    return dashes or (not known and len(written) >= (1 if bracketed else least))


def _header(rows: list[Row], first: int, width: int, expected: Collection[str], notes: list[str]) -> int | None:
    """Which of the rows is the header. `first` is the first one that looks like values, as a header of numbers does too."""
    wanted = set(expected)

    def known(at: int) -> int:
        fields = rows[at].fields
        names = _names(fields, wanted)
        if wanted and wanted <= set(names) and at == 0:
            return len(wanted)
        others = [row.fields for row in rows[at + 1 :] if row.fields != fields and len(row.fields) == len(fields)]
        found = [place for place, name in enumerate(names) if (name in wanted and not is_number(name)) or name.lower() in _USUAL_NAMES]
        return sum(len(names[place]) > 1 or all(other[place] != fields[place] for other in others) for place in found)  # y may stand for yes

    def merit(at: int) -> tuple[bool, int, bool, int, bool, int]:
        fields = rows[at].fields
        fits = len(fields) == width or (len(fields) > width and not any(fields[width:])) or (len(fields) == width - 1 and open_end)
        words = sum(bool(field) and not is_value(field) for field in fields)
        apart = any(rows[below + 1].line > rows[below].line + 1 for below in range(at, min(first, len(rows) - 1))) and first < len(rows)
        return fits, known(at), not is_comment(fields[0]), words, not apart, -at

    open_end = not any(row.fields[-1] for row in rows[first:] if len(row.fields) == width)
    above = [merit(at) for at in range(first) if merit(at)[0]]
    if first < len(rows) and known(first) and not any(hits >= known(first) or 2 * words > width for _, hits, _, words, _, _ in above):
        return first
    if first:
        best = max(range(first), key=merit)
        fields = rows[best].fields
        fits, hits, plain, words, _, _ = merit(best)
        if fits and (
            hits or (2 * words > width or (not any(map(is_value, fields)) and words > 1)) or (plain and any(map(is_value, fields)) and words)
        ):
            return best
        if fits and plain and best == first - 1 and not fields[0]:  # beside an index of pandas
            return best
        if not fits and plain and (hits or words == len(fields) > 1):  # the rows that do not fit it are refused with their lines
            return best
    if first == len(rows):
        return next((at for at, row in enumerate(rows) if len(row.fields) == width), 0)
    counted = [field for field in rows[first].fields if field]
    if len(counted) > 1 and counted == [str(place) for place in range(len(counted))]:
        below = [field for row in rows[first + 1 :] for field in row.fields]
        if not all(field.isdigit() for field in below) or len(counted) > 2:
            notes.append(f"line {rows[first].line} is taken as a header that numbers the columns (data.format.header overrides this)")
            return first
        notes.append(f"line {rows[first].line} is taken as values, though it may be a header that numbers the columns (data.format.header)")
    return None


def _names(header: list[str], expected: Collection[str]) -> list[str]:
    names = [" ".join(field.split()) for field in header]
    names = [name if name in expected else normalize("NFC", name) for name in names]
    bare = names[0].lstrip("# ")
    if names[0] not in expected and (bare in expected or bare.lower() in _USUAL_NAMES):  # numpy writes the header as a comment
        names[0] = bare
    return names
