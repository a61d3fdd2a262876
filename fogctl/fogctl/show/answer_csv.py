"""Prints the answers of `fogctl predict` and `fogctl infer` as CSV, each batch as it comes."""

from __future__ import annotations

import csv
import io
import re
import sys
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from itertools import chain
from typing import Any, Final

import numpy as np

from fog_common.wire.text import printable
from fog_learning.serving.inference.baseline_answers import cause_text
from fogctl.show.output import write_passing_line

Answer = dict[str, Any]
Columns = dict[str, Sequence[Any]]
BOX_COLUMNS: Final = ("class", "score", "left", "top", "right", "bottom")
_FORMULA: Final = re.compile(r"[=@].|[+-](?![0-9.]*$)")
"""A lone sign and a plain number, as in the classes "+" and "-1", are harmless."""


def print_csv(batches: Iterable[Columns]) -> None:
    """Print the names of the first batch's columns, and the rows of all."""
    for index, columns in enumerate(batches):
        text = io.StringIO()
        header = [[*map(_as_text, columns)]] * (index == 0)
        csv.writer(text, lineterminator="\n").writerows(chain(header, zip(*columns.values(), strict=True)))
        write_passing_line("")
        sys.stdout.write(text.getvalue())
        sys.stdout.flush()


def answer_columns(answers: Sequence[Answer]) -> Columns:
    """Return the columns for a batch of answers from `foglearn.answers.scoring`."""
    first = answers[0]
    if "boxes" in first:
        return box_columns(answers, "row", "photo")
    columns: Columns = {"row": _texts(answers, "row")}
    if isinstance(first["answer"], list):
        if len({np.shape(answer["answer"]) for answer in answers}) > 1:
            return columns | {"answer": [_as_text(str(answer["answer"])) for answer in answers]}
        values = zip(*(np.ravel(answer["answer"]).tolist() for answer in answers), strict=True)
        return columns | {f"answer {number}": [*map(_cell, each)] for number, each in enumerate(values, 1)}
    columns["answer"] = [_cell(answer["answer"]) for answer in answers]
    if "scores" in first:
        columns["truth"] = _texts(answers, "truth")
        for name in first["scores"]:
            columns[f"probability of {name}"] = [f"{answer['scores'][name]:.4f}" for answer in answers]
    if "score" in first:
        columns["score"] = [_cell(answer["score"]) for answer in answers]
    if "box" in first:
        columns |= zip(BOX_COLUMNS[2:], zip(*(answer["box"] for answer in answers), strict=True), strict=True)
    if "causes" in first:
        columns["cause"] = [_as_text(causes_text(answer["causes"])) if answer["anomaly"] else "" for answer in answers]
    return columns


def alarm_columns(alarms: Sequence[Answer]) -> Columns:
    columns = {
        key: [_cell(alarm[key]) for alarm in alarms] for key in ("machine", "start", "end", "duration_s", "peak")
    }
    columns |= {key: [as_written(alarm[key]) for alarm in alarms] for key in ("start", "end")}
    return {**columns, "cause": [_as_text(alarm_cause(alarm)) for alarm in alarms]}


def alarm_cause(alarm: Answer) -> str:
    text = causes_text(alarm["causes"])
    return f"slow change: {text}; {printable(alarm['trend'])}" if alarm["kind"] == "slow" else text


def as_written(time: str) -> str:
    """Leave out the offset that an alarm's time has been given because its log names no zone."""
    return re.sub(r"[+-]\d\d:\d\d$", "", time)


def box_columns(answers: Iterable[Answer], key: str, title: str) -> Columns:
    """The first column has this title, and the field `key` of each answer."""
    rows = [
        (_as_text(str(answer[key])), _as_text(name), *numbers)
        for answer in answers
        for name, *numbers in box_cells(answer, "")
    ]
    return dict(zip((title, *BOX_COLUMNS), zip(*rows, strict=True), strict=True))


def box_cells(answer: Answer, name_of_nothing: str) -> Iterator[tuple[str, ...]]:
    """Yield a row for each box, or one for a photo without objects."""
    for box in answer["boxes"]:
        yield printable(box["class"]), f"{box['score']:.3f}", *map(str, box["box"])
    if not answer["boxes"]:
        yield name_of_nothing, *[""] * (len(BOX_COLUMNS) - 1)


def causes_text(causes: Sequence[dict[str, Any]]) -> str:
    return printable("; ".join(map(cause_text, causes[:2], (True, False))))


def _texts(answers: Sequence[Answer], key: str) -> Sequence[str]:
    return [text if (text := answer.get(key, "")).isalnum() else _as_text(text) for answer in answers]


def _cell(value: object) -> object:
    """Nine digits hide the noise of a float, but would round a large one, such as a time or a meter's reading."""
    if isinstance(value, float) and abs(value) < 1e6:
        return f"{value:.9g}"
    return _as_text(value) if isinstance(value, str) else value


@lru_cache(1024)
def _as_text(name: str) -> str:
    """Keep a spreadsheet from running a name as a formula."""
    text = printable(name, len(name))
    return f"'{text}" if _FORMULA.match(text) else text
