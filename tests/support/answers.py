"""Asks a model about arrays or files, as `Fleet.infer` and `fogctl infer` do."""

from __future__ import annotations

from fogctl.show.answers import answer_lines
from foglearn.answers.stream import AnswerOptions, Answers
from foglearn.prediction import Asker


def predict(model, arrays, by_name=True):
    return Asker(model).predict(arrays, by_name)


def answers_of(model, *files, **options):
    """Return the data of --json."""
    return Answers(model, [*map(str, files)], AnswerOptions(**options)).as_json()


def lines_of(model, *files):
    return [*answer_lines(Answers(model, [*map(str, files)]))]
