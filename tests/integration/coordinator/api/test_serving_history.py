"""The history and the causes of errors of a serving job, on a simulated fleet."""

import pytest
from msgspec import UNSET

from fog_common.wire.api.requests import ReadServingHistory
from fog_common.wire.serving.monitoring import ClassCounts
from fog_learning.serving.inference.messages import InferRequest, InferTensor
from fogctl.show.servers import server_lines
from support.loops import LoopWorld
from support.operated import spec
from support.serving import REQUEST

SECRET = InferRequest((InferTensor("a-secret-name", "FP32", (1, 1), bytes(4)),))


@pytest.fixture
def world(monkeypatch):
    return LoopWorld(monkeypatch)


def history(world, span="hour"):
    return world.coordinator.ask(ReadServingHistory("s", span))


def send_each_second(world, seconds, request=REQUEST):
    for _ in range(seconds):
        world.nodes["node-1"].send_request("s", request, lambda reply: None)
        world.wait(1.0)


def test_the_history_has_the_rates_of_requests_and_errors_and_the_latency(world):
    send_each_second(world, 120)
    steady = history(world).points[-3]
    assert (steady.requests_per_s, steady.errors_per_s) == (pytest.approx(1.0, abs=0.1), 0.0)
    assert steady.compute_s is not None
    send_each_second(world, 120, SECRET)
    failing = history(world).points[-3]
    assert (failing.errors_per_s, failing.compute_s) == (pytest.approx(1.0, abs=0.1), None)
    assert [history(world, span).step_s for span in ("hour", "day", "week")] == [30.0, 600.0, 3600.0]


@pytest.mark.parametrize("fault", ["kill_worker", "kill_agent", "kill_coordinator"])
def test_a_restart_gives_neither_a_peak_nor_a_negative_rate(world, fault):
    send_each_second(world, 120)
    world.inject_fault(fault, "" if fault == "kill_coordinator" else "node-1")
    world.wait(40.0)
    send_each_second(world, 120)
    points = history(world).points
    assert all(0.0 <= point.requests_per_s <= 1.3 for point in points if point.requests_per_s is not None)
    assert points[-3].requests_per_s == pytest.approx(1.0, abs=0.1)


def test_a_window_of_classes_counts_once_under_the_names_of_the_registry(world):
    world.report("node-1", classes=ClassCounts(1, 1, 30, {0: 30}))
    world.report("node-2", classes=ClassCounts(1, 1, 10, {2: 10}))
    world.wait(20.0)
    world.report("node-2", classes=UNSET)
    world.wait(60.0)
    found = history(world, "week")
    assert (found.answers, found.classes, found.counting_nodes) == ("classes", ("a", "b", "c"), 2)
    assert [point.per_answer for point in found.points if point.per_answer] == [(0.75, 0.0, 0.25)]


@pytest.mark.parametrize(
    "counts",
    [ClassCounts(1, 1, 10, {3: 10}), ClassCounts(1, 1, 10, {0: 10, 1: 10}), ClassCounts(1, 7, 10, {0: 10})],
    ids=["unknown class", "more than the answers", "unknown version"],
)
def test_impossible_class_counts_are_not_believed(world, counts):
    world.report(classes=counts)
    world.wait(30.0)
    assert history(world).counting_nodes == 0


def test_the_status_names_the_causes_of_errors_and_quotes_nothing(world):
    assert world.serving_status().error_causes is UNSET
    send_each_second(world, 3, SECRET)
    send_each_second(world, 1, InferRequest(REQUEST.inputs, version=9))
    world.wait(20.0)
    serving = world.serving_status()
    assert [(cause.reason, cause.count) for cause in serving.error_causes] == [("bad_input", 3), ("not_found", 1)]
    assert "3 errors: the input did not fit the model" in server_lines(serving)
    assert "secret" not in repr(serving)


def test_a_job_that_serves_nothing_has_no_such_history(world):
    job = world.submit(spec())
    assert "serves no model" in world.coordinator.reply("serving.history", {"job": job}).error
