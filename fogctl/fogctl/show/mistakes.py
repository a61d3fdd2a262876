"""Formats a classifier's answers on labelled data: how many are right, then the wrong ones, then the others."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Sequence
from pathlib import PurePath
from typing import Any, Final

from fog_common.wire.api.reports import ConfusedPair, ModelReport
from fog_common.wire.text import printable
from fog_coordinator.registry.report_text import Wording, wilson_interval, with_sentences
from fog_learning.data.images.folders import IMAGE_SUFFIXES
from fogctl.show.output import format_full_table, format_number

Answer = dict[str, Any]
MAX_WRONG_ON_TERMINAL: Final = 20
MAX_RIGHT_ON_TERMINAL: Final = 5
"""A terminal shows so many rows, so that the result stays in sight. A pipe gets all of them."""


def mistake_lines(answers: Sequence[Answer]) -> list[str]:
    """Return the lines for answers of which at least one has its `truth`. The surest mistakes come first."""
    wrong = [answer for answer in answers if answer.get("truth", answer["answer"]) != answer["answer"]]
    right = [answer for answer in answers if answer.get("truth") == answer["answer"]]
    unlabelled = [answer for answer in answers if "truth" not in answer]
    wrong.sort(key=lambda answer: -(_probability(answer) or 0.0))
    report = _report(right, wrong)
    return [
        *(printable(sentence, len(sentence)) for sentence in (report.summary, *report.findings, *report.notes)),
        *_section("Wrong, the surest first", wrong, ("row", "truth", "answer"), MAX_WRONG_ON_TERMINAL),
        *_section("Right", right, ("row", "answer"), MAX_RIGHT_ON_TERMINAL),
        *_section("Without a label", unlabelled, ("row", "answer"), len(unlabelled)),
    ]


def _report(right: Sequence[Answer], wrong: Sequence[Answer]) -> ModelReport:
    examples = len(right) + len(wrong)
    accuracy = len(right) / examples
    pairs = Counter((answer["truth"], answer["answer"]) for answer in wrong).most_common()
    report = ModelReport(
        kind="classes",
        value=accuracy,
        accuracy=accuracy,
        examples=examples,
        right=len(right),
        interval=wilson_interval(accuracy, examples),
        confused=tuple(ConfusedPair(true=true, predicted=taken, count=count) for (true, taken), count in pairs),
    )
    are_photos = PurePath([*right, *wrong][0]["row"]).suffix.lower() in IMAGE_SUFFIXES
    return with_sentences(report, Wording(examples="photos" if are_photos else "examples"))


def _probability(answer: Answer) -> float | None:
    probability: float | None = answer["scores"].get(answer["answer"])
    return probability


def _section(heading: str, answers: Sequence[Answer], keys: tuple[str, ...], terminal_rows: int) -> list[str]:
    if not answers:
        return []
    is_cut = sys.stdout.isatty() and len(answers) > terminal_rows + 1
    rows = [
        (*(printable(answer[key], len(answer[key])) for key in keys), format_number(_probability(answer)))
        for answer in (answers[:terminal_rows] if is_cut else answers)
    ]
    rest = [f"(and {len(answers) - terminal_rows} more; `| cat` shows all)"] if is_cut else []
    return ["", f"{heading}:", *format_full_table((*keys, "probability"), rows), *rest]
