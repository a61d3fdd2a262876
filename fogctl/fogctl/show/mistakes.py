"""Formats a classifier's answers on labelled data: how many are right, then the wrong ones, then the others."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import islice
from pathlib import PurePath
from typing import Any, Final

from fog_common.wire.api.reports import ConfusedPair, ModelReport
from fog_common.wire.text import printable
from fog_coordinator.registry.report_text import Wording, wilson_interval, with_sentences
from fog_learning.data.images.folders import IMAGE_SUFFIXES
from fogctl.show.answer_table import LongTable

Answer = dict[str, Any]
MAX_WRONG_ON_TERMINAL: Final = 20
MAX_RIGHT_ON_TERMINAL: Final = 5
"""A terminal shows so many rows, so that the result stays in sight. A pipe gets all of them."""


class Mistakes:
    """Collects the batches of a classifier's answers. Only the wrong ones stay in memory, to be sorted."""

    def __init__(self) -> None:
        self._wrong: list[tuple[str, str, str, str]] = []
        self._right = LongTable("row", "answer", "probability")
        self._unlabelled = LongTable("row", "answer", "probability")
        self._are_photos = False

    def add(self, answers: Sequence[Answer]) -> None:
        right, unlabelled = [], []
        for answer in answers:
            row, name, truth = answer["row"], answer["answer"], answer.get("truth")
            probability = f"{answer['scores'][name]:.4f}" if name in answer["scores"] else "-"
            if truth is None:
                unlabelled.append((row, name, probability))
            elif truth == name:
                right.append((row, name, probability))
            else:
                self._wrong.append((row, truth, name, probability))
        self._right.add(right)
        self._unlabelled.add(unlabelled)
        self._are_photos = PurePath(answers[0]["row"]).suffix.lower() in IMAGE_SUFFIXES

    def lines(self) -> Iterator[str]:
        """If no answer has its `truth`, there is only the table of all."""
        if not (self._wrong or self._right.rows):
            yield from self._unlabelled.lines()
            return
        report = _report(self._right.rows, Counter(row[1:3] for row in self._wrong), self._are_photos)
        yield from (printable(text, len(text)) for text in (report.summary, *report.findings, *report.notes))
        wrong = LongTable("row", "truth", "answer", "probability")
        wrong.add(sorted(self._wrong, key=lambda row: row[3], reverse=True))
        yield from _section("Wrong, the surest first", wrong, MAX_WRONG_ON_TERMINAL)
        yield from _section("Right", self._right, MAX_RIGHT_ON_TERMINAL)
        yield from _section("Without a label", self._unlabelled, self._unlabelled.rows)
        yield ""


def _report(right: int, pairs: Counter[tuple[str, str]], are_photos: bool) -> ModelReport:
    examples = right + pairs.total()
    accuracy = right / examples
    report = ModelReport(
        kind="classes",
        value=accuracy,
        accuracy=accuracy,
        examples=examples,
        right=right,
        interval=wilson_interval(accuracy, examples),
        confused=tuple(
            ConfusedPair(true=true, predicted=taken, count=count) for (true, taken), count in pairs.most_common()
        ),
    )
    return with_sentences(report, Wording(examples="photos" if are_photos else "examples"))


def _section(heading: str, table: LongTable, terminal_rows: int) -> Iterator[str]:
    if table.rows:
        is_cut = sys.stdout.isatty() and table.rows > terminal_rows + 1
        yield from ("", f"{heading}:")
        yield from islice(table.lines(), 1 + terminal_rows if is_cut else None)
        yield from [f"(and {table.rows - terminal_rows} more; `| cat` shows all)"] * is_cut
