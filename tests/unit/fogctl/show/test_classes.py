"""The table of classes and the confusion matrix."""

from __future__ import annotations

import pytest
from msgspec import UNSET

from fog_common.wire.api.class_metrics import ClassInfo, ClassMetrics
from fog_common.wire.api.json_form import reply_to_json
from fogctl.show.classes import class_metric_lines


def shown_class(label: int, name: str, recall: float | None = 0.5) -> ClassInfo:
    return ClassInfo(label=label, name=name, examples=2, recall=recall, precision=None, f1=0.0)


GAITS = ClassMetrics(
    round=4,
    classes=(shown_class(0, "walking upstairs"), shown_class(2, "walking downstairs")),
    confusion=((120, 3), (0, 7)),
)


@pytest.mark.parametrize(
    ("width", "end"),
    [
        (
            80,
            [
                "walking upstairs                 120                   3",
                "walking downstairs                 0                   7",
            ],
        ),
        (40, ["                        0  2", "0 walking upstairs    120  3", "2 walking downstairs    0  7"]),
        (20, ["confusion matrix: too wide for this screen; `| cat` or --json shows it"]),
    ],
)
def test_the_matrix_fits_the_screen(monkeypatch: pytest.MonkeyPatch, width: int, end: list[str]):
    monkeypatch.setattr("fogctl.show.classes.screen_width", lambda: width)
    assert class_metric_lines(GAITS)[-len(end) :] == end
    assert class_metric_lines(reply_to_json(GAITS)) == class_metric_lines(GAITS)


def test_of_many_classes_those_with_the_lowest_recall_are_shown():
    classes = (shown_class(0, "unseen", None), *(shown_class(k, f"c{k}", 1 / k) for k in range(1, 50)))
    _, head, _, *rows = class_metric_lines(ClassMetrics(round=1, classes=classes))
    assert "the 30 of 50 with the lowest recall" in head and [row.split()[0] for row in rows] == [
        f"c{k}" for k in range(49, 19, -1)
    ]


def test_a_job_without_counts_shows_nothing():
    assert class_metric_lines(UNSET) == class_metric_lines(None) == []
