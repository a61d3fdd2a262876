"""Two nodes' feeds name the same machines on a real broker, and follow the roles that the test gives them."""

from __future__ import annotations

import json
import threading
import time
from contextlib import ExitStack

import numpy as np
import pytest

from fog_agent.shared.pipe_frames import StateReport, WorkerSetup
from fog_agent.shared.source_config import SensorTopics, SiteBroker, SourceConfig
from fog_agent.worker.events.feeds import Feeds
from fog_common.bus.base import BrokerConfig, Received
from fog_common.runtime.serving_events import ServedVersions
from fog_common.wire.control.messages import WorkerState
from fog_common.wire.data.windows import Windowing
from fog_learning.methods.serve.plan import Plan
from fog_learning.serving.inference.arrays import array_tensor
from fog_learning.serving.inference.messages import InferAnswer
from support.broker import TIMEOUT_S
from support.events import Listener
from support.sensors import publishing, signature_of

MODEL = signature_of("flow", windows=Windowing(4, 1))
SOURCES = {
    "placeholder": SourceConfig(mqtt=SensorTopics("plant", "hall/{machine}")),
    "key": SourceConfig(mqtt=SensorTopics("plant", "hall/a"), machine="a"),
}
EVENTS, STATUS = (f"alarms/machines/a/m/pump/{name}" for name in ("events", "status"))


class Node:
    """Its model answers 1 to everything."""

    served_versions = ServedVersions("m", 1, {1: MODEL}, loading_finished=True)

    def __init__(self, name, source, port, folder, hold_s):
        brokers = {"plant": SiteBroker("127.0.0.1", port, publish_under="alarms", discovery=True)}
        keys = {"sources": {"pump": source}, "brokers": brokers}
        setup = WorkerSetup(name, "hall", "edge", "main", BrokerConfig(), str(folder / name), "s", 1, **keys)
        self.feeds = Feeds(self, setup, "m", Plan(sources=("pump",), events="plant", hold_s=hold_s))

    def submit_request(self, request, on_reply, call_soon=None):
        ones = np.ones((request.inputs[0].shape[0], 1), np.float32)
        on_reply(InferAnswer((array_tensor(MODEL.outputs[0], ones),), 1))

    def report(self):
        return self.feeds.add_to_report(StateReport(WorkerState("s", 1, "ready")), False).state

    def take(self, role, state, meanwhile=lambda: None):
        self.feeds.set_roles({"pump": {"a": role}})
        deadline = time.monotonic() + TIMEOUT_S
        while self.report().role_states["pump"].get("a") != state:
            assert time.monotonic() < deadline, self.report()
            meanwhile()
            threading.Event().wait(0.05)


@pytest.fixture(params=SOURCES)
def site(request, broker, tmp_path):
    """pi-1 watches the machine, and pi-2 stands by with a window of its messages."""
    with ExitStack() as stack:
        listener, plant = stack.enter_context(Listener(broker.port)), stack.enter_context(publishing(broker.port))
        nodes = [Node(name, SOURCES[request.param], broker.port, tmp_path, 0.0) for name in ("pi-1", "pi-2")]

        def send():
            plant.publish("hall/a", {"flow": 1})

        nodes[1].feeds.set_roles({"pump": {"a": "stand_by"}})
        for node in nodes:
            node.feeds.start(lambda: None)
            stack.callback(node.feeds.close)
        nodes[1].take("stand_by", "standing_by", send)
        for _ in range(4):
            send()
        nodes[0].take("watch", "watching", send)
        yield listener, plant, *nodes


def published(listener, plant):
    """Return all messages so far."""
    plant.publish("marker", marker := str(time.monotonic()))
    listener.inbox.next(Received, lambda message: message.payload == marker.encode())
    return listener.messages


def test_a_handover_needs_no_new_reading_and_never_shows_the_machine_as_down(site):
    listener, plant, old, new = site
    listener.next(STATUS, node="pi-1", alive=True)
    since = len(listener.messages)
    new.take("try", "ready")
    assert not new.report().sources and old.report().sources
    assert not [each for each in published(listener, plant) if "/machines/" in each.topic and b"pi-2" in each.payload]

    new.take("watch", "watching")
    listener.next(EVENTS, node="pi-2")
    old.take("stand_by", "down")  # until it hears the machine again
    old.feeds.close()
    later = published(listener, plant)[since:]
    assert all(json.loads(each.payload)["alive"] for each in later if each.topic == STATUS)
    assert all(each.payload for each in later)  # an empty one would delete a status, or an entity of Home Assistant


def test_the_watcher_replaces_a_late_last_will_and_another_nodes_announcement(site):
    listener, plant, watcher, _ = site
    listener.next(STATUS, node="pi-1", alive=True)
    will = {"alive": False, "state": "lost", "node": "pi-9"}
    plant.publish(STATUS, will, retain=True)
    listener.next(STATUS, **will)
    assert listener.next(STATUS)["alive"]
    if watcher.report().sources[0].machines:  # its entities then follow the node's last will
        config = listener.inbox.next(Received, lambda message: "_a_m_pump_" in message.topic)
        assert b"alarms/pi-1/m/pump/status" in config.payload
