"""Detects from the first rows of a CSV file or spreadsheet where its table begins, and what its columns are called.

Users' files may have titles, comments and rows of units around the header, or no header at all. The main clue is the
*typed* values (numbers, booleans and times): a header has words where the rows below it have those.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import chain, takewhile
from typing import Final, NamedTuple
from unicodedata import normalize

from fog_learning.data.errors import DataError
from fog_learning.data.tables.reader import source
from fog_learning.data.tables.reader.field_values import detect_decimal_marks, is_missing, is_number, is_typed_value
from fog_learning.data.tables.reader.times import is_time
from fog_learning.job.table_format import TableFormat

COMMENT_MARKS: Final = ("#", "//", "```")
_COMMON_LABEL_NAMES: Final = frozenset({"label", "class", "target", "y"})
_ANNOTATION: Final = re.compile(r"#(group|datatype|default)( \S+)?$")
"""Matches the first field of an annotation row of InfluxDB, which may hold the first annotation after a space."""
_TOA5: Final = "TOA5"
"""The first field of a file from a Campbell logger. Lines of names, of units and of words such as Avg follow."""
_TYPE_SAMPLE_ROWS: Final = 20
"""How many of the first rows show whether a column holds numbers. More would only slow down opening many files.

A column that is empty in these rows is read as text, and its kind is then inferred from all rows.
"""


class Row(NamedTuple):
    """The unparsed fields of a row, with its line number."""

    line: int
    fields: list[str]


class Empty(DataError):
    """A file holds neither names nor rows."""


@dataclass(frozen=True)
class Layout:
    """What the first rows of a table reveal about its header and its columns."""

    names: tuple[str, ...]
    """The column names, with an empty string for an unnamed column."""
    header: tuple[str, ...]
    """The header's fields as written, but stripped. Empty if there is no header."""
    width: int
    """The number of fields in a typical row, including trailing empty ones."""
    first_data_line: int
    """The first line that may hold values."""
    numeric_positions: frozenset[int]
    """The positions of the columns whose first rows hold mostly numbers."""
    punctuated_positions: frozenset[int]
    """The numeric columns that contain a point or a comma."""
    comma_positions: frozenset[int]
    """The numeric columns that contain a comma."""
    decimal_marks: frozenset[str]
    """The decimal marks that the first rows show beyond doubt: `1,5` shows the comma, and `1,500` nothing."""
    notes: tuple[str, ...]
    """Remarks for the user about what was guessed or left out."""
    names_certain: bool
    """Whether the header cannot be a data row, regardless of the job's settings."""
    units_rows: tuple[list[str], ...]
    """The rows between the header and the values, without empty fields. They recur where files were joined."""

    @cached_property
    def _header_fields(self) -> frozenset[str]:
        return frozenset(self.header)

    @property
    def heading_texts(self) -> set[str]:
        """What stands in the header and the rows of units."""
        return {*self.header, *chain.from_iterable(self.units_rows)} - {""}

    def should_skip_row(self, location: str, row: Row, skipped_counts: Counter[str]) -> bool:
        """Whether a row is empty, a comment or a repeated header. Skipped rows are tallied in `skipped_counts`.

        Raises:
            DataError: The row does not fit the table.
        """
        fields = row.fields
        count = len(self.names)
        first_field = fields[0].strip().lstrip("\ufeff") if fields else ""
        if not first_field and not "".join(fields).strip():
            if len(fields) > 1:
                skipped_counts["empty row"] += 1
            return True
        if is_comment(first_field) and self._is_comment_row(fields):
            skipped_counts["comment"] += 1
            return True
        # A cheap test on the first field comes before the comparison of the whole row.
        if first_field.strip('"') in self._header_fields:
            row_fields = (first_field.strip('"'), *(field.strip() for field in fields[1:count]))
            if (
                not first_field
                and fields[1:3] == ["result", "table"]
                and _filled_fields(fields) != _filled_fields([*self.header])
            ):
                raise DataError(
                    f"{location}, line {row.line}: an InfluxDB table with other columns begins here; "
                    "export one measurement at a time, or keep() the same columns of each",
                    "it holds InfluxDB tables with different columns; export one measurement at a time",
                )
            if row_fields == self.header[:count] and not all(map(is_number, row_fields)):
                skipped_counts["repeated header"] += 1
                return True
            if sorted(row_fields) == sorted(self.header[:count]) and not all(map(is_number, row_fields)):
                raise DataError(
                    f"{location}, line {row.line}: the header is repeated with its columns in another order; "
                    "split the file there",
                    "the header is repeated with its columns in another order; split the file there",
                )
        if self.units_rows and (first_field.strip('"') == _TOA5 or _filled_fields(fields) in self.units_rows):
            return True
        fields += _omitted_attributes(self.header, fields)  # completes the row in place
        # Extra fields are tolerated if they are empty, or lie under an unnamed end of the header.
        if len(fields) < count or (len(fields) > count and "".join(fields[max(count, len(self.header)) :]).strip()):
            first_row = "the header" if self.header else "the table"
            raise DataError(
                f"{location}, line {row.line}: {len(fields)} fields, {first_row} has {count}; "
                "correct or remove the row",
                "a row has too few or too many fields; correct or remove the row",
            )
        return False

    def _is_comment_row(self, fields: list[str]) -> bool:
        """Whether a row that begins with # is a comment, as opposed to a data row with an id such as `#12`."""
        has_row_width = len(self.names) <= len(fields) <= max(self.width, len(self.header))
        if not has_row_width or _ANNOTATION.match(fields[0]):
            return True
        if len(fields) > 1 and not "".join(fields[1:]).strip():
            return True
        texts = [fields[index].strip() for index in self.numeric_positions]
        if 0 in self.numeric_positions:  # a spreadsheet writes #### for a number that is too wide
            return not re.fullmatch(r"#\d+|##+", fields[0].strip())
        return (
            bool(texts)
            and fields[0].startswith("# ")
            and not any(is_number(text) or is_missing(text) for text in texts)
        )


