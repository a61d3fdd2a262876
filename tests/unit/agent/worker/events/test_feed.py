"""A feed between a scripted source, a scripted model and a publisher that only collects."""

from __future__ import annotations

import queue
from contextlib import contextmanager

import numpy as np
import pytest
from msgspec.structs import replace

from fog_agent.shared.captured_rows import request_and_row
from fog_agent.sources.base import Example
from fog_agent.worker.events.feed import Feed, Throughput
from fog_agent.worker.events.status import condition_of
from fog_common.errors import ConfigError
from fog_common.runtime.serving_events import ServedVersions
from fog_common.wire.serving.deployment import Signature, TensorSpec
from fog_common.wire.serving.sources import EventDelivery, SourceHealth
from fog_learning.methods.serve.plan import Plan
from fog_learning.serving.inference.arrays import array_tensor, tensor_array
from fog_learning.serving.inference.messages import InferAnswer, InferRefusal
from fogctl.show.source_states import source_notes
from support.cameras import image_signature
from support.events import DETECTOR

INPUT = TensorSpec("input", "FP32", (-1, 1))
OUTPUT = TensorSpec("scores", "FP32", (-1, 2))
SIGNATURE = Signature((INPUT,), (OUTPUT,), classes=("cold", "hot"), features=("heat",), probabilities=True)
WAIT_S = 30


class ScriptedSource:
    def __init__(self):
        self.values = queue.SimpleQueue()
        self.is_closed = False

    def start(self):
        pass

    def examples(self, signature, timeout_s, limit):
        try:
            value = self.values.get(timeout=0.01)
        except queue.Empty:
            return []
        if isinstance(value, Exception):
            raise value
        return [
            Example(100.0 + heat, 0.0, (array_tensor(INPUT, np.array([[heat]], np.float32)),), {"series": "a"})
            for heat in np.atleast_1d(value).tolist()
        ]

    def health(self):
        return SourceHealth(state="live", faults={"broken_json": 2})

    def close(self):
        self.is_closed = True


class HeatModel:
    """Gives its input as the probability of `hot`, is too slow for a negative one, and refuses one above 1."""

    def __init__(self):
        self.served_versions = ServedVersions("oven", 3, {3: SIGNATURE}, loading_finished=True)
        self.request_ids = []

    def submit_request(self, request, on_reply, call_soon=None):
        self.request_ids.append(request.id)
        heat = tensor_array(request.inputs[0])
        if heat.min() < 0:
            on_reply(InferRefusal("deadline", "too slow"))
        elif heat.max() > 1:
            on_reply(InferRefusal("bad_input", "too hot"))
        else:
            on_reply(InferAnswer((array_tensor(OUTPUT, np.hstack([1 - heat, heat])),), 3))


class Collector:
    def __init__(self):
        self.answers = queue.SimpleQueue()
        self.statuses = queue.SimpleQueue()
        self.is_closed = False

    def start(self):
        pass

    def set_forgotten(self, machines):
        pass

    def set_roles(self, roles):
        pass

    def add(self, answers, settings):
        for answer in answers:
            self.answers.put(answer)

    def set_status(self, health, model_problem, version, signature, tried):
        self.statuses.put((health, model_problem))
        return 0.0

    def status_where(self, condition):
        for _ in range(2 * WAIT_S):
            if condition(*(status := self.statuses.get(timeout=WAIT_S))):
                return status
        raise AssertionError(status)

    def delivery(self):
        return EventDelivery(broker="plant", topic="hall/alarms")

    def close(self):
        self.is_closed = True


@contextmanager
def running_feed(make_source, model=None, kind="mqtt", **options):
    collector = Collector()
    feed = Feed("oven-1", kind, Plan(), model or HeatModel(), make_source, lambda: collector, **options)
    feed.start()
    try:
        yield feed, collector
    finally:
        feed.close()


def test_readings_wait_out_a_load_that_outlasts_their_deadline():
    class SwappingModel(HeatModel):
        def submit_request(self, request, on_reply, call_soon=None):
            is_loaded = len(self.request_ids) >= 2
            self.served_versions = replace(self.served_versions, loading_finished=is_loaded)
            super().submit_request(request, on_reply if is_loaded else lambda _: on_reply(InferRefusal("deadline", "")))

    source = ScriptedSource()
    with running_feed(lambda: source, SwappingModel()) as (feed, collector):
        source.values.put(0.25)
        assert collector.answers.get(timeout=WAIT_S).time == 100.25
    assert "model_deadline" not in feed.state().faults


