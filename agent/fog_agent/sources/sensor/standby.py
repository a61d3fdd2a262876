"""Keeps the latest messages of the machines that another node watches, without parsing them. Does no I/O.

They fill the short window at once if this node takes a machine over.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection
from math import inf
from typing import Final

from fog_agent.shared.source_config import SensorTopics
from fog_agent.sources.sensor.messages import MAX_TOPICS, Message
from fog_agent.sources.sensor.topics import TopicNamer
from fog_common.wire.serving.deployment import Signature

MAX_KEPT_BYTES: Final = 8 << 20
SPARE_STEPS: Final = 3
SPARE_S: Final = 5.0
"""With these beyond the window, there are enough answers for a usual hold time."""


class StandbyMessages:
    """The only machine of a source has the empty name."""

    def __init__(self, topics: SensorTopics) -> None:
        self.machines: Collection[str] = ()
        self._namer = TopicNamer(topics.filters) if topics.names_machines else None
        self._machine_of: dict[str, str] = {}
        self._kept: dict[str, dict[str, deque[Message]]] = {}
        """By machine and topic."""
        self._bytes = 0
        self._span_s, self._max_count = SPARE_S, inf

    @property
    def heard(self) -> Collection[str]:
        return self._kept.keys()

    def set_model(self, signature: Signature) -> None:
        if not (windows := signature.windows):
            self._span_s, self._max_count = SPARE_S, inf
            return
        rows = windows.length + SPARE_STEPS * windows.step
        self._span_s = rows * windows.period + SPARE_S if windows.period else inf
        # The period of even rows may be in another unit, and a row may take a message for each quantity.
        messages_per_row = len(signature.sensor_features) if windows.period else 1
        self._max_count = inf if windows.resampled else rows * messages_per_row

    def keep(self, message: Message) -> bool:
        """Return whether the message belongs to one of `machines`."""
        topic = message.topic
        if (machine := self._machine_of.get(topic)) is None:
            machine = self._namer.split_machine(topic)[1] if self._namer else ""
            if len(self._machine_of) >= MAX_TOPICS:
                return machine in self.machines
            self._machine_of[topic] = machine
        if machine not in self.machines:
            return False
        kept = self._kept.setdefault(machine, {}).setdefault(topic, deque())
        kept.append(message)
        self._bytes += message.size
        # One message from before the span stays, since its values may still hold.
        while len(kept) > 1 and (
            kept[1].arrived_at < message.arrived_at - self._span_s
            or len(kept) > self._max_count
            or self._bytes > MAX_KEPT_BYTES
        ):
            self._bytes -= kept.popleft().size
        if self._bytes > 2 * MAX_KEPT_BYTES:
            self._bytes -= kept.pop().size
        return True

    def take(self, machine: str, now: float, wall_time: float) -> list[Message]:
        """Return a machine's messages, oldest first. Those from before the span count as retained."""
        messages = [message for kept in self._kept.pop(machine, {}).values() for message in kept]
        self._bytes -= sum(message.size for message in messages)
        return [
            message._replace(
                retained=message.retained or message.arrived_at < now - self._span_s,
                wall_time=wall_time - now + message.arrived_at,  # the clock may have been set since
            )
            for message in sorted(messages, key=lambda message: message.arrived_at)
        ]

    def clear(self) -> None:
        """Drop the messages, because some were lost after them."""
        self._kept, self._bytes = {}, 0