def _omitted_attributes(header: Sequence[str], fields: Sequence[str]) -> list[str]:
    """Return the empty fields that Home Assistant leaves out for an entity without attributes, or none."""
    is_home_assistant = tuple(header[:3]) == ("entity_id", "state", "last_changed")
    return [""] * (len(header) - 3) if is_home_assistant and len(fields) == 3 else []


def _first_influx_table(rows: list[Row]) -> list[Row]:
    """Cut off an InfluxDB export where a table with other columns begins, which would outvote the first one."""
    if rows[0].fields[:3] != ["", "result", "table"]:
        return rows
    return list(takewhile(lambda row: row.fields[1:3] != ["result", "table"] or row.fields == rows[0].fields, rows))


def _filled_fields(fields: list[str]) -> list[str]:
    return [text for field in fields if (text := field.strip())]


def is_comment(first_field: str) -> bool:
    """Whether a row with this first field may be a comment."""
    return first_field.startswith(COMMENT_MARKS) and not is_missing(first_field)


def most_common_width(rows: Sequence[Row]) -> int:
    """Return the most frequent number of fields, preferring the largest in a tie."""
    uncommented_rows = [row for row in rows if not is_comment(row.fields[0])]
    counts = Counter(len(row.fields) for row in uncommented_rows or rows)
    return max(counts, key=lambda width: (counts[width], width), default=0)


def non_empty_rows(rows: Sequence[Row]) -> list[Row]:
    """Return the non-empty rows, with their fields stripped."""
    stripped = (Row(line, [field.strip() for field in fields]) for line, fields in rows)
    return [row for row in stripped if any(row.fields)]


