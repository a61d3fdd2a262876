"""A sealed fleet serves a model from a folder into which a camera drops photos, with all that serving has."""

from __future__ import annotations

import contextlib
import json
import time
from datetime import datetime
from io import BytesIO
from itertools import count
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from fog_common.bus.base import BrokerConfig, Connected, Received
from fog_common.bus.mqtt import MqttBus
from fog_common.wire.api.requests import ListMachines, ReadJob, ReadLoops
from fog_testkit.wiretap import Wiretap
from foglearn import connection
from foglearn.fleet.local_fleet import LocalFleet
from foglearn.job_polling import poll
from support.broker import Inbox, broker
from support.echo_server import fetch
from support.message_servers import message_server

__all__ = ["broker"]

COLOURS = {"red": (200, 30, 30), "green": (30, 200, 30), "blue": (30, 30, 200)}
TRAINING = {
    "method": {"name": "fedavg", "local_steps": 30},
    "model": {"name": "mlp", "hidden": [16], "classes": 2, "input_shape": [3, 8, 8]},
    "data": {"name": "parts", "local": True, "image": {"size": 8}},
    "train": {"rounds": 3, "lr": 0.05},
    "evaluation": {"where": "federated"},
}
TOPIC = "alarms/agent-1/parts/gate"


class Gate:
    """The camera at a gate, and a subscriber to what the model says about its photos."""

    def __init__(self, folder: Path, inbox: Inbox):
        self.folder = folder
        self._inbox = inbox
        self._numbers = count()
        self._rng = np.random.default_rng(0)

    def photograph(self, colour: str, folder: Path | None = None) -> Path:
        path = (folder or self.folder) / f"{colour}-{next(self._numbers)}.png"
        path.parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray((self._rng.integers(-25, 25, (24, 32, 3)) + COLOURS[colour]).astype(np.uint8)).save(path)
        return path

    def events_for(self, colour: str, photos: int = 1) -> list[dict]:
        names = {self.photograph(colour).name for _ in range(photos)}
        return [self._next("events", lambda event: event["file"] in names) for _ in names]

    def event_of(self, photo: Path) -> dict:
        return self._next("events", lambda event: event["file"] == photo.name)

    def wait_for_state(self, state: str) -> dict:
        return self._next("status", lambda status: status["state"] == state)

    def _next(self, kind: str, condition) -> dict:
        def matches(message: Received) -> bool:
            return message.topic == f"{TOPIC}/{kind}" and condition(json.loads(message.payload))

        return json.loads(self._inbox.next(Received, matches).payload)


@contextlib.contextmanager
def wiretap(fleet: LocalFleet):
    """Collect all that crosses the fleet's broker, with the heartbeats expanded."""
    inbox, tap, traffic = Inbox(), Wiretap(), bytearray()
    with contextlib.closing(MqttBus(fleet.broker_config, "tap", inbox)) as bus:
        bus.subscribe("#")
        bus.start()
        inbox.next(Connected)
        yield traffic
        bus.publish("end", b"end")
        inbox.next(Received, lambda message: message.topic == "end")
    traffic += b"".join(tap.expand(each.topic, each.payload) for each in inbox.seen if isinstance(each, Received))


