"""Finds the columns of a log that mark readings as bad, by what they hold and by what the readings do under them."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import Any, Final

import numpy as np

from fog_common.wire.data.name_words import may_mark_faults, names_series, names_state, split_words
from fog_common.wire.data.readings import FLAG_KEYS, OPC_DA_GOOD, is_bad_mark
from fog_learning.data.tables.reader import Column

Array = np.ndarray[Any, Any]

MAX_MARKS: Final = 20
_QUALITY: Final = re.compile(
    r"(opc ?)?(qual\w*|calidad|güte|(is ?)?(valid\w*|good|gültig\w*)|integrity|questionable|\bqc?(?![a-z]))( code)?"
)
_STATUS: Final = re.compile(r"stat(us|ut)( ?code)?|flag")
_SUFFIXED: Final = re.compile(r"(.+)[\W_]+(\w+)")
_OPC_DA_CODES: Final = frozenset(["", *range(33), *range(64, 96), *range(192, 220)])
_NOT_THE_QUANTITY: Final = re.compile(rf"{_QUALITY.pattern}|{_STATUS.pattern}|value|\bval\b|wert")


def names_quality(name: str) -> bool:
    return _QUALITY.search(split_words(name)) is not None


def bad_readings(name: str, marks: Column, values: Array, series: Array) -> Array:
    """Return the mask of the readings that a column marks as bad, if it is a column of quality at all.

    A mark is bad if the rules for live sensors say so. In any language, it is also bad if the readings under it are
    dead, which means missing, zero or frozen, while they live under the usual mark.
    """
    words = split_words(name)
    is_named = names_quality(name)
    distinct, codes = np.unique(np.where(marks.missing, np.inf, marks.values), return_inverse=True)
    is_other = not is_named and (names_series(words) or names_state(words))
    if is_other or marks.kind == "time" or not 1 < len(distinct) <= MAX_MARKS or (np.floor(distinct) != distinct).any():
        return np.zeros(len(values), bool)
    found = [_mark(marks, value) for value in distinct.tolist()]
    counts, alive = np.bincount(codes), np.bincount(codes, _is_alive(values, series))
    usual = int(np.argmax(alive + counts / len(codes)))
    code = OPC_DA_GOOD if OPC_DA_GOOD in found and is_named else found[usual]
    key = next((word for word in words.split() if word in FLAG_KEYS), "quality" if is_named else "status")
    if not is_named and code == OPC_DA_GOOD and not all(mark in _OPC_DA_CODES for mark in found):  # a setpoint
        code = ""
    is_bad = np.array([is_bad_mark(key, mark, code if isinstance(code, int) else None) for mark in found])
    is_other_code = is_bad[usual] and not _STATUS.search(words)  # order numbers are as large as the bad codes of OPC UA
    is_bad &= is_named or not (may_mark_faults(words) or is_other_code)
    if (is_named or counts[usual] > 0.6 * len(codes)) and not is_bad[usual] and alive[usual] > 0.3 * counts[usual]:
        is_state = np.array([names_state(split_words(str(mark))) for mark in found])
        is_bad |= (alive <= 0.1 * counts) & ~is_state
    return np.asarray(is_bad[codes])


def _mark(marks: Column, value: float) -> str | int:
    if value == np.inf:
        return ""
    if marks.kind != "word":
        return int(value)
    word = marks.words[int(value)].lower()
    if re.fullmatch(r"0x[\da-f]+|-?\d+([.,]0*)?", word):
        return int(word, 16) if "x" in word else int(float(word.replace(",", ".")))
    return {"true": 1, "false": 0}.get(word, marks.words[int(value)])


def quality_columns(names: Sequence[str], quantities: Collection[str]) -> dict[str, list[str]]:
    """Return the columns of a wide table that may hold a quality, each with the quantities for which it would hold.

    Such a column is named like a quality, or its name extends that of a quantity in the same way as another's does.
    """
    parts = {name: match.groups() for name in names if (match := _SUFFIXED.fullmatch(name)) and match[1] in quantities}
    suffixes = Counter(suffix for _, suffix in parts.values())
    found = {name: [quantity] for name, (quantity, suffix) in parts.items() if suffixes[suffix] > 1}
    marks = [name for name in names if names_quality(name) or _STATUS.search(split_words(name))]
    stems = {name: _stem(name) for name in quantities if name not in marks and name not in found} if marks else {}
    for mark in marks:
        before = [name for name in names[: names.index(mark)][-1:] if name in stems and _stem(mark).isdigit()]
        found[mark] = [name for name, stem in stems.items() if _stem(mark) in (stem, "")] or before
    return {mark: marked for mark, marked in found.items() if marked}


def _stem(name: str) -> str:
    return _NOT_THE_QUANTITY.sub("", re.sub(r"(\d+)", r" \1", split_words(name))).replace(" ", "")


def bad_wide_readings(name: str, marks: Column, quantities: Sequence[Column], series: Array) -> Array:
    """Do as `bad_readings` for one of `quality_columns`.

    A `quality` or `status` of the whole row may be that of a product or a machine, and `Q1` a flow. So unless it holds
    the codes of OPC, such a column counts only if the readings are dead under it. They are also dead while a machine
    stands, so then the name must speak of quality too. A column with many other numbers is a grade or a count.
    """
    is_bad = np.logical_or.reduce([bad_readings(name, marks, each.values, series) for each in quantities])
    if not is_bad.any():
        return np.asarray(is_bad)
    is_attached = _stem(name) != "" and not _stem(name).isdigit()
    found = [_mark(marks, value) for value in np.unique(marks.values[~marks.missing]).tolist()]
    codes = [mark for mark in found if type(mark) is int]
    is_opc_da = OPC_DA_GOOD in codes and (names_quality(name) or _OPC_DA_CODES.issuperset(codes))
    if is_opc_da or any(is_bad_mark("status", mark) for mark in (found if is_attached else codes)):
        return np.asarray(is_bad)
    is_dead = all(_is_alive(each.values, series)[is_bad].mean() <= 0.1 for each in quantities)
    is_mark = (is_attached or is_dead) if names_quality(name) else is_dead and split_words(name).endswith(" ok")
    is_graded = len(codes) > 3 and max(codes) < 128
    return np.asarray(is_bad & (is_mark and not is_graded))


def _is_alive(values: Array, series: Array) -> Array:
    order = np.argsort(series, kind="stable")
    is_alive = np.nan_to_num(values) != 0
    is_alive[order[1:]] &= values[order[1:]] != values[order[:-1]]
    return np.asarray(is_alive)


def without(column: Column, is_bad: Array) -> Column:
    return replace(column, values=np.where(is_bad, -1 if column.kind == "word" else np.nan, column.values))
