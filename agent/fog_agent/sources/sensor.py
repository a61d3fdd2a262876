"""Reads a sensor from MQTT topics on a broker of the site.

The bus's thread only notes when each message arrived. The thread that calls `read` or `examples` hands the messages to
a `SensorState`, which makes all decisions.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Sequence
from typing import Final, TypeVar

from msgspec.structs import asdict

from fog_agent.shared.source_config import SensorTopics, SiteBroker
from fog_agent.sources.base import Example, MachineHealth, Reading, SensorHealth
from fog_agent.sources.sensor_filters import SensorFilters
from fog_agent.sources.sensor_messages import Message
from fog_agent.sources.sensor_payloads import MAX_PAYLOAD_BYTES
from fog_agent.sources.sensor_state import TICK_S, SensorState
from fog_common.bus.backoff import Backoff
from fog_common.bus.base import BusEvent, Connected, Disconnected, Received
from fog_common.bus.mqtt import MqttBus
from fog_common.wire.data.baselines import MachinePlace
from fog_common.wire.serving.deployment import Signature
from fog_common.wire.serving.sources import MAX_PROBLEM_CHARS, SourceHealth, SourceStatus
from fog_common.wire.text import printable

log = logging.getLogger(__name__)
T = TypeVar("T")

MAX_INBOX_BYTES: Final = 16 << 20
MESSAGE_OVERHEAD_BYTES: Final = 300
MACHINES_EVERY_S: Final = 0.5
MAX_RECONNECT_WAIT_S: Final = 3.0
BATCH_DELAY_S: Final = 0.005
"""The pause after each read from the broker. At a high rate it saves most of the switches between threads."""


class Sensor:
    """A `Source` of readings.

    Raises:
        ConfigError: A file with a password or a certificate cannot be read.
    """

    def __init__(
        self,
        name: str,
        topics: SensorTopics,
        broker: SiteBroker,
        *,
        is_one_machine: bool = False,
        by_position: bool = False,
        place: MachinePlace = MachinePlace(),
    ) -> None:
        self._name = name
        self._broker_name = topics.broker
        self._state = SensorState(topics, is_one_machine, by_position, place)
        self._filters = SensorFilters(topics.filters)
        self._status = self._state.status(time.monotonic())
        self._next_status_at = 0.0
        self._machines: dict[str, MachineHealth] = {}
        self._next_machines_at = 0.0
        self._changed = threading.Condition()
        """Guards the fields below."""
        self._inbox: list[Message | float] = []
        """The messages that wait, and among them the monotonic times at which the connection came back."""
        self._inbox_bytes = 0
        self._lost = 0
        self._received = 0
        self._is_connected = False
        self._was_connected = False
        self._is_closed = False
        self._connection_problem = ""
        backoff = Backoff(max_s=MAX_RECONNECT_WAIT_S)
        self._bus = MqttBus(broker.connection(), "fog", self._on_event, batch_delay_s=BATCH_DELAY_S, backoff=backoff)
        self._bus.subscribe(*self._filters.subscriptions)

    def start(self) -> None:
        self._bus.start()

    def read(self, timeout_s: float) -> Sequence[Reading]:
        return self._wait_for(self._state.take_readings, timeout_s)

    def examples(self, signature: Signature, timeout_s: float, limit: int) -> Sequence[Example]:
        self._state.set_model(signature)
        examples = self._wait_for(lambda: self._state.take_examples(time.monotonic(), limit), timeout_s)
        if (now := time.monotonic()) >= self._next_machines_at:
            self._next_machines_at = now + MACHINES_EVERY_S
            self._machines = self._state.machines(now)
        # A machine must be live by the time that it is answered, or its answer would be forgotten at once.
        answered = {example.details["series"]: MachineHealth("live") for example in examples if example.details}
        self._machines = self._machines | answered
        return examples

    def whole_picture(self, max_side: int, timeout_s: float) -> bytes | None:
        return None

    def health(self) -> SourceHealth:
        state: SourceStatus
        with self._changed:
            if self._connection_problem:
                state, problem = "failed", self._connection_problem
            elif not self._is_connected:
                state, problem = "connecting", f"connecting to the broker {self._broker_name}"
            else:
                state, problem = self._status
            health = SourceHealth(
                state=state,
                problem=printable(problem, MAX_PROBLEM_CHARS),
                received=self._received,
                dropped=self._state.dropped + self._lost,
                faults=self._state.faults.counts.copy(),
                last_fault=self._state.faults.last,
            )
        return SensorHealth(**asdict(health), machines=self._machines) if self._machines else health

    def close(self) -> None:
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()
        self._bus.close()

    def _wait_for(self, take: Callable[[], list[T]], timeout_s: float) -> list[T]:
        deadline = time.monotonic() + timeout_s
        while True:
            self._process_inbox()
            taken = take()
            now = time.monotonic()
            may_have_changed = self._status[0] != "live" if taken else now >= deadline
            if may_have_changed or now >= self._next_status_at:
                self._next_status_at = now + TICK_S
                self._status = self._state.status(now)
            with self._changed:
                if taken or now >= deadline or self._is_closed:
                    return taken
                if not self._inbox:
                    self._changed.wait(min(TICK_S, deadline - now))

    def _process_inbox(self) -> None:
        state = self._state
        with self._changed:
            inbox, self._inbox, self._inbox_bytes = self._inbox, [], 0
            if self._lost:
                state.on_messages_lost(self._lost)
                self._lost = 0
            is_connected = self._is_connected
            now, wall_time = time.monotonic(), time.time()
        for item in inbox:
            try:
                if isinstance(item, Message):
                    state.receive(item)
                else:
                    state.on_reconnected(item)
            except Exception as error:  # no message may end the source
                if "unreadable" not in state.faults.counts:
                    log.warning("source %s: a message caused a %s", self._name, type(error).__name__)
                state.faults.add("unreadable", f"a message could not be read ({type(error).__name__})")
        if is_connected:
            state.advance(now, wall_time)

    def _on_event(self, event: BusEvent) -> None:
        with self._changed:
            if isinstance(event, Received):
                self._add_message(event)
            elif isinstance(event, Connected):
                if self._was_connected:
                    self._inbox.append(time.monotonic())
                self._is_connected = self._was_connected = True
                self._connection_problem = self._refusal(event.refused)
            elif isinstance(event, Disconnected):
                self._is_connected = False
                reason = event.reason.replace("broker.password", "its password_file")
                self._connection_problem = reason.replace("broker.", f"brokers.{self._broker_name}.")
            else:
                self._connection_problem = self._refusal(event.filters)
            self._changed.notify()

    def _add_message(self, event: Received) -> None:
        if self._filters.is_copy(event.topic, event.payload, time.monotonic()):
            return
        self._received += 1
        payload = event.payload[: MAX_PAYLOAD_BYTES + 1]  # enough to tell that it is too large
        size = len(payload) + len(event.topic) + MESSAGE_OVERHEAD_BYTES
        if self._inbox_bytes + size > MAX_INBOX_BYTES:
            # All go at once, so that those which follow have no holes and can still fill a window.
            self._lost += len(self._inbox)
            self._inbox, self._inbox_bytes = [], 0
        self._inbox.append(Message(event.topic, payload, event.retain, time.monotonic(), time.time()))
        self._inbox_bytes += size

    def _refusal(self, filters: Sequence[str]) -> str:
        if not filters:
            return ""
        return f"the broker {self._broker_name} does not let this user read {', '.join(filters)}; check its access list"
