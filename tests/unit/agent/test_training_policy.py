"""When the training policy throttles or pauses training."""

import pytest

from fog_agent.shared.training_policy import TrainingPolicy, TrainingThrottler
from fog_common import config
from fog_common.telemetry.inference_counters import observe_latency
from fog_common.wire.control.messages import WorkerState


@pytest.mark.parametrize(
    ("policy", "gauge", "values"),
    [
        ({"max_celsius": 70}, "temperature_celsius", [69, 71, 67, 64, 69]),
        ({"min_battery": 0.3}, "battery_ratio", [0.31, 0.29, 0.33, 0.36, 0.31]),
    ],
)
def test_throttling_ends_only_when_the_limit_is_met_by_a_margin(policy, gauge, values):
    throttler = TrainingThrottler(TrainingPolicy(**policy, duty=0.25))
    assert [throttler.decide_throttle(0, 0, {gauge: value}).duty for value in values] == [1, 0.25, 0.25, 1, 1]
    assert (
        throttler.decide_throttle(0, 0, {}).duty == 1
        and "no such sensor" in throttler.missing_sensor_warning({})
        and not throttler.missing_sensor_warning({gauge: 0})
    )


@pytest.mark.parametrize(
    ("hours", "allowed"),
    [("22:00-02:00", [0, 1, 22, 23]), ("8:00-9:30, 23:00-24:00", [8, 9, 23]), ("00:00-24:00", [*range(24)])],
)
def test_training_runs_only_in_the_allowed_hours(hours, allowed):
    throttler = TrainingThrottler(config.parse(f"hours: {hours}", TrainingPolicy))
    assert [hour for hour in range(24) if throttler.decide_throttle(0, 60 * hour, {}).duty] == allowed


def test_only_the_latency_of_recent_requests_throttles_training():
    throttler, counters, duties = TrainingThrottler(TrainingPolicy(max_serving_ms=20)), {}, []
    for now, requests, seconds in ((0, 1000, 0.001), (2, 10, 0.03), (20, 10, 0.001), (33, 0, 0)):
        for _ in range(requests):
            observe_latency(counters, "compute", seconds)
        throttler.on_worker_state(now, WorkerState("s", 1, "ready", counters=counters))
        duties.append(throttler.decide_throttle(now, 0, {}).duty)
    assert duties == [1, 0, 0, 1]