def test_each_example_becomes_an_event_with_the_id_of_its_request():
    source, model = ScriptedSource(), HeatModel()
    with running_feed(lambda: source, model) as (feed, collector):
        source.values.put(0.25)
        source.values.put(1.0)
        answers = [collector.answers.get(timeout=WAIT_S) for _ in range(2)]
    feed.join(WAIT_S)
    assert [(answer.time, answer.version, answer.fields) for answer in answers] == [
        (100.25, 3, {"series": "a", "class": "cold", "probability": 0.75}),
        (101.0, 3, {"series": "a", "class": "hot", "probability": 1.0}),
    ]
    assert [answer.id for answer in answers] == model.request_ids
    assert len(set(model.request_ids)) == 2
    assert feed.state().answers == 2
    assert source.is_closed and collector.is_closed


def test_the_examples_of_a_fast_sensor_share_a_request_and_their_ids_name_the_row():
    source, model = ScriptedSource(), HeatModel()
    with running_feed(lambda: source, model) as (_, collector):
        source.values.put([0.25, 1.0, 0.0])
        answers = [collector.answers.get(timeout=WAIT_S) for _ in range(3)]
    (request_id,) = model.request_ids
    assert [request_and_row(answer.id) for answer in answers] == [(request_id, row) for row in range(3)]
    assert [(answer.time, answer.fields["class"]) for answer in answers] == [
        (100.25, "cold"),
        (101, "hot"),
        (100, "cold"),
    ]


def test_a_bad_reading_does_not_cost_the_others_of_its_request_their_answers():
    source = ScriptedSource()
    with running_feed(lambda: source) as (feed, collector):
        source.values.put([0.25, 7.0, 1.0])
        assert [collector.answers.get(timeout=WAIT_S).time for _ in range(2)] == [100.25, 101.0]
        assert feed.state().faults["model_bad_input"] == 1


def test_a_model_that_gives_no_answer_is_named_until_it_answers_again(monkeypatch):
    monkeypatch.setattr("fog_agent.worker.events.feed.FAILING_AFTER_S", 0.0)
    source = ScriptedSource()
    with running_feed(lambda: source) as (feed, collector):
        source.values.put(-1.0)
        _, problem = collector.status_where(lambda health, problem: problem)
        assert problem == "the model gave no answer: too slow"
        assert (feed.state().state, feed.state().problem) == ("failed", problem)
        source.values.put(1.0)
        collector.answers.get(timeout=WAIT_S)
        assert feed.state().state == "live"
        assert feed.state().faults == {"broken_json": 2, "model_deadline": 1}


@pytest.mark.parametrize(
    ("has_failed", "expected"),
    [(False, ("connecting", "the model is starting")), (True, ("no_model", "the model is not loaded"))],
)
def test_the_status_says_no_model_only_once_loading_has_failed(has_failed, expected):
    model = HeatModel()
    model.served_versions = ServedVersions(loading_finished=has_failed)
    with running_feed(ScriptedSource, model) as (_, collector):
        assert condition_of(*collector.statuses.get(timeout=WAIT_S), None)[:2] == expected


def test_a_camera_is_not_read_for_a_model_that_takes_no_images():
    source, model = ScriptedSource(), HeatModel()
    source.values.put(1.0)
    with running_feed(lambda: source, model, kind="rtsp") as (feed, collector):
        _, problem = collector.statuses.get(timeout=WAIT_S)
    feed.join(WAIT_S)
    assert problem.startswith("oven-1 gives images, but the model takes none")
    assert feed.state().state == "failed"
    assert model.request_ids == []


def test_a_source_that_cannot_be_opened_is_named_in_the_status():
    def make_source():
        raise ConfigError("sources.oven-1.password_file: no such file")

    with running_feed(make_source) as (feed, collector):
        health, _ = collector.statuses.get(timeout=WAIT_S)
        assert (health.state, health.problem) == ("failed", "sources.oven-1.password_file: no such file")
        assert feed.state().problem == health.problem


def test_an_unexpected_error_ends_nothing_and_its_text_is_not_logged(caplog):
    source = ScriptedSource()
    with running_feed(lambda: source) as (_, collector):
        source.values.put(RuntimeError("secret"))
        source.values.put(1.0)
        assert collector.answers.get(timeout=WAIT_S).fields["class"] == "hot"
    assert "RuntimeError" in caplog.text
    assert "secret" not in caplog.text


