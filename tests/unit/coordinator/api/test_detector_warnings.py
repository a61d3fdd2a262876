"""The table by class and the warnings that the coordinator derives from the metrics of a detector's result."""

from types import SimpleNamespace

import pytest
from msgspec import UNSET

from fog_common.errors import ConfigError
from fog_common.wire.data.inputs import ExampleSummary
from fog_coordinator.api.result_warnings import detector_warnings
from fog_coordinator.preflight.consistency import raw_inputs
from fog_coordinator.state.jobs.class_results import detection_metrics
from fogctl.show.classes import detection_metric_lines


def job_with(*classes, map50=0.5):
    """Each class is (objects, boxes, hits, ap50)."""
    metrics = {
        f"object_class/{number}/{name}": float(value)
        for number, values in enumerate(classes)
        for name, value in zip(("objects", "boxes", "hits", "ap50"), values, strict=True)
    }
    inputs = SimpleNamespace(classes=("nut", "bolt"))
    return SimpleNamespace(metrics={"map50": map50, "counted/round": 3.0, **metrics}, rounds=3, inputs=inputs)


def test_the_table_has_precision_and_recall_by_name():
    lines = detection_metric_lines(detection_metrics(job_with((10, 8, 6, 0.7), (0, 2, 0, 0))))
    assert [line.split() for line in lines[3:5]] == [
        ["nut", "10", "0.7000", "0.6000", "0.7500"],
        ["bolt", "0", "not", "rated", "-", "0.0000"],
    ]


@pytest.mark.parametrize(("sent", "shown"), [(0.4, 0.4), (7.0, 0.25), (-1.0, 0.25), (float("nan"), 0.25)])
def test_an_impossible_least_score_gives_the_default(sent, shown):
    job = job_with((10, 8, 6, 0.7))
    job.metrics["object_class/min_score"] = sent
    assert detection_metrics(job).min_score == shown


def test_of_many_classes_the_worst_are_shown():
    lines = detection_metric_lines(detection_metrics(job_with(*((1, 1, 1, 1 - number / 100) for number in range(80)))))
    assert "the 30 of 80 with the lowest AP50" in lines[1]
    assert lines[3].split()[0] == "79"


@pytest.mark.parametrize("values", [(1, 5, 2, 0.5), (5, 5, 2, 1.5), (5.5, 5, 2, 0.5), (float("nan"), 5, 2, 0.5)])
def test_impossible_values_give_no_table(values):
    assert detection_metrics(job_with(values)) is UNSET


@pytest.mark.parametrize(
    ("job", "text"),
    [
        (job_with((0, 3, 0, 0)), "no held-out photo has a labelled object"),
        (job_with((50, 90, 9, 0.02), map50=0.02), "finds next to nothing (map50 0.020)"),
        (job_with((50, 1, 1, 0.5)), "finds only 1 of 50 held-out objects with a score of at least 0.25"),
        (job_with((50, 50, 45, 0.9), (20, 0, 0, 0.1)), "finds next to no bolt"),
    ],
)
def test_a_model_that_finds_too_little_gets_one_warning(job, text):
    (warning,) = detector_warnings(job)
    assert text in warning


def test_a_missed_class_with_few_objects_gets_no_warning():
    assert detector_warnings(job_with((50, 50, 45, 0.9), (2, 0, 0, 0))) == []


def test_nodes_that_have_too_many_classes_together_are_refused():
    job = SimpleNamespace(
        spec={"model": {"name": "detector"}, "data": {"name": "parts", "local": True, "scale": "none"}}
    )
    job.model_section = job.spec["model"]
    summaries = {
        node: ExampleSummary(shape=(3, 8, 8), classes=tuple(f"{node}{number}" for number in range(60))) for node in "ab"
    }
    with pytest.raises(ConfigError, match="at most 100 classes, and this job has 120"):
        raw_inputs(job, {"": summaries})
