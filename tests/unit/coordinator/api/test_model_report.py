"""The interval and the sentences of a report, the reports of versions without one, and the checks of nodes' counts."""

import pytest
from msgspec import UNSET
from scipy.stats import binomtest

from fog_common.runtime.machine import Handle, RoundRecord
from fog_common.wire.api.models import ModelVersion
from fog_common.wire.api.reports import ModelReport
from fog_common.wire.serving.deployment import StoredFile
from fog_common.wire.types import MAX_ITEMS
from fog_coordinator.registry.model_report import version_report, wilson_interval
from fog_coordinator.registry.report_text import Wording, with_sentences
from fog_coordinator.state.jobs.class_results import class_metrics_from_counts
from fog_learning.core.evaluation.evaluation_sums import federated_metrics
from fog_learning.core.evaluation.report_counts import valid_answer_counts
from fog_learning.core.round_log import RoundLog
from fog_learning.job.sections import Evaluation
from fog_learning.training.answer_counts import answer_counts


def classifier_report(right, examples, **fields):
    share = right / examples
    report = ModelReport(
        kind="classes",
        value=share,
        accuracy=share,
        right=right,
        examples=examples,
        interval=wilson_interval(share, examples),
        **fields,
    )
    return with_sentences(report, Wording(examples="photos"))


def version(**fields):
    return ModelVersion(name="m", source=StoredFile("a" * 64, 1), **fields)


@pytest.mark.parametrize(("right", "examples"), [(91, 96), (12, 12), (0, 5), (1, 1), (5000, 10_000)])
def test_the_interval_is_that_of_scipy(right, examples):
    expected = binomtest(right, examples).proportion_ci(method="wilson")
    assert wilson_interval(right / examples, examples) == pytest.approx(tuple(expected), abs=1e-6)


def test_the_summary_gives_the_count_and_the_interval():
    assert str(classifier_report(91, 96)) == "91 of 96 test photos right (95 %; likely 88 to 98 %)."


def test_a_few_mistakes_are_not_rounded_away():
    assert "(99.9 %; likely 99 to 99.98 %)" in classifier_report(999, 1000).summary


def test_a_result_on_few_examples_is_said_to_mean_little():
    report = classifier_report(12, 12)
    assert report.summary == "12 of 12 test photos right (100 %; likely 76 to 100 %)."
    assert "means little" in report.notes[0]


def test_with_many_classes_those_that_are_missed_most_are_named():
    counts = valid_answer_counts(answer_counts([40, 40, 40, 7, 7, 1], [40, 7, 1, 7, 1, 1], 41), 6)
    report = classifier_report(3, 6, class_metrics=class_metrics_from_counts(counts, 1, None))
    assert report.findings == ("Most missed: 40 (1 of 3 found), 7 (1 of 2 found).",)


@pytest.mark.parametrize("fields", [{}, {"job": "j", "metrics": {"loss": 0.13}}], ids=["pushed", "not evaluated"])
def test_an_untested_version_says_so(fields):
    report = version_report(version(**fields))
    assert report.kind == "none" and "fogctl predict" in report.notes[0]


def test_a_base_has_no_report():
    assert version_report(version(is_base=True)) is UNSET


@pytest.mark.parametrize("count", [5.0, -1.0, 0.5, float("nan"), float("inf")])
def test_impossible_answers_of_one_node_cost_only_its_part_of_the_matrix(count):
    honest = {"examples": 2.0, "accuracy": 0.5, "report/confusion/0/0": 1.0, "report/confusion/1/0": 1.0}
    wrong = {"examples": 2.0, "accuracy": 1.0, "report/confusion/1/1": count, "report/examples": 1e9}
    pooled = federated_metrics({0: honest, 1: wrong})
    assert (pooled["accuracy"], pooled["report/examples"]) == (0.75, 4)
    assert valid_answer_counts(pooled, 4) == {"confusion/0/0": 1, "confusion/1/0": 1}


def test_the_result_of_many_nodes_and_classes_fits_into_a_message():
    parts = {
        slot: {"examples": 30.0, "accuracy": 1 / 30} | answer_counts([slot % 30] * 30, list(range(30)), 30)
        for slot in range(400)
    }
    round_log = RoundLog(1, Evaluation(where="federated"))
    round_log.close(RoundRecord(round_log.open(), 0.0), rate=True)
    round_log.record_evaluation(1, federated_metrics(parts))
    (finish,) = round_log.finish(Handle("w"))
    assert len(finish.numbers) <= MAX_ITEMS
    assert sum(valid_answer_counts(finish.numbers, 12_000).values()) == 12_000
