"""The coordinator's record of a serving job over time stays right and small."""

import pytest

from fog_coordinator.api.serving_history import _point, _prominent_classes
from fog_coordinator.state.serving.activity import MAX_REPORT_GAP_S, MAX_STEP_CLASSES, STEPS, ServingActivity


def rates(activity):
    return {number: _point(0.0, step, ()).requests_per_s for number, step in activity.steps["hour"].items()}


def test_steady_traffic_has_one_rate_in_every_step_however_seldom_the_nodes_report():
    activity = ServingActivity()
    for now in range(10, 281, 10):
        activity.add_growth(now, "quick", {"requests": 20.0})
        if now % 90 == 10:
            activity.add_growth(now, "metered", {"requests": 270.0})
    assert rates(activity) == pytest.approx(dict.fromkeys(range(10), 5.0))


def test_what_was_counted_before_the_first_report_or_in_a_long_silence_is_left_out():
    activity = ServingActivity()
    for now, requests in ((0.0, 1e6), (10.0, 10.0), (30.0 + MAX_REPORT_GAP_S, 1e6), (40.0 + MAX_REPORT_GAP_S, 20.0)):
        activity.add_growth(now, "pi", {"requests": requests})
    assert rates(activity) == {0: 1.0, 21: 2.0}


def test_the_latency_is_the_mean_over_the_requests_of_all_nodes():
    activity = ServingActivity()
    for node, requests, seconds in (("fast", 9.0, 0.09), ("slow", 1.0, 0.91)):
        activity.add_growth(0.0, node, {})
        growth = {"requests": requests, "compute_le_1": requests, "request_compute_seconds": seconds}
        activity.add_growth(10.0, node, growth)
    assert _point(0.0, activity.steps["hour"][0], ()).compute_s == pytest.approx(0.1)


def test_its_size_is_bounded_with_a_thousand_nodes_and_classes_over_weeks():
    activity = ServingActivity()
    for index in range(6000):
        now, node = 300.0 * index, f"pi-{index % 1000}"
        activity.add_growth(now, node, {"requests": 1.0})
        activity.add_classes(now, node, (1, index), 100, {str((8 * index + each) % 1000): 1 for each in range(8)})
    for span, (_, step_count) in STEPS.items():
        assert len(activity.steps[span]) <= step_count
        assert max(len(step.class_counts) for step in activity.steps[span].values()) <= MAX_STEP_CLASSES


def test_a_class_that_has_only_just_surged_is_among_those_shown():
    activity = ServingActivity()
    for number in range(100):
        activity.add_classes(30.0 * number, "pi", (1, number), 80, dict.fromkeys("abcdefgh", 10))
    activity.add_classes(3000.0, "pi", (1, 100), 80, {"z": 80})
    assert "z" in _prominent_classes(activity.steps["hour"].values())
