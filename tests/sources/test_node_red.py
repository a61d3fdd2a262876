"""A real Node-RED runs the example flow on the events of a real publisher. FOGLEARN_NODE_RED names its program."""

from __future__ import annotations

import json
import os
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from fog_common.system.ports import free_port
from fog_common.wire.serving.sources import SourceHealth
from foglearn.fleet.broker import Broker
from support.events import CLASSIFIER, DETECTOR, EVENTS, LIVE, Listener, answer, open_publisher
from support.moving_machine import TOPIC, moving_machine
from support.source import ROOT

SIGNAL = "test/signal"
NEW_EVENTS = "test/new-events"


def observed_flow(port: int, topic: str) -> list[dict]:
    """Return the example for the broker on this port, with its two outputs published on it."""
    nodes = {node["id"]: node for node in json.loads((ROOT / "examples/node-red/flow.json").read_text())}
    nodes["foglearn-broker"]["port"] = str(port)
    nodes["foglearn-in"]["topic"] = topic or nodes["foglearn-in"]["topic"]
    output = {"type": "mqtt out", "broker": "foglearn-broker", "qos": "1"}
    nodes["foglearn-events"] |= output | {"topic": NEW_EVENTS}
    whole_message = {"t": "set", "p": "payload", "pt": "msg", "to": '{"code": payload, "signal": signal}'}
    nodes["foglearn-plc"] |= {"type": "change", "rules": [whole_message | {"tot": "jsonata"}], "wires": [["test-out"]]}
    return [*nodes.values(), {"id": "test-out", "z": "foglearn-alarm", "topic": SIGNAL, "wires": []} | output]


@pytest.fixture
def node_red(request: pytest.FixtureRequest, broker: Broker, tmp_path: Path) -> Iterator[None]:
    program = os.environ.get("FOGLEARN_NODE_RED")
    if not program:
        pytest.skip("FOGLEARN_NODE_RED does not name the program node-red")
    settings = {
        "uiHost": "127.0.0.1",
        "uiPort": free_port(),
        "httpAdminRoot": False,
        "flowFile": "flow.json",
        "credentialSecret": False,
        "telemetry": {"enabled": False, "updateNotification": False},
        "externalModules": {"autoInstall": False, "palette": {"allowInstall": False}},
    }
    (tmp_path / "settings.js").write_text(f"module.exports = {json.dumps(settings)};")
    (tmp_path / "flow.json").write_text(json.dumps(observed_flow(broker.port, getattr(request, "param", ""))))
    command = [program, "--no-telemetry", "--userDir", str(tmp_path), "--settings", str(tmp_path / "settings.js")]
    with subprocess.Popen(command, stdin=subprocess.DEVNULL) as process:
        try:
            yield
        finally:
            process.kill()


@pytest.mark.usefixtures("node_red")
def test_the_example_flow_gives_a_fail_safe_signal(broker: Broker, tmp_path: Path) -> None:
    publisher = open_publisher(broker.port, tmp_path / "state")
    with Listener(broker.port) as listener:
        try:
            assert listener.next(SIGNAL) == {"code": 0, "signal": "unknown"}

            # An alarm of an hour ago has waited on disk.
            publisher.add([answer(1, anomaly=True, time=time.time() - 3600), answer(2, time=time.time())])
            publisher.set_status(LIVE, None, 3, DETECTOR)
            publisher.start()
            listener.next(SIGNAL, signal="ok", code=1)
            publisher.add([answer(3, time=time.time())])
            repeated = listener.next(NEW_EVENTS, id="a-3")
            assert "alarm" not in [message["signal"] for message in listener.seen(SIGNAL)]

            # The status never shows this anomaly, because it is over within one batch.
            listener.bus.publish(EVENTS, json.dumps(repeated).encode(), qos=1)
            listener.bus.publish(EVENTS, b"not JSON", qos=1)
            listener.inbox.payloads_before(b"not JSON")
            publisher.add([answer(4, anomaly=True, time=time.time()), answer(5, time=time.time())])
            listener.next(SIGNAL, signal="alarm", code=2)
            listener.next(SIGNAL, signal="ok")
            passed = [event["id"] for event in listener.seen(NEW_EVENTS)]
            assert passed[-3:] == ["a-3", "a-4", "a-5"]
            assert passed.count("a-3") == 1
            assert "a-1" not in passed

            publisher.set_status(SourceHealth(state="silent", problem="no reading"), None, 3, DETECTOR)
            listener.next(SIGNAL, signal="unknown")

            publisher.set_status(LIVE, None, 4, CLASSIFIER)
            for number, name, signal in ((6, "good", "ok"), (7, "bent", "alarm")):
                fields = {"class": name, "probability": 0.9}
                publisher.add([answer(number, time=time.time())._replace(fields=fields)])
                listener.next(SIGNAL, signal=signal)

            # A good series that answered last does not hide a bad one. These events are too old to count.
            publisher.set_status(SourceHealth(state="silent", problem="no reading"), None, 4, CLASSIFIER)
            listener.next(SIGNAL, signal="unknown")
            publisher.add([answer(8)._replace(fields={"series": name, "class": name}) for name in ("bent", "good")])
            publisher.set_status(LIVE, None, 4, CLASSIFIER)
            listener.next(SIGNAL, signal="alarm")
        finally:
            publisher.close()
        listener.next(SIGNAL, signal="unknown")


@pytest.mark.usefixtures("node_red")
@pytest.mark.parametrize("node_red", [f"{TOPIC}/+"], indirect=True)
def test_the_example_flow_follows_a_machine_to_another_node(broker: Broker, tmp_path: Path) -> None:
    with Listener(broker.port) as listener, moving_machine(broker.port, tmp_path) as machine:
        listener.next(SIGNAL, signal="unknown")
        machine.answer(False)
        listener.next(SIGNAL, signal="ok")
        machine.move()
        machine.answer(True)
        listener.next(SIGNAL, signal="alarm")
        machine.answer(False)
        listener.next(SIGNAL, signal="ok")
        machine.publish_late_will()
        listener.next(f"{TOPIC}/status", state="lost")
        listener.next(f"{TOPIC}/status", node="pi-2", alive=True)
        listener.next(SIGNAL, signal="ok")
