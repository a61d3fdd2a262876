"""Finds the columns of a log that mark readings as bad, by what they hold and by what the readings do under them."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import Final

import numpy as np

from fog_common.wire.data.name_words import (
    may_mark_faults,
    names_series,
    names_state,
    split_words,
    suggests_measurement,
    suggests_setting,
)
from fog_common.wire.data.readings import FLAG_KEYS, OPC_DA_GOOD, is_bad_mark
from fog_learning.array_type import Array
from fog_learning.data.tables.reader import Column

Mark = str | int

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


class MarkTallies(dict[str, dict[Mark, Array]]):
    """Counts the rows under each mark of each column, and those with living readings.

    The parts of a long log share their counts, because a part may lie within an outage.
    """

    def add(self, name: str, marks: Column, is_alive: Array) -> Array | None:
        """Return the number of each row's mark in `self[name]`, or None if the column holds no marks."""
        distinct, codes = np.unique(np.where(marks.missing, np.inf, marks.values), return_inverse=True)
        if marks.kind == "time" or len(distinct) > MAX_MARKS or (np.floor(distinct) != distinct).any():
            return None
        tally = self.setdefault(name, {})
        found = [_mark(marks, value) for value in distinct.tolist()]
        for mark, counts in zip(found, np.c_[np.bincount(codes), np.bincount(codes, is_alive)], strict=True):
            tally[mark] = tally.get(mark, 0) + counts
        return np.array([[*tally].index(mark) for mark in found])[codes] if 1 < len(tally) <= MAX_MARKS else None

    def scale_to(self, rows: int) -> None:
        """Let the counts of a sample outweigh all parts of the log. A rare mark is left to the parts that have it."""
        for name, tally in self.items():
            sampled = sum(counts[0] for counts in tally.values())
            self[name] = {
                mark: counts * 10 * rows / sampled for mark, counts in tally.items() if counts[0] > sampled / 100
            }


def bad_readings(name: str, marks: Column, values: Array, series: Array, tallies: MarkTallies | None = None) -> Array:
    """Return the mask of the readings that a column marks as bad, if it is a column of quality at all."""
    tallies = MarkTallies() if tallies is None else tallies
    codes = tallies.add(name, marks, _is_alive(values, series))
    return np.zeros(len(values), bool) if codes is None else np.asarray(_bad_marks(name, tallies[name])[codes])


def _bad_marks(name: str, tally: Mapping[Mark, Array]) -> Array:
    """A mark is bad if the rules for live sensors say so. In any language, it is also bad if the readings under it are
    dead, which means missing, zero or frozen, while they live under the usual mark.
    """
    words = split_words(name)
    is_named = names_quality(name)
    if not is_named and (names_series(words) or names_state(words) or suggests_setting(words.rpartition(" ")[2])):
        return np.zeros(len(tally), bool)
    found, (counts, alive) = [*tally], np.transpose([*tally.values()])
    usual = int(np.argmax(alive + counts / counts.sum()))
    code = OPC_DA_GOOD if OPC_DA_GOOD in found and is_named else found[usual]
    key = next((word for word in words.split() if word in FLAG_KEYS), "quality" if is_named else "status")
    if not is_named and code == OPC_DA_GOOD and not all(mark in _OPC_DA_CODES for mark in found):  # a setpoint
        code = ""
    is_bad = np.array([is_bad_mark(key, mark, code if isinstance(code, int) else None) for mark in found])
    is_other_code = is_bad[usual] and not _STATUS.search(words)  # order numbers are as large as the bad codes of OPC UA
    is_bad &= is_named or not (may_mark_faults(words) or is_other_code)
    if (is_named or counts[usual] > 0.6 * counts.sum()) and not is_bad[usual] and alive[usual] > 0.3 * counts[usual]:
        is_state = np.array([names_state(split_words(str(mark))) for mark in found])
        is_bad |= (alive <= 0.1 * counts) & ~is_state
    return is_bad


def _mark(marks: Column, value: float) -> Mark:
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


def bad_wide_readings(
    name: str,
    marked: Mapping[str, list[str]],
    columns: Mapping[str, Column],
    series: Array,
    tallies: MarkTallies | None = None,
) -> Array:
    """Do as `bad_readings` for one of the columns that `quality_columns` has found.

    A `quality` or `status` of the whole row may be that of a product or a machine, as may a single `weld_quality`, and
    `Q1` may be a flow. So unless it holds the codes of OPC, such a column counts only if the readings are dead under
    it. They are also dead while a machine stands, so then the name must speak of quality too. A column with many other
    numbers is a grade or a count.
    """
    tallies = MarkTallies() if tallies is None else tallies
    keys = {f"{name} {each}": columns[each].values for each in marked[name]}
    numbers, *_ = (tallies.add(key, columns[name], _is_alive(values, series)) for key, values in keys.items())
    if numbers is None:
        return np.zeros(len(series), bool)
    own = [tallies[key] for key in keys]
    is_bad = np.logical_or.reduce([_bad_marks(name, tally) for tally in own])
    words, found = split_words(name), [*own[0]]
    has_opc_status = any(is_bad_mark("status", mark) for mark in found if mark != "bad")
    is_of_sensor = (
        has_opc_status or len(marked) > 1 or suggests_measurement(words) or bool(FLAG_KEYS & {*words.split()})
    )
    is_attached = is_of_sensor and _stem(name) != "" and not _stem(name).isdigit()
    codes = [mark for mark in found if type(mark) is int]
    is_opc_da = OPC_DA_GOOD in codes and (names_quality(name) or _OPC_DA_CODES.issuperset(codes))
    if not (is_opc_da or any(is_bad_mark("status", mark) for mark in (found if is_attached else codes))):
        totals = (np.array([*tally.values()])[is_bad].sum(0) for tally in own)
        is_dead = all(alive <= 0.1 * count for count, alive in totals)
        is_mark = (is_attached or is_dead) if names_quality(name) else is_dead and words.endswith(" ok")
        is_bad &= is_mark and not (len(codes) > 3 and max(codes) < 128)
    return np.asarray(is_bad[numbers])


def _is_alive(values: Array, series: Array) -> Array:
    order = np.argsort(series, kind="stable")
    is_alive = np.nan_to_num(values) != 0
    is_alive[order[1:]] &= values[order[1:]] != values[order[:-1]]
    return np.asarray(is_alive)


def without(column: Column, is_bad: Array) -> Column:
    return replace(column, values=np.where(is_bad, -1 if column.kind == "word" else np.nan, column.values))
