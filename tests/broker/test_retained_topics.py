"""What a node retains on a site's broker goes with a forgotten machine or an ended job, and with nothing else."""

from __future__ import annotations

import json
import threading
import time
from contextlib import ExitStack
from types import SimpleNamespace

import numpy as np
import pytest

from fog_agent.daemon.node import retained_cleaner
from fog_agent.daemon.node.retained_cleaner import RetainedCleaner
from fog_agent.daemon.supervised_job import SupervisedJob
from fog_agent.shared.pipe_frames import WorkerSetup
from fog_agent.shared.source_config import SensorTopics, SiteBroker, SourceConfig
from fog_agent.sources.base import MachineHealth, SensorHealth
from fog_agent.worker.events.feeds import Feeds
from fog_common.bus.base import BrokerConfig, Received
from fog_common.runtime.serving_events import ServedVersions
from fog_common.wire.control.retained_jobs import JobEnd
from fog_common.wire.data.windows import Windowing
from fog_learning.methods.serve.plan import Plan
from fog_learning.serving.inference.arrays import array_tensor
from fog_learning.serving.inference.messages import InferAnswer
from foglearn.fleet.broker import Broker
from support.broker import TIMEOUT_S
from support.events import DETECTOR, LIVE, STATUS, Listener, answer, open_publisher, wait_for_delivery
from support.sensors import publishing, signature_of

MODEL = signature_of("flow", windows=Windowing(4, 1))
JOB = ("s", 17.5)


class Model:
    served_versions = ServedVersions("m", 1, {1: MODEL}, loading_finished=True)

    def submit_request(self, request, on_reply, call_soon=None):
        ones = np.ones((request.inputs[0].shape[0], 1), np.float32)
        on_reply(InferAnswer((array_tensor(MODEL.outputs[0], ones),), 1))


def retained(port):
    """Return what a new subscriber gets."""
    with Listener(port) as listener, publishing(port) as plant:
        plant.publish("marker", "end")
        listener.inbox.next(Received, lambda message: message.topic == "marker")
        return {each.topic: json.loads(each.payload) for each in listener.messages if each.retain}


def until(condition, meanwhile=lambda: None):
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline
        meanwhile()
        threading.Event().wait(0.05)


@pytest.mark.parametrize("is_whole_source", [False, True])
def test_a_forgotten_machine_leaves_the_broker_until_it_sends_and_is_then_missed_again(
    broker, tmp_path, is_whole_source
):
    source = SourceConfig(mqtt=SensorTopics("plant", "hall/{machine}"))
    if is_whole_source:
        source = SourceConfig(mqtt=SensorTopics("plant", "hall/scrap"), machine="scrap")
    brokers = {"plant": SiteBroker("127.0.0.1", broker.port, publish_under="alarms", discovery=True)}
    keys = {"sources": {"pump": source}, "brokers": brokers}
    setup = WorkerSetup("pi-1", "hall", "edge", "main", BrokerConfig(), str(tmp_path), "s", 1, **keys)
    (tmp_path / "jobs/s").mkdir(parents=True)
    order, status = {"" if is_whole_source else "scrap": 5.0}, "alarms/machines/scrap/m/pump/status"

    with ExitStack() as worker, publishing(broker.port) as plant:

        def restart(forgotten_at):
            worker.close()
            feeds = Feeds(Model(), setup, "m", Plan(sources=("pump",), events="plant", hold_s=0.0))
            feeds.by_source["pump"].set_forgotten(forgotten_at)
            feeds.start(lambda: None)
            worker.callback(feeds.close)
            return feeds.by_source["pump"]

        def send(*machines):
            return lambda: [plant.publish(f"hall/{name}", {"flow": 1}) for name in machines for _ in range(4)]

        def topics_of(machine):
            return [topic for topic in retained(broker.port) if machine in topic]

        def shows(topic, **fields):
            return lambda: fields.items() <= retained(broker.port).get(topic, {}).items()

        def wait_until_gone(feed):
            until(lambda: not topics_of("scrap"), send("good"))
            if is_whole_source:
                assert feed.state() is None and not feed.condition()[0].machines
            else:
                until(shows("alarms/pi-1/m/pump/status", alive=True, unsettled=False), send("good"))
                assert [*feed.condition()[0].machines] == ["good"] and not feed.state().problem
                assert len(topics_of("good")) == 3
            assert not topics_of("scrap")

        restart({})
        until(lambda: len(topics_of("scrap")) == 3, send("good", "scrap"))
        feed = restart({})
        until(shows(status, state="connecting"), send("good"))
        feed.set_forgotten(order)
        wait_until_gone(feed)
        wait_until_gone(restart(order))

        until(lambda: shows(status, alive=True)() and len(topics_of("scrap")) == 3, send("good", "scrap"))
        feed = restart(order)  # the coordinator has not heard of its return
        until(shows(status, state="connecting"), send("good"))
        wait_until_gone(restart(dict.fromkeys(order, 9.0)))