@pytest.mark.slow
def test_a_source_is_labelled_retrained_rolled_out_and_goes_on_alone_after_a_power_cut(tmp_path: Path, broker):
    inbox = Inbox()
    gate = Gate(tmp_path / "gate", inbox)
    gate.folder.mkdir()
    for colour in ["red", "green"] * 30:
        gate.photograph(colour, tmp_path / "parts" / colour)
    options = {
        "datasets": {"parts": str(tmp_path / "parts")},
        "sources": {"gate": {"folder": str(gate.folder)}},
        "brokers": {"plant": {"host": broker.host, "port": broker.port, "publish_under": "alarms"}},
        "policy": {"capture": {"models": ["parts"], "rows_per_minute": 100_000}},
    }
    subscriber = MqttBus(BrokerConfig(broker.host, broker.port), "watcher", inbox)
    with (
        contextlib.closing(subscriber),
        message_server() as phone,
        LocalFleet(tmp_path / "fleet", 1, broker="mosquitto", sealed=True, start_agents=False) as fleet,
    ):
        subscriber.subscribe("#", qos=1)
        subscriber.start()
        inbox.next(Connected)
        fleet.start_agent("cloud-1")
        fleet.start_agent("agent-1", **options)
        with fleet.client(120.0) as client, wiretap(fleet) as traffic:
            fleet.wait_for_nodes(client, 2)
            api = connection.Fleet(client, contextlib.ExitStack())
            api.submit(TRAINING, name="parts").wait()
            with pytest.warns(UserWarning, match="agent-1: withholds its alarms"):
                api.serve("parts", sources="gate", events="plant", alarm="red")
            gate.wait_for_state("live")

            (event,) = gate.events_for("red")
            assert (event["class"], event["node"], event["source"], event["version"]) == ("red", "agent-1", "gate", 1)
            (node,) = client.ask(ReadJob("serve-parts")).serving.nodes
            photo = (gate.folder / event["file"]).read_bytes()
            _, answer = fetch(node.url, "/v2/models/parts/infer/flat", photo)
            assert (answer["class"], answer["node"]) == ("red", "agent-1")
            assert answer["probability"] == pytest.approx(event["probability"], abs=1e-5)
            assert datetime.fromisoformat(answer["time"]).timestamp() == pytest.approx(time.time(), abs=3600)

            # Blue parts appear. People label them, by the ids of their events, with the class that the model denies.
            events = gate.events_for("blue", 400)
            (wrong_class,) = {event["class"] for event in events}
            (right_class,) = {"red", "green"} - {wrong_class}
            labels = [{"id": event["id"], "label": right_class} for event in events]
            _, reply = fetch(node.url, "/v2/models/parts/feedback", json.dumps(labels))
            assert sum(result["status"] == 200 for result in reply["results"]) == 400
            loop = {"model": "parts", "job": TRAINING, "trigger": {"labels": 100}, "gate": {"promote": "auto"}}
            api.start_loop(loop)
            loops = poll(
                client, ReadLoops("parts"), lambda reply: any(cycle.ended_at for cycle in reply.loops[0].cycles)
            )
            assert loops.loops[0].cycles[0].phase == "promoted", loops
            (event,) = gate.events_for("blue")
            assert (event["class"], event["version"]) == (right_class, 2)

            status = poll(
                client, ReadJob("serve-parts"), lambda job: job.serving.nodes[0].sources[0].events.sent == 402
            )
            (node,) = status.serving.nodes
            assert (node.sources[0].state, node.sources[0].answers) == ("live", 402)
            assert node.drift is not None
            assert [machine.state for machine in api.alarms.machines()] == ["withheld"] and not api.alarms.list("all")
        assert b"Heartbeat" in traffic and not any(word in traffic for word in (b"AlarmRe", b"evidence"))
        assert not (fleet.folder / "agent-1" / "alarms").exists()

        fleet.kill("coordinator")
        fleet.broker.kill()
        fleet.kill("agent-1")
        assert gate.wait_for_state("lost")["alive"] is False
        options["policy"] = {"alarms": {}, "capture": {"labellers": ["operator"]}}
        missed = gate.photograph("green")
        fleet.start_agent("agent-1", **options)
        assert gate.event_of(missed)["class"] == "green"
        (event,) = gate.events_for("green")
        assert (event["class"], event["version"]) == ("green", 2)

        # With consent, an alarm from the time without the fleet arrives later, with its own time and its photo.
        before = time.time()
        (event,) = gate.events_for("red")
        after = time.time()
        fleet.restart_broker()
        with wiretap(fleet) as traffic, fleet.client(120.0) as client:
            fleet.start_coordinator(notify=[f"json://{phone.host}"])
            next(post for post in iter(phone.take, None) if post.body["message"].startswith("red."))
            alarms = connection.Fleet(client, contextlib.ExitStack()).alarms
            (alarm,) = (alarm for alarm in alarms.list() if alarm.kind == "class")
            assert alarm.machine == "agent-1/gate" and before - 1 <= alarm.started_at <= after + 1
            poll(client, ListMachines(), lambda reply: reply.machines[0].state == "alarm")
            (photo,) = alarms.evidence(alarm.number).photos
            assert (
                event["file"] in photo.caption
                and np.asarray(Image.open(BytesIO(photo.jpeg))).mean((0, 1)).argmax() == 0
            )
            alarms.silence("gate", seconds=3600)
            poll(client, ListMachines(), lambda reply: not reply.machines[0].settings_pending)
            assert gate.events_for("red")[0]["silenced"]
            alarms.erase_evidence(alarm.number)
            assert "erased" in alarms.evidence(alarm.number).problem
            assert not alarms.close(alarm.number, "fault", fault="paint").open
        assert b"AlarmReport" in traffic and event["file"].encode() not in traffic and photo.jpeg[-40:] not in traffic
    topics = {message.topic for message in inbox.seen if isinstance(message, Received)}
    assert topics == {f"{TOPIC}/events", f"{TOPIC}/status"}
