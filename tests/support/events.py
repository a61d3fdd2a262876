"""Makes answers and publishers of events for tests, and listens to what they publish."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

from fog_agent.shared.source_config import SiteBroker
from fog_agent.worker.events.publisher import Answer, EventPublisher
from fog_common.bus.base import BrokerConfig, Connected, Received
from fog_common.bus.mqtt import MqttBus
from fog_common.wire.data.anomalies import ANOMALY_OUTPUT, SCORE_OUTPUT
from fog_common.wire.serving.deployment import Signature, TensorSpec
from fog_common.wire.serving.sources import EventDelivery, SourceHealth
from support.broker import TIMEOUT_S, Inbox

EVENTS = "hall/alarms/pi-1/pump-watch/pump/events"
STATUS = "hall/alarms/pi-1/pump-watch/pump/status"
LIVE = SourceHealth(state="live")
_INPUTS = (TensorSpec("x", "FP32", (-1, 3)),)
DETECTOR = Signature(_INPUTS, (TensorSpec(SCORE_OUTPUT, "FP64", (-1,)), TensorSpec(ANOMALY_OUTPUT, "BOOL", (-1,))))
CLASSIFIER = Signature(_INPUTS, (TensorSpec("y", "FP32", (-1, 2)),), classes=("good", "bent"))
REGRESSOR = Signature(_INPUTS, (TensorSpec("y", "FP32", (-1, 1)),))


def answer(number: int, anomaly: bool = False, time: float | None = None) -> Answer:
    """Return a detector's answer with the id `a-NUMBER`. By default, there is one each second."""
    time = 1_700_000_000.0 + number if time is None else time
    return Answer(f"a-{number}", time, float(number), 3, {"anomaly": anomaly, "score": 2.5 if anomaly else 0.5})


def open_publisher(
    port: int, state_dir: Path, hold_s: float | None = None, discovery: bool = False, **options: Any
) -> EventPublisher:
    broker = SiteBroker("127.0.0.1", port, publish_under="hall/alarms", discovery=discovery)
    names = {"fleet": "works", "node": "pi-1", "model": "pump-watch", "source": "pump"}
    return EventPublisher("plant", broker, state_dir=state_dir, hold_s=hold_s, **names | options)


def wait_for_delivery(publisher: EventPublisher, condition: Callable[[EventDelivery], object]) -> EventDelivery:
    for _ in range(int(TIMEOUT_S / 0.01)):
        if condition(delivery := publisher.delivery()):
            return delivery
        threading.Event().wait(0.01)
    raise AssertionError(f"the condition was not met: {publisher.delivery()}")


class Listener:
    """A subscriber to all topics of a broker on loopback."""

    def __init__(self, port: int) -> None:
        self.inbox = Inbox()
        self.bus = MqttBus(BrokerConfig(port=port), "listener", self.inbox)
        self.bus.subscribe("#", qos=1)
        self.bus.start()
        self.inbox.next(Connected)

    def next(self, topic: str, **fields: object) -> Any:
        """Wait for the next JSON on the topic that has these fields, and return it."""

        def matches(message: Received) -> bool:
            return message.topic == topic and fields.items() <= json.loads(message.payload).items()

        return json.loads(self.inbox.next(Received, matches).payload)

    @property
    def messages(self) -> list[Received]:
        """The messages up to the last one that was waited for."""
        return [event for event in self.inbox.seen if isinstance(event, Received)]

    def seen(self, topic: str) -> list[Any]:
        return [json.loads(message.payload) for message in self.messages if message.topic == topic]

    def __enter__(self) -> Listener:
        return self

    def __exit__(self, *error: object) -> None:
        self.bus.close()