def test_the_rate_follows_the_recent_answers_and_is_zero_once_they_stop():
    throughput = Throughput()
    for number in range(100):
        throughput.add(number / 5, 1, lag_s=0.1234)
    assert (throughput.rate(20.0), throughput.lag_s(20.0)) == (5.0, 0.12)
    for number in range(30):
        throughput.add(20.0 + number, 40, lag_s=0.1)
    assert throughput.rate(50.0) == 40.0
    assert throughput.rate(100.0) == 0.0


def test_an_idle_source_has_no_lag():
    throughput = Throughput()
    assert throughput.lag_s(0.0) is None
    for second in range(260):
        throughput.add(float(second), 1, lag_s=float(second))
    assert throughput.lag_s(261.0) == 260.0
    assert throughput.lag_s(300.0) is None


def test_a_slow_source_keeps_its_rate_between_answers():
    throughput = Throughput()
    for number in range(5):
        throughput.add(600.0 * number, 1, lag_s=0.0)
    assert throughput.rate(2900.0) == 0.0017


def test_a_single_refusal_is_counted_but_leaves_the_source_live(monkeypatch):
    monkeypatch.setattr("fog_agent.worker.events.feed.FAILING_AFTER_S", 3600.0)
    source = ScriptedSource()
    with running_feed(lambda: source) as (feed, collector):
        source.values.put(-1.0)
        _, problem = collector.status_where(lambda health, problem: "model_deadline" in feed.state().faults)
        assert (problem, feed.state().state) == (None, "live")


def test_an_example_that_cannot_be_decoded_becomes_a_warning_without_a_request():
    source, model = ScriptedSource(), HeatModel()
    waiting, scripted = [Example(1, 0, (), {"file": "a.jpg"}, problem="it is empty")], source.examples
    source.examples = lambda *arguments: [waiting.pop()] if waiting else scripted(*arguments)
    model.served_versions = ServedVersions("oven", 3, {3: image_signature()})
    with running_feed(lambda: source, model, "folder") as (_, collector):
        event = collector.answers.get(timeout=WAIT_S)
    assert (event.fields, event.is_blind, model.request_ids) == ({"file": "a.jpg", "warning": "it is empty"}, True, [])


class PartSource(ScriptedSource):
    def examples(self, *arguments):
        return [each._replace(details={}, part=int(each.time - 100)) for each in super().examples(*arguments)]


class AlarmingModel:
    """Finds an anomaly in each photo, after it has refused some requests."""

    def __init__(self, refusals=0):
        signature = replace(image_signature(), outputs=DETECTOR.outputs, classes=())
        self.served_versions = ServedVersions("belt", 3, {3: signature})
        self.refusals = [InferRefusal("deadline", "too slow")] * refusals

    def submit_request(self, request, on_reply, call_soon=None):
        outputs = tuple(map(array_tensor, DETECTOR.outputs, (np.array([2.0]), np.array([True]))))
        on_reply(self.refusals.pop() if self.refusals else InferAnswer(outputs, 3))


@pytest.mark.parametrize(
    ("refusals", "fields"),
    [(2, {"score": 2.0, "anomaly": True}), (9, {"warning": "the model gave no answer: too slow"})],
)
def test_a_part_gets_an_event_even_from_a_busy_model(monkeypatch, refusals, fields):
    monkeypatch.setattr("fog_agent.worker.events.feed.RETRY_S", 0.0)
    source = PartSource()
    with running_feed(lambda: source, AlarmingModel(refusals), "rtsp") as (_, collector):
        source.values.put(7)
        answer = collector.answers.get(timeout=WAIT_S)
    assert (answer.part, answer.fields) == (7, fields)


@pytest.mark.parametrize("reports_alarms", [True, False])
def test_the_site_always_hears_that_a_camera_may_have_moved_and_the_coordinator_with_consent(reports_alarms):
    source = PartSource()
    with running_feed(lambda: source, AlarmingModel(), "rtsp", reports_alarms=reports_alarms) as (feed, collector):
        source.values.put(range(1, 11))
        collector.status_where(lambda health, _: health.state == "live" and "may have moved" in health.problem)
        assert ("may have moved" in "".join(source_notes(feed.state()))) == reports_alarms


@pytest.mark.parametrize(
    ("reports_counts", "notes"), [(True, ["oven-1 was unchanged in 50% of its answered frames"]), (False, [])]
)
def test_skipped_frames_are_reported_unless_counts_are_withheld(reports_counts, notes):
    source = ScriptedSource()
    source.health = lambda: SourceHealth(state="live", skipped=1)
    with running_feed(lambda: source, reports_counts=reports_counts) as (feed, collector):
        source.values.put([0.25, 1.0])
        collector.answers.get(timeout=WAIT_S)
        assert list(source_notes(replace(feed.state(), events=None))) == notes
