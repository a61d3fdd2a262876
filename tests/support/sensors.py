"""Made-up sensors for tests: one that publishes on a real broker, and one whose clocks the test moves."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import msgspec
import paho.mqtt.client as paho

from fog_agent.shared.source_config import SensorTopics
from fog_agent.sources.base import Example, Reading
from fog_agent.sources.sensor.messages import Message
from fog_agent.sources.sensor.snapshot import SensorSnapshot
from fog_agent.sources.sensor.state import SensorState
from fog_common.wire.data.windows import Windowing
from fog_common.wire.serving.deployment import Signature, TensorSpec
from fog_learning.serving.inference.arrays import tensor_array

START = 1_773_446_400.0
"""The wall time at which a `FakeSensor` begins, which is 2026-03-14 00:00 UTC."""


def encode(payload: Any) -> bytes:
    """Return bytes and text as they are, and anything else as JSON."""
    if isinstance(payload, bytes):
        return payload
    return (payload if isinstance(payload, str) else json.dumps(payload)).encode()


class Publisher:
    def __init__(self, client: paho.Client) -> None:
        self._client = client

    def publish(self, topic: str, payload: Any, retain: bool = False) -> None:
        """Publish a message, and wait until the broker has it."""
        self._client.publish(topic, encode(payload), qos=1, retain=retain).wait_for_publish(30)


@contextmanager
def publishing(port: int) -> Iterator[Publisher]:
    """Connect to the broker on this port of the loopback interface."""
    client = paho.Client(paho.CallbackAPIVersion.VERSION2)
    client.connect("127.0.0.1", port)
    client.loop_start()
    try:
        yield Publisher(client)
    finally:
        client.disconnect()
        client.loop_stop()


def signature_of(*features: str, windows: Windowing | None = None, **fields: Any) -> Signature:
    """Return the signature of a model on windows or on rows of plain numbers."""
    shape = (-1, len(features), windows.length) if windows else (-1, len(features))
    fields = {"inputs": (TensorSpec("input", "FP64", shape),), **fields, **({"windows": windows} if windows else {})}
    return Signature(outputs=(TensorSpec("output", "FP32", (-1, 1)),), features=features, **fields)


class FakeSensor:
    """A `SensorState` without broker and threads. `now` is the monotonic time, and `offset` leads to the wall time."""

    def __init__(self, model: Signature | None = None, topic: str | tuple[str, ...] = "p/#", **keys: Any) -> None:
        self._topics = SensorTopics("plant", topic, **keys)
        self.state = SensorState(self._topics)
        self.now = 1000.0
        self.offset = START - self.now
        self.readings: list[Reading] = []
        self.examples: list[Example] = []
        if model is not None:
            self.state.set_model(model)

    def send(self, topic: str, payload: Any, after_s: float = 0.0, retain: bool = False) -> None:
        self.wait(after_s)
        self.state.receive(Message(topic, encode(payload), retain, self.now, self.now + self.offset))
        self._take()

    def wait(self, seconds: float) -> None:
        end = self.now + seconds
        while self.now < end:
            self.now = min(end, self.now + max(0.1, seconds / 1000))
            self.state.advance(self.now, self.now + self.offset)
            self._take()

    def restart(self, model: Signature, state: SensorState | None = None) -> None:
        """Go on with a new state, from what the old one would have stored."""
        stored = msgspec.msgpack.encode(self.state.snapshot(self.now, self.now + self.offset))
        self.state = state or SensorState(self._topics)
        self.state.set_model(model)
        self.state.resume(msgspec.msgpack.decode(stored, type=SensorSnapshot), self.now, self.now + self.offset)

    @property
    def values(self) -> list[dict[str, float | str]]:
        return [dict(reading.values) for reading in self.readings]

    @property
    def timed_values(self) -> list[tuple[float, dict[str, float | str]]]:
        return [(reading.time, dict(reading.values)) for reading in self.readings]

    @property
    def inputs(self) -> list[Any]:
        """The first tensor of each example, as a list and without its batch axis."""
        return [tensor_array(example.inputs[0])[0].tolist() for example in self.examples]

    @property
    def faults(self) -> dict[str, int]:
        return self.state.faults.counts

    @property
    def status(self) -> str:
        return self.state.status(self.now)[0]

    @property
    def problem(self) -> str:
        return self.state.status(self.now)[1]

    def _take(self) -> None:
        self.readings += self.state.take_readings()
        self.examples += self.state.take_examples(self.now, 100_000)
