"""A made-up plant for `fogctl demo --sensor`: pumps that publish their readings on an MQTT broker.

A pump follows a demand that swings, so its quantities move together. With a fault they no longer fit each other. Anyone
can put a pump into a mode by publishing `normal`, `fast`, `fault` or `silent` on `hall/PUMP/set`. A fast pump is healthy.
"""

from __future__ import annotations

import json
import math
import queue
import random
import threading
import time
from collections.abc import Sequence
from typing import Final, Self

from fog_common.bus.base import BrokerConfig, BusEvent, Received
from fog_common.bus.mqtt import MqttBus

READINGS_PER_S: Final = 50
MODES: Final = ("normal", "fast", "fault", "silent")
ALARM_TOPIC: Final = "hall/alarms"
MAX_CATCH_UP_S: Final = 10.0
"""After a longer stall, such as a laptop's sleep, the missed readings are skipped."""


def mode_topic(pump: str) -> str:
    return f"hall/{pump}/set"


class Pump:
    """A pump with four noisy sensors. Its fault is a clogged pipe, which gives less flow at a higher pressure."""

    def __init__(self, name: str, seed: int) -> None:
        self.name = name
        self.mode = "normal"
        self._rng = random.Random(f"{name} {seed}")
        self._phase = self._rng.uniform(0, math.tau)

    def reading(self, step: int) -> dict[str, float]:
        """Return the quantities at the given number of readings after the start."""
        angle = math.tau * step / READINGS_PER_S + self._phase
        load = 0.75 + 0.15 * math.sin(angle / 2.3) + 0.05 * math.sin(angle / 0.9)
        load += 0.5 if self.mode == "fast" else 0.0
        clogging = 0.25 if self.mode == "fault" else 0.0
        return {
            "rpm": round(self._rng.gauss(2900 * load, 20)),
            "flow": round(self._rng.gauss(120 * load * (1 - clogging), 1.0), 1),
            "pressure": round(self._rng.gauss(4 * load**2 * (1 + clogging), 0.05), 2),
            "current": round(self._rng.gauss(2 + 9 * load**3, 0.12), 2),
        }


class Plant:
    """Runs the pumps in a thread for the duration of a `with` block, and collects what is published as alarms."""

    def __init__(self, broker: BrokerConfig, pumps: Sequence[str], seed: int) -> None:
        self.alarm_messages: queue.SimpleQueue[Received] = queue.SimpleQueue()
        self._pump_by_mode_topic = {mode_topic(name): Pump(name, seed) for name in pumps}
        self._bus = MqttBus(broker, "plant", self._on_event)
        self._bus.subscribe(f"{ALARM_TOPIC}/#", *self._pump_by_mode_topic, qos=1)
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="pumps", daemon=True)

    def __enter__(self) -> Self:
        self._bus.start()
        self._thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._closed.set()
        self._thread.join()
        self._bus.close()

    def set_mode(self, pump: str, mode: str) -> None:
        self._bus.publish(mode_topic(pump), mode.encode(), qos=1)

    def _on_event(self, event: BusEvent) -> None:
        if not isinstance(event, Received):
            return
        if event.topic not in self._pump_by_mode_topic:
            self.alarm_messages.put(event)
        elif (mode := bytes(event.payload).decode(errors="replace").strip()) in MODES:
            self._pump_by_mode_topic[event.topic].mode = mode

    def _run(self) -> None:
        """Publish each reading with the time at which it was due, so that a busy machine leaves no gaps."""
        started_at = round(time.time())
        step = 0
        while not self._closed.wait(1 / READINGS_PER_S):
            due_step = int((time.time() - started_at) * READINGS_PER_S)
            if abs(due_step - step) > MAX_CATCH_UP_S * READINGS_PER_S:
                step = due_step
            while step < due_step:
                self._publish_readings(step, round(started_at + step / READINGS_PER_S, 3))
                step += 1

    def _publish_readings(self, step: int, timestamp: float) -> None:
        for pump in self._pump_by_mode_topic.values():
            if pump.mode != "silent":
                self._bus.publish(f"hall/{pump.name}", json.dumps({"ts": timestamp, **pump.reading(step)}).encode())