def find_layout(
    location: str, first_rows: Sequence[Row], format: TableFormat, expected_names: Collection[str]
) -> Layout:
    """Detect a table's layout from its first rows below `skip_rows`.

    The later rows of the sample show which columns hold typed values. The first row that matches them starts the data,
    and the header is chosen from the rows up to there. Titles above the header and rows of units below it are skipped.

    Raises:
        DataError: There are no rows, or too many columns.
    """
    rows = [row for row in non_empty_rows(first_rows) if not _ANNOTATION.match(row.fields[0])]
    if not rows:
        raise Empty(f"{location} is empty; its first line must be the names of the columns", "a file is empty")
    rows = [Row(line, fields + _omitted_attributes(rows[0].fields, fields)) for line, fields in rows]
    is_toa5, rows, units_rows = _split_toa5_header(_first_influx_table(rows), format)
    source.check_columns(location, max(len(row.fields) for row in rows))
    width = most_common_width(rows)
    known_names = {*expected_names, *_COMMON_LABEL_NAMES}
    for position, (line, fields) in enumerate(rows):
        # numpy writes a header as "# a b c", so splitting at spaces makes the # an extra field.
        if fields[0] == "#" and len(fields) == width + 1 and known_names.intersection(fields):
            rows[position] = Row(line, fields[1:])
    full_rows = [row for row in rows if len(row.fields) == width]
    last_rows = full_rows[len(full_rows) // 2 :][-9:]  # far enough down to be data
    column_samples = [[row.fields[index] for row in last_rows] for index in range(width)]
    typed_columns = {
        index: is_number if _holds_for_most(is_number, texts) else is_typed_value
        for index, texts in enumerate(column_samples)
        if _holds_for_most(is_typed_value, texts)
    }
    first_data_row = next(
        (index for index, row in enumerate(rows) if _is_data_row(row.fields, width, typed_columns)), len(rows)
    )
    notes: list[str] = []
    if format.header is False:
        header_index = None
    elif is_toa5:
        header_index = 0
    elif format.skip_rows is not None:
        starts_with_header = (
            format.header
            or first_data_row > 0
            or _find_header_row(rows, first_data_row, width, expected_names, notes) == 0
        )
        header_index = 0 if starts_with_header else None
    else:
        header_index = _find_header_row(rows, first_data_row, width, expected_names, notes)
        if header_index is None and format.header:
            header_index = first_data_row

    if header_index is None:
        header: list[str] = []
        names = [""] * width
        # Only what is too short for a row is a title: a first row with a typing error must be refused, not skipped.
        if format.skip_rows is not None:
            body_start = 0
        else:
            possible_rows = (index for index, row in enumerate(rows[:first_data_row]) if _may_be_row(row.fields, width))
            body_start = next(possible_rows, first_data_row)
        if body_start >= len(rows):
            body_start = 0
        body = rows[body_start:]
        top_line = first_data_line = body[0].line
    else:
        header = rows[header_index].fields
        body = rows[header_index + 1 :]
        names = _normalise_names(header, expected_names)
        top_line = rows[header_index].line
        header_line_breaks = next("".join(row.fields).count("\n") for row in first_rows if row.line == top_line)
        first_data_line = top_line + 1 + header_line_breaks
        for min_units in () if is_toa5 else (2, 1):  # some loggers write a second row, with words such as Avg
            if len(body) < 2 or not _is_units_row(body[0].fields, body[1:], width, typed_columns, min_units):
                break
            units_rows.append(body.pop(0))
        if units_rows:
            first_data_line = body[0].line if body else units_rows[-1].line + 1
        notes += [f"line {row.line} is taken as the units of the columns, and is left out" for row in units_rows]
    # Drop the last columns if they have neither a name nor values.
    min_columns = 1 if header else max(1, len(expected_names))
    while (
        len(names) > min_columns
        and not names[-1]
        and not any(any(row.fields[len(names) - 1 : len(names)]) for row in body)
    ):
        names.pop()
    if format.skip_rows is None and any(row.line < top_line for row in non_empty_rows(first_rows)):
        notes.insert(
            0,
            f"the table begins in line {top_line}, "
            "and what stands above is left out (data.format.skip_rows overrides this)",
        )

    body = [row for row in body if len(row.fields) >= len(names) and row.fields != header]
    columns = [[row.fields[index] for row in body] for index in range(len(names))]
    numeric_positions = frozenset(
        index for index, texts in enumerate(columns) if _holds_for_most(is_number, texts[:_TYPE_SAMPLE_ROWS])
    )
    punctuated_positions = frozenset(
        index for index in numeric_positions if any("." in text or "," in text for text in columns[index])
    )
    comma_positions = frozenset(index for index in punctuated_positions if any("," in text for text in columns[index]))
    decimal_marks = frozenset(detect_decimal_marks(text for index in punctuated_positions for text in columns[index]))
    certain = is_toa5 or _names_certain(names, columns, expected_names, at_top=not format.skip_rows)
    return Layout(
        tuple(names),
        tuple(header),
        max(width, len(names)),
        first_data_line,
        numeric_positions,
        punctuated_positions,
        comma_positions,
        decimal_marks,
        tuple(notes),
        certain,
        tuple(_filled_fields(row.fields) for row in units_rows),
    )


def _split_toa5_header(rows: list[Row], format: TableFormat) -> tuple[bool, list[Row], list[Row]]:
    """Return whether the rows are in Campbell's format TOA5, the names with the values, and the rows in between.

    The rows of any other format are returned as they are.
    """
    has_first_line = len(rows) > 1 and _filled_fields(rows[0].fields)[0] == _TOA5
    table = rows[1:] if has_first_line else rows
    has_campbell_units = len(table) > 1 and _filled_fields(table[1].fields)[:2] == ["TS", "RN"]
    if format.header is False or not (has_first_line or has_campbell_units) or any(map(is_number, table[0].fields)):
        return False, rows, []

    def holds_values(fields: list[str]) -> bool:
        filled = _filled_fields(fields)
        are_numbers = all(is_number(field) or is_missing(field) for field in filled[1:] or filled)
        return filled[0] != "TS" and (are_numbers or is_time(filled[0]))

    # Either line may be empty, or may have been removed.
    units_rows = list(takewhile(lambda row: not holds_values(row.fields), table[1:3]))
    return True, [table[0], *table[1 + len(units_rows) :]], units_rows


def _names_certain(names: list[str], columns: list[list[str]], expected_names: Collection[str], at_top: bool) -> bool:
    """Whether the header is clearly not data, because it has words above typed values or names the label.

    `400,410,y` is an example of the latter. `at_top` is true if the job has not skipped any rows.
    """
    typed_columns = [
        index for index, texts in enumerate(columns) if _holds_for_most(is_typed_value, texts[:_TYPE_SAMPLE_ROWS])
    ]
    if any(not is_missing(names[index]) for index in typed_columns) and not any(map(is_typed_value, names)):
        return True
    for index, name in enumerate(names):
        if name.lower() in ("label", "class", "target"):
            return True
        if (name in expected_names or name.lower() == "y") and not (is_number(name) or is_missing(name)):
            distinct_values = set(columns[index])
            # The name stands above a few repeated words, and is not one of them.
            above_classes = (
                at_top
                and not is_typed_value(name)
                and len(name) > 1
                and name not in distinct_values
                and 2 * len(distinct_values) <= len(columns[index])
            )
            if above_classes or _holds_for_most(is_number, columns[index][:_TYPE_SAMPLE_ROWS]):
                return True
    return False


def _holds_for_most(predicate: Callable[[str], bool], texts: list[str]) -> bool:
    """Whether `predicate` holds for more than half of the texts that are not missing values."""
    present = [text for text in texts if not is_missing(text)]
    return 2 * sum(map(predicate, present)) > len(present)


def _may_be_row(fields: list[str], width: int) -> bool:
    """Whether a row of a table without a header could be data, as opposed to a title or a comment."""
    if len(fields) > 1 and all(map(is_number, fields)):
        return True
    if len(fields) != width or is_comment(fields[0]):
        return False
    is_mostly_filled = 2 * sum(map(bool, fields)) > width
    return is_mostly_filled or any(map(is_number, fields))


def _is_data_row(fields: list[str], width: int, typed_columns: Mapping[int, Callable[[str], bool]]) -> bool:
    """Whether each typed column has a value of its type here. `typed_columns` maps a position to its type's test."""
    if not typed_columns or len(fields) != width:
        return False
    # A mostly empty row is a title that a spreadsheet has padded to the table's width.
    is_mostly_empty = 2 * sum(map(bool, fields)) <= width
    if is_mostly_empty and not any(map(is_number, fields[:1])):
        return False
    return all(
        matches_type(fields[index]) or is_missing(fields[index]) for index, matches_type in typed_columns.items()
    )


def _is_units_row(
    fields: list[str], below: list[Row], width: int, typed_columns: Collection[int], min_units: int
) -> bool:
    """Whether a row under the header holds units such as `[m/s]`, or the dashes of a Markdown table.

    Units must stand above at least `min_units` typed columns (one is enough in brackets), and must not recur below.
    """
    # A field that begins with a digit is data, unless it is a unit such as 1/s.
    if (
        len(fields) != width
        or is_comment(fields[0])
        or any(re.match(r"[+-]?\d(?!/)", field) or is_typed_value(field) for field in fields)
    ):
        return False
    repeats_below = any(
        not is_missing(field) and field == row.fields[index]
        for row in below
        if len(row.fields) == width
        for index, field in enumerate(fields)
    )
    unit_fields = [fields[index] for index in typed_columns if not is_missing(fields[index])]
    bracketed = all(field[0] + field[-1] in ("[]", "()") for field in unit_fields)
    dashes = all(re.fullmatch(r"(:?-+:?)?", field) for field in fields) and any(fields)
    required_units = 1 if bracketed else min_units
    return dashes or (not repeats_below and len(unit_fields) >= required_units)


def _find_header_row(
    rows: list[Row], first_data_row: int, width: int, expected_names: Collection[str], notes: list[str]
) -> int | None:
    """Return the index of the header in `rows`, or None if there is no header.

    `first_data_row` is the first row that looks like data. It may still be the header, if the column names are numbers.
    """
    expected_set = set(expected_names)

    def count_known_names(row_index: int) -> int:
        fields = rows[row_index].fields
        names = _normalise_names(fields, expected_set)
        if expected_set and expected_set <= set(names) and row_index == 0:
            return len(expected_set)
        rows_below = [
            row.fields for row in rows[row_index + 1 :] if row.fields != fields and len(row.fields) == len(fields)
        ]
        known_positions = [
            position
            for position, name in enumerate(names)
            if (name in expected_set and not is_number(name)) or name.lower() in _COMMON_LABEL_NAMES
        ]
        # A column of "y" for yes is no label name, so a single letter counts only if it does not recur below.
        return sum(
            len(names[position]) > 1 or all(other[position] != fields[position] for other in rows_below)
            for position in known_positions
        )

    def header_score(row_index: int) -> tuple[bool, int, bool, int, bool, int]:
        """Return how much a row looks like the header, with the weightiest criterion first. Earlier rows win ties."""
        fields = rows[row_index].fields
        has_row_width = (
            len(fields) == width
            or (len(fields) > width and not any(fields[width:]))
            or (len(fields) == width - 1 and last_column_empty)
        )
        word_count = sum(bool(field) and not is_typed_value(field) for field in fields)
        # Whether a blank line lies between this row and the data, which suggests a title.
        has_gap_below = any(
            rows[below + 1].line > rows[below].line + 1
            for below in range(row_index, min(first_data_row, len(rows) - 1))
        ) and first_data_row < len(rows)
        return (
            has_row_width,
            count_known_names(row_index),
            not is_comment(fields[0]),
            word_count,
            not has_gap_below,
            -row_index,
        )

    last_column_empty = not any(row.fields[-1] for row in rows[first_data_row:] if len(row.fields) == width)
    scores_above = [header_score(row_index) for row_index in range(first_data_row)]
    if first_data_row < len(rows) and (known_names_in_data_row := count_known_names(first_data_row)):
        has_better_header_above = any(
            has_row_width and (known_name_count >= known_names_in_data_row or 2 * word_count > width)
            for has_row_width, known_name_count, _, word_count, _, _ in scores_above
        )
        if not has_better_header_above:
            return first_data_row
    if first_data_row:
        best = max(range(first_data_row), key=header_score)
        fields = rows[best].fields
        has_row_width, known_name_count, not_comment, word_count, _, _ = header_score(best)
        has_typed_value = any(map(is_typed_value, fields))
        is_mostly_words = 2 * word_count > width
        has_only_words = not has_typed_value and word_count > 1
        mixes_words_and_values = not_comment and has_typed_value and word_count > 0
        if has_row_width and (known_name_count or is_mostly_words or has_only_words or mixes_words_and_values):
            return best
        # pandas leaves the header's first field empty, above its index column.
        if has_row_width and not_comment and best == first_data_row - 1 and not fields[0]:
            return best
        # Accept a clear header of the wrong width, so that the rows that do not fit it are reported by line number.
        has_word_in_each_field = word_count == len(fields) and word_count > 1
        if not has_row_width and not_comment and (known_name_count or has_word_in_each_field):
            return best
    if first_data_row == len(rows):
        return next((row_index for row_index, row in enumerate(rows) if len(row.fields) == width), 0)
    non_empty_fields = [field for field in rows[first_data_row].fields if field]
    # A row of 0, 1, 2 and so on may be a header that only numbers the columns.
    if len(non_empty_fields) > 1 and non_empty_fields == [str(position) for position in range(len(non_empty_fields))]:
        below = [field for row in rows[first_data_row + 1 :] for field in row.fields]
        if not all(field.isdigit() for field in below) or len(non_empty_fields) > 2:
            notes.append(
                f"line {rows[first_data_row].line} is taken as a header that numbers the columns "
                "(data.format.header overrides this)"
            )
            return first_data_row
        notes.append(
            f"line {rows[first_data_row].line} is taken as values, "
            "though it may be a header that numbers the columns (data.format.header)"
        )
    return None


def _normalise_names(header: list[str], expected_names: Collection[str]) -> list[str]:
    names = [" ".join(field.split()) for field in header]
    names = [name if name in expected_names else normalize("NFC", name) for name in names]
    uncommented_name = names[0].lstrip("# ")
    # numpy writes the header as a comment.
    if names[0] not in expected_names and (
        uncommented_name in expected_names or uncommented_name.lower() in _COMMON_LABEL_NAMES
    ):
        names[0] = uncommented_name
    return names
