"""A serving node counts the classes of its answers, as far as its policy and its link allow."""

from types import SimpleNamespace

import numpy as np
import pytest
from msgspec import UNSET
from msgspec.structs import replace

from fog_agent.worker.monitor import monitor
from fog_agent.worker.monitor.class_tally import REPORT_S, WINDOW_S, ClassTally, may_count_classes
from fog_common.wire.control.messages import TaskState, WorkerState
from fog_common.wire.data.boxes import Detector
from fog_common.wire.serving.deployment import ModelLabel, ServingState, Signature, TensorSpec
from fog_common.wire.serving.monitoring import MAX_COUNTED_CLASSES, ClassCounts
from fog_learning.serving.inference.arrays import array_tensor
from fog_learning.serving.inference.photo_answers import Box, pack_boxes
from fog_learning.serving.inference.request_sample import RequestSample
from support.loops import MonitoredNode
from support.serving import SIGNATURE


def scores(*classes, width=3):
    return (array_tensor(SIGNATURE.outputs[0], np.eye(width, dtype=np.float32)[list(classes)]),)


def sample_of(answers, serial=0, size=4096, version=1):
    sample = RequestSample(size, serial)
    for outputs in answers:
        sample.offer(version, "", "", (), outputs)
    return sample


def window_of(signature, answers, size=4096):
    tally, sample = ClassTally(), sample_of(answers, size=size)
    tally.add(0.0, sample, 1, signature)
    tally.add(WINDOW_S, sample_of([], sample.serial), 1, signature)
    return tally.report(WINDOW_S)


def test_each_row_counts_for_its_best_class_and_one_with_nan_for_none():
    broken = (array_tensor(SIGNATURE.outputs[0], np.full((1, 3), np.nan, np.float32)),)
    assert window_of(SIGNATURE, [scores(0, 2, 2)] * 4 + [broken]) == ClassCounts(1, 1, 13, {0: 4, 2: 8})


def test_a_sample_stands_for_all_requests():
    assert window_of(SIGNATURE, [scores(1)] * 1000, size=100) == ClassCounts(1, 1, 1000, {1: 1000})


def test_of_a_thousand_classes_only_the_most_frequent_are_reported():
    output = TensorSpec("output", "FP32", (-1, 1000))
    signature = replace(SIGNATURE, outputs=(output,), classes=tuple(map(str, range(1000))))
    counts = window_of(signature, [scores(*range(1000), *[777] * 50, width=1000)]).counts
    assert (len(counts), counts[777]) == (MAX_COUNTED_CLASSES, 51)


def test_a_model_that_names_its_class_is_counted_by_that():
    output = TensorSpec("label", "INT64", (-1,))
    signature = Signature(SIGNATURE.inputs, (output,), label=ModelLabel("label", ("5", "7")))
    assert window_of(signature, [(array_tensor(output, np.array([7, 7, 5, 9])),)] * 3).counts == {1: 6, 0: 3}


def test_anomalies_are_counted_and_a_score_that_is_no_number_is_one():
    outputs = TensorSpec("score", "FP64", (-1,)), TensorSpec("anomaly", "BOOL", (-1,))
    values = np.array([0.1, 9.0, np.nan, 0.2]), np.array([False, True, False, False])
    answer = tuple(map(array_tensor, outputs, values))
    assert window_of(Signature(SIGNATURE.inputs, outputs), [answer] * 3) == ClassCounts(1, 1, 12, {0: 6})


def test_a_detector_counts_the_objects_in_its_photos():
    signature = replace(SIGNATURE, classes=(), detector=Detector("yolo", ("nut", "bolt")))
    answer = pack_boxes([[Box("bolt", 0.9, 0, 0, 1, 1)] * 3, []])
    assert window_of(signature, [answer] * 5) == ClassCounts(1, 1, 10, {1: 15})


def test_a_regression_has_no_classes():
    assert window_of(replace(SIGNATURE, classes=()), [scores(0)] * 20) is None


def test_a_window_stays_open_until_it_has_ten_answers_and_is_not_reported_for_ever():
    tally = ClassTally()
    for minute in range(10):
        assert tally.report(60.0 * minute) is None
        tally.add(60.0 * minute, sample_of([scores(2)], minute), 1, SIGNATURE)
    assert tally.report(540.0) == ClassCounts(1, 1, 10, {2: 10})
    assert tally.report(540.0 + REPORT_S) is None


def test_the_answers_of_two_versions_share_no_window():
    tally = ClassTally()
    tally.add(0.0, sample_of([scores(0)] * 20), 1, SIGNATURE)
    tally.add(1.0, sample_of([scores(1)] * 10, 20, version=2), 2, SIGNATURE)
    tally.add(1.0 + WINDOW_S, sample_of([], 30), 2, SIGNATURE)
    assert tally.report(1.0 + WINDOW_S) == ClassCounts(1, 2, 10, {1: 10})


@pytest.mark.parametrize(
    ("withhold", "metered", "expected"),
    [
        ((), False, ClassCounts(1, 1, 12, {1: 12})),
        ((), True, UNSET),
        (("class_counts",), False, UNSET),
        (("drift",), False, UNSET),
    ],
)
def test_the_report_has_classes_unless_they_are_withheld_or_the_link_is_metered(
    tmp_path, monkeypatch, withhold, metered, expected
):
    clock = SimpleNamespace(monotonic=lambda: 0.0)
    monkeypatch.setattr(monitor, "time", clock)
    node = MonitoredNode(tmp_path, withhold, models=())
    node.answer([[0, 1, 0, 0]] * 12)
    clock.monotonic = lambda: WINDOW_S
    node.monitor.tick()
    state = WorkerState("s", 1, "ready", tasks=(TaskState("entry-0", since_view=1, serving=ServingState(1)),))
    assert node.monitor.add_to_report(state, metered).tasks[0].serving.monitor.classes == expected


@pytest.mark.parametrize("change", [{"privacy_budgets": {"parts": object()}}, {"metrics": False}])
def test_a_node_with_a_privacy_budget_or_without_metrics_counts_no_classes(tmp_path, change):
    setup = MonitoredNode(tmp_path, models=()).setup
    assert may_count_classes(setup)
    assert not may_count_classes(replace(setup, **change))
