"""Decides when each machine of a source needs a new retained status of its own. Does no I/O."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from math import inf

import msgspec
from msgspec import Struct

from fog_agent.sources.base import MachineHealth
from fog_agent.sources.sensor.connections import SiteSubscription
from fog_agent.worker.events.changes import model_outputs, verdict
from fog_agent.worker.events.messages import MAX_MESSAGE_BYTES, Answer, Topics
from fog_agent.worker.events.status import REPEAT_STATUS_S, Condition, caveats, status_payload
from fog_agent.worker.ticks import next_tick
from fog_common.bus.base import BrokerConfig, BusEvent, Received
from fog_common.errors import ConfigError


class HeardStatus(Struct, frozen=True):
    node: str
    state: str


class OtherStatuses:
    """One thread calls it, without a lock that `on_status` takes. If the broker refuses, nothing is heard."""

    def __init__(self, broker: BrokerConfig, node: str, on_status: Callable[[str, HeardStatus], None]) -> None:
        self._broker = broker
        self._node = node
        self._on_status = on_status
        self._subscription: SiteSubscription | None = None

    def listen_to(self, topics: Collection[str]) -> None:
        earlier = self._subscription
        if {*topics} == (earlier.filters if earlier else set()):
            return
        self._subscription = None
        if topics:
            with suppress(ConfigError):  # the publisher reports a password that cannot be read
                self._subscription = SiteSubscription(self._broker, [*topics], self._on_event)
                self._subscription.start()
        if earlier is not None:
            earlier.close()

    def _on_event(self, event: BusEvent) -> None:
        if isinstance(event, Received) and len(event.payload) <= MAX_MESSAGE_BYTES:
            with suppress(msgspec.MsgspecError, UnicodeError, RecursionError):
                if (status := msgspec.json.decode(event.payload, type=HeardStatus)).node != self._node:
                    self._on_status(event.topic, status)


@dataclass(slots=True)
class MachineStatus:
    topics: Topics
    published: object = None
    """The essentials of the last status on this connection."""
    repeat_at: float = 0.0
    awaits_puback: bool = False


class MachineStatuses:
    """With `are_named`, a placeholder names the machines. Otherwise they are series of the source."""

    def __init__(self, topics: Topics, are_named: bool) -> None:
        self.health: Mapping[str, MachineHealth] = {}
        self.by_name: dict[str, MachineStatus] = {}
        self._topics = topics
        self._key = "machine" if are_named else "series"

    def topics_of(self, name: str) -> Topics:
        return replace(self._topics, **{self._key: name})

    def update(self, health: Mapping[str, MachineHealth]) -> list[Topics]:
        """Take the present machines, and return the topics of those that are gone."""
        self.health = health
        for name in health.keys() - self.by_name.keys():
            self.by_name[name] = MachineStatus(self.topics_of(name))
        return [self.by_name.pop(name).topics for name in self.by_name.keys() - health.keys()]

    def leave(self, names: Collection[str]) -> list[Topics]:
        """Stop following these machines, without taking their statuses back."""
        self.health = {name: each for name, each in self.health.items() if name not in names}
        return [self.by_name.pop(name).topics for name in self.by_name.keys() & names]

    def on_disconnected(self) -> None:
        self.by_name = {name: MachineStatus(status.topics) for name, status in self.by_name.items()}

    @property
    def repeat_at(self) -> float:
        """When the first status must be repeated, or 0 while one is under way and may hold up another."""
        return min(
            (0.0 if each.awaits_puback else each.repeat_at for each in self.by_name.values()),
            default=inf,
        )

    def take_due(
        self,
        source: Condition,
        current: Mapping[str, Answer],
        unsettled: Collection[str],
        now: float,
        wall_time: float,
        catching_up: bool,
    ) -> Iterator[tuple[MachineStatus, bytes]]:
        """Yield the statuses that have changed or must be repeated."""
        for name, status in self.by_name.items():
            health, answer = self.health[name], current.get(name)
            has_own_state = source.is_alive or (source.state in ("connecting", "silent") and health.state != "live")
            condition = Condition(*health, source.version) if has_own_state else source
            state = answer and (model_outputs(answer) if verdict(answer) is None else verdict(answer))
            essentials = (condition.without_numbers, state, answer and caveats(answer), name in unsettled, catching_up)
            if status.awaits_puback or (essentials == status.published and now < status.repeat_at):
                continue
            status.published, status.repeat_at = essentials, next_tick(now, REPEAT_STATUS_S)
            answers = {name: answer} if answer else {}
            payload = status_payload(
                status.topics, condition, wall_time, answers, unsettled=name in unsettled, catching_up=catching_up
            )
            yield status, payload