def test_a_status_is_published_when_its_answer_stops_being_provisional_or_partial(broker, tmp_path):
    publisher = open_publisher(broker.port, tmp_path, hold_s=0.0, names_machines=True, clock=lambda: 0.0)
    health = SensorHealth(state="live", machines={"saw": MachineHealth("live")})
    with ExitStack() as stack:
        stack.callback(publisher.close)
        publisher.start()
        for number, flags in enumerate((["provisional", "partial"], ["provisional"], [], ["partial"])):
            fields = {"series": "saw", "anomaly": False, **dict.fromkeys(flags, True)}
            publisher.add([answer(number)._replace(fields=fields, machine="saw")])

            def shown():
                statuses = retained(broker.port).values()
                return [[name for name in ("provisional", "partial") if name in each] for each in statuses]

            until(lambda flags=flags: shown() == [flags] * 2, lambda: publisher.set_status(health, None, 3, DETECTOR))


def publish_and_stop(port, folder, job=JOB, **options):
    publisher = open_publisher(port, folder, discovery=True, job=job, **options)
    publisher.start()
    wait_for_delivery(publisher, lambda delivery: delivery.connected)
    health = SensorHealth(state="live", machines=dict.fromkeys(("saw", "drill"), MachineHealth("live")))
    publisher.set_status(health if options else LIVE, None, 3, DETECTOR)
    publisher.close()


@pytest.fixture
def clean(broker, tmp_path, monkeypatch):
    """Tell a new daemon's cleaner of the jobs, and return its thread."""
    for name, seconds in {"GRACE_S": 0.0, "RETRY_S": 0.05, "LISTEN_S": 0.5}.items():
        monkeypatch.setattr(retained_cleaner, name, seconds)

    def follow(ends, supervised=()):
        brokers = {"plant": SiteBroker("127.0.0.1", broker.port, publish_under="hall/alarms")}
        earlier = {*threading.enumerate()}
        RetainedCleaner("pi-1", brokers, tmp_path).follow([JobEnd(*each) for each in ends], supervised)
        return [each for each in {*threading.enumerate()} - earlier if each.name == "retained"]

    return follow


def finish(threads):
    for thread in threads:
        thread.join(TIMEOUT_S)
        assert not thread.is_alive()


def test_entities_stay_until_their_own_job_has_ended_and_no_other_goes_on_with_them(broker, tmp_path, clean):
    publish_and_stop(broker.port, tmp_path)
    before = retained(broker.port)
    assert len(before) == 4 and before[STATUS]["state"] == "stopped"
    method = {"sources": ["pump"], "events": "plant"}
    successor = SimpleNamespace(spec={"method": method}, deployment=SimpleNamespace(model="pump-watch"))
    for ends, supervised in [
        ([("s", 3.0), ("other", 17.5)], []),
        ([JOB], [SupervisedJob("s", None, submitted_at=17.5, running=True)]),
        ([JOB], [SupervisedJob("next", successor)]),
    ]:
        finish(clean(ends, supervised))
    publish_and_stop(broker.port, tmp_path, ("next", 20.0))
    finish(clean([JOB]))
    assert retained(broker.port).keys() == before.keys()
    finish(clean([JOB, ("next", 20.0)]))
    assert not retained(broker.port) and not [*tmp_path.rglob("pump.json")]


def test_a_machine_that_another_node_has_taken_over_keeps_its_entities(broker, tmp_path, clean):
    publish_and_stop(broker.port, tmp_path, names_machines=True)
    with publishing(broker.port) as plant:
        plant.publish(status := "hall/alarms/machines/saw/pump-watch/pump/status", {"node": "pi-2"}, retain=True)
        until(lambda: retained(broker.port)[status] == {"node": "pi-2"})
    before = retained(broker.port)
    finish(clean([JOB]))
    assert len(before) == 12 and {*retained(broker.port)} == {topic for topic in before if "saw" in topic}


def test_the_topics_are_cleared_once_the_broker_is_back(broker, tmp_path, clean):
    publish_and_stop(broker.port, tmp_path)
    broker.kill()
    threads = clean([JOB])
    assert [*tmp_path.rglob("pump.json")]
    with Broker.start("mosquitto", broker.port):
        finish(threads)
    assert not [*tmp_path.rglob("pump.json")]
