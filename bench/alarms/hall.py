"""Made-up machines on a broker of their own. They serve to count alarms and bytes, and say nothing about a model.

`python -m bench.alarms.hall PORT COUNT` runs quiet ones until it is killed.
"""

from __future__ import annotations

import json
import random
import sys
import threading
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from fog_common.bus.base import BrokerConfig, BusEvent, Received
from fog_common.bus.mqtt import MqttBus
from foglearn.fleet.broker import Broker

MODEL: Final = "pumps"
PERIOD_S: Final = 0.5
LEVELS: Final = {"current": 12.0, "flow": 90.0, "pressure": 2.3, "temperature": 55.0, "vibration": 1.4}


def reading(rng: random.Random, is_faulty: bool = False) -> dict[str, float]:
    levels = LEVELS | ({"flow": 45.0} if is_faulty else {})
    return {name: round(level * rng.gauss(1, 0.01), 3) for name, level in levels.items()}


def agent_keys(folder: Path, port: int, topics: dict[str, str]) -> dict[str, Any]:
    """Return the configuration of a node with these sources, and with a log of normal running to train on."""
    rng, log = random.Random(0), folder / f"{MODEL}.csv"
    rows = ((1.7e9 + PERIOD_S * row, *reading(rng).values()) for row in range(6000))
    log.write_text("".join(",".join(map(str, row)) + "\n" for row in (("time", *LEVELS), *rows)))
    return {
        "datasets": {MODEL: str(log)},
        "brokers": {"plant": {"host": "127.0.0.1", "port": port, "publish_under": "alarms"}},
        "sources": {name: {"mqtt": {"broker": "plant", "topic": topic}} for name, topic in topics.items()},
        "policy": {"alarms": {}, "capture": {"labellers": ["operator"]}},
    }


class Hall:
    """Publishes a reading on each topic in each period, and notes when the events of anomalies come."""

    def __init__(self, topics: Sequence[str], port: int = 0) -> None:
        self.faulty_until = dict.fromkeys(topics, 0.0)
        self.anomalies: list[tuple[float, dict[str, Any]]] = []
        self.broker = Broker.start("mosquitto", port)
        self._bus = MqttBus(BrokerConfig(self.broker.host, self.broker.port), "hall", self._on_event)
        self._bus.subscribe("alarms/machines/+/+/+/events", qos=1)
        self._bus.start()
        self._closed = threading.Event()
        threading.Thread(target=self._run, daemon=True).start()

    def close(self) -> None:
        self._closed.set()
        self._bus.close()
        self.broker.stop()

    def _on_event(self, event: BusEvent) -> None:
        if isinstance(event, Received) and (fields := json.loads(event.payload))["anomaly"]:
            self.anomalies.append((time.time(), fields))

    def _run(self) -> None:
        rng = random.Random(1)
        while not self._closed.wait(PERIOD_S - time.time() % PERIOD_S):
            for topic, until in self.faulty_until.items():
                self._bus.publish(topic, json.dumps(reading(rng, time.time() < until)).encode())


if __name__ == "__main__":
    hall = Hall([f"hall/m{index}" for index in range(int(sys.argv[2]))], int(sys.argv[1]))
    threading.Event().wait()
