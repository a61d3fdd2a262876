"""Apply `data.format.missing`, the marks with which a logger writes that it has no value, such as -9999 or ERR."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
from pyarrow import compute

from fog_common.wire.data.conventions import TableConventions
from fog_learning.data.tables.reader.arrays import EMPTY_TEXT, to_arrow_strings
from fog_learning.data.tables.reader.field_values import parse_number
from fog_learning.data.tables.reader.source import ArrowArray
from fog_learning.data.tables.reader.table import Column


def without_marked_texts(texts: ArrowArray, marks: TableConventions) -> ArrowArray:
    """Empty the fields that hold a mark, in any letter case."""
    if not marks.missing:
        return texts
    folded = compute.utf8_lower(compute.utf8_trim_whitespace(texts))
    is_marked = compute.is_in(folded, to_arrow_strings([mark.lower() for mark in marks.missing]))
    return compute.if_else(is_marked, EMPTY_TEXT, texts)


def without_marked_numbers(column: Column, marks: TableConventions) -> Column:
    """Make the values missing that equal a mark, however they are spelled."""
    numbers = marks.missing_numbers
    if numbers and column.kind == "number":
        return replace(column, values=np.where(np.isin(column.values, numbers), np.nan, column.values))
    if numbers and column.kind == "word":  # such as the values of a long table, which mix numbers and words
        marked = [
            code for code, word in enumerate(column.words) if parse_number(word.replace(",", "."), ".") in numbers
        ]
        return _without_words(column, marked) if marked else column
    return column


def _without_words(column: Column, codes: list[int]) -> Column:
    kept_codes = np.delete(np.arange(len(column.words)), codes)
    new_codes = np.full(len(column.words) + 1, -1, np.int32)  # the last entry is for the index -1 of a missing word
    new_codes[kept_codes] = np.arange(len(kept_codes))
    return replace(column, values=new_codes[column.values], words=tuple(column.words[code] for code in kept_codes))
