"""Publishes the answers for one source as events on a broker of the site, with a retained status beside them.

Every event goes through the queue on disk, and leaves it when the broker has acknowledged it. Each connection begins
with the status, so that a subscriber knows beforehand whether old events follow.
"""

from __future__ import annotations

import logging
import re
import threading
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final

from fog_agent.shared.retained_topics import MAX_RETAINED_MESSAGES, RetainedTopics, record_file
from fog_agent.shared.source_config import SiteBroker
from fog_agent.sources.base import MachineHealth, SensorHealth, machines_of
from fog_agent.worker.events.changes import ChangeFilter, model_outputs, verdict
from fog_agent.worker.events.discovery import discovery_messages
from fog_agent.worker.events.disk_queue import DiskQueue, QueuedEvent
from fog_agent.worker.events.machine_statuses import HeardStatus, MachineStatus, MachineStatuses, OtherStatuses
from fog_agent.worker.events.messages import MAX_MESSAGE_BYTES, Answer, Topics, event_payload
from fog_agent.worker.events.roles import SourceRoles
from fog_agent.worker.events.sensitivity import DEFAULT_SETTINGS, SeriesSettings
from fog_agent.worker.events.status import (
    LOST,
    REPEAT_STATUS_S,
    STANDBY,
    STARTING,
    STOPPED,
    caveats,
    condition_of,
    status_payload,
)
from fog_agent.worker.ticks import next_tick
from fog_common.bus.backoff import Backoff
from fog_common.bus.base import BusEvent, Connected, Disconnected, Will
from fog_common.bus.mqtt import MqttBus
from fog_common.errors import ConfigError, TooLarge
from fog_common.ids import validate_id
from fog_common.system.log_throttle import LogThrottle
from fog_common.wire.serving.deployment import Signature
from fog_common.wire.serving.sources import MAX_PROBLEM_CHARS, EventDelivery, SourceHealth

__all__ = ["Answer", "EventPublisher"]

log = logging.getLogger(__name__)

MAX_UNACKNOWLEDGED: Final = 64
"""How many events the bus holds at a time."""
MAX_UNACKNOWLEDGED_BYTES: Final = 32_768
"""It holds fewer if they are large, so that on a thin link the status and the pings do not wait long behind them."""
MAX_RECONNECT_WAIT_S: Final = 4.0
RETRY_REFUSED_S: Final = 5.0
"""The pause after the broker has refused a message."""
SYNC_EVERY_S: Final = 5.0
"""The shortest time between two syncs of the queue, and so about the most that a power cut loses of it."""
OLD_AFTER_S: Final = 2.0
"""An event is old once it has waited for between one and two of these periods."""
ANNOUNCE_AGAIN_S: Final = 1.0
"""Another node's messages for Home Assistant follow its status within this time."""
QUIET_START_S: Final = 3.0
"""So long a shared machine gets no status that says `connecting`. A node that is back may not have it any more."""


class EventPublisher:
    """Turns the answers for one source into events, and delivers them. Any thread may call its methods.

    Args:
        broker_name: The broker's name in the agent's configuration.
        broker: How to reach the broker, and under which topics to publish.
        fleet: With the next three names, it identifies the source to Home Assistant.
        state_dir: The agent's state folder. The queue is outside the job's folder, so that a later job delivers it.
        hold_s: How long a change must last to be an event, or None to publish every answer.
        count_classes: The job's choice among a detector's classes, or nothing for all.
        alarm_classes: The job's key of that name.
        machine: The source's key of that name.
        names_machines: Whether the source's filter has a placeholder.
        counts_parts: Whether each answer is for another part. It is then an event, whatever `hold_s`.
        job: The job's name and submission time. The daemon clears the retained topics when that job has ended.

    Raises:
        ConfigError: The broker has no `publish_under`, a name is not an id, or a credential cannot be read.
    """

    def __init__(
        self,
        broker_name: str,
        broker: SiteBroker,
        *,
        fleet: str,
        node: str,
        model: str,
        source: str,
        state_dir: Path,
        hold_s: float | None,
        count_classes: Sequence[str] = (),
        alarm_classes: Sequence[str] = (),
        machine: str = "",
        names_machines: bool = False,
        counts_parts: bool = False,
        job: tuple[str, float] = ("", 0.0),
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._broker_name = validate_id(broker_name, "broker")
        self._topics = Topics(
            publish_under=broker.publish_under,
            discovery_prefix=broker.discovery_prefix,
            fleet=fleet,
            node=node,
            model=model,
            source=source,
            machine=machine,
        )
        self._events_topic = self._topics.events_of_machines if names_machines else self._topics.events
        self._machines = MachineStatuses(self._topics, names_machines)
        self._connection = broker.connection()
        self._bus = self._new_bus()
        self._is_bus_started = False
        self._roles = SourceRoles()
        self._quiet_until = 0.0
        self._other_statuses = OtherStatuses(self._connection, node, self._on_other_status)
        self._overwritten: dict[str, float] = {}
        """By device, when to announce it again, because another node has announced it with its own last will."""
        self._holds = hold_s is not None and not counts_parts
        self._clock = clock
        self._lock = threading.Lock()
        self._queue = DiskQueue(state_dir / "events" / broker_name / model / source)
        self._retained = RetainedTopics(record_file(state_dir, broker_name, model, source))
        self._retained.take_over(job)
        self._forgotten: Collection[str] = ()
        self._to_clear: dict[str, bool] = {}
        """By the topic of its status, whether the empty messages for a machine are under way."""
        self._filter = ChangeFilter(None if counts_parts else hold_s, alarm_classes)
        self._parts = 0 if counts_parts else None
        self._count_classes = count_classes
        self._log_throttle = LogThrottle()
        self._condition = STARTING
        self._is_closed = False
        self._is_connected = False
        self._connection_problem: str | None = None
        self._refusals: dict[str, str] = {}
        """What the broker has refused, in words, by topic."""
        self._retry_at = 0.0
        self._unacknowledged = 0
        self._event_bytes = MAX_MESSAGE_BYTES
        """The size of the event that was sent last."""
        self._is_paused = False
        """Whether events wait for `_retry_at`, because the broker has refused one."""
        self._unusable = 0
        """The answers of which no event could be made."""
        self._old_count = 0
        """The first this many events of the queue are old. At `_marked_at`, the queue had taken `_marked_count`."""
        self._marked_count = 0
        self._marked_at = clock()
        self._synced_at = clock() - SYNC_EVERY_S
        self._published_status: object = None
        """The essentials of the last status on this connection, or None if another one is due."""
        self._repeat_at = 0.0
        self._awaits_status_puback = False
        self._outputs: dict[str, Any] = {}
        """A recent answer."""
        self._is_unsettled = False
        self._caveats: dict[str, dict[str, bool]] = {}
        """By series, for those that have any."""
        self._discovery: dict[str, bytes] = {}
        """The messages for Home Assistant. An empty one removes an entity that an earlier version had."""
        self._discovered: object = None
        """What those messages were made from."""
        self._announced: dict[str, bytes] = {}
        """Those of them that were published on this connection."""

    def start(self) -> None:
        """Begin to connect, without blocking."""
        self._follow_roles()

    def set_roles(self, roles: SourceRoles) -> None:
        """Publish nothing more of the muted machines. One that was tried begins with an event of its lasting state."""
        with self._lock:
            earlier, self._roles = self._roles, roles
            if roles.watched - earlier.watched:
                self._quiet_until = self._clock() + QUIET_START_S
            for topics in self._machines.leave(() if self._topics.machine else roles.muted):
                self._stop_announcing(topics)
            for name in roles.muted:  # the other node clears them
                self._retained.discard(self._status_topic(name))
            if self._holds:
                states = (each for name, each in self._current().items() if earlier.mutes(name))
                with suppress(TypeError, ValueError):
                    self._queue.append([event_payload(self._topics, answer) for answer in states])
            self._published_status = None

    def set_forgotten(self, machines: Collection[str]) -> None:
        """Clear what is retained of these machines. With the empty name, publish nothing of the source itself."""
        with self._lock:
            if machines != self._forgotten:
                self._forgotten = machines
                statuses = self._retained.entities.keys() & map(self._status_topic, machines)
                self._to_clear = dict.fromkeys(statuses, False) | self._to_clear

    def answered(self) -> set[str]:
        """Return the series whose answers have lasted for long enough to be in a status."""
        with self._lock:
            return {*self._filter.current(), *self._filter.unsettled(self._clock())}

    def close(self) -> None:
        """Say in the status that the model was stopped, and disconnect. Undelivered events stay on disk. Idempotent."""
        with self._lock:
            if self._is_closed:
                return
            self._is_closed = True
            stopped = STOPPED._replace(version=self._condition.version)
            waiting = max(0, len(self._queue) - self._unacknowledged)
            payload = status_payload(self._topics, stopped, time.time(), queued=waiting, dropped=self._dropped)
            for machine in self._machines.by_name.values() if self._is_connected and not self._is_muted else ():
                self._publish_retained(machine.topics.status, status_payload(machine.topics, stopped, time.time()))
        self._other_statuses.listen_to(())
        self._bus.close(None if self._is_muted else Will(topic=self._topics.status, payload=payload))
        with self._lock:
            self._queue.close()
            self._retained.save()

    def add(self, answers: Sequence[Answer], settings: Mapping[str, SeriesSettings] = {}) -> list[Answer]:
        """Queue and return the events that these answers make. They are on disk by then, and this never raises."""
        with self._lock:
            events, payloads = [], []
            for answer in answers:
                self._parts = answer.part or self._parts
                try:
                    series = answer.fields.get("series", "")
                    event = self._filter.event(answer, settings.get(series, DEFAULT_SETTINGS).hold_s)
                    if event and not self._roles.mutes(series):
                        payloads.append(event_payload(self._topics, event))
                        events.append(event)
                except (TypeError, ValueError) as error:
                    self._unusable += 1
                    self._warn(f"dropped an answer that JSON cannot hold ({type(error).__name__})")
            self._queue.append(payloads)
            self._send()
        return events

    def set_status(
        self,
        health: SourceHealth,
        model_problem: str | None,
        version: int,
        signature: Signature | None,
        tried: Collection[str] = (),
    ) -> float:
        """Report how source and model are doing, and do all timed work.

        `health` lacks the muted machines of a placeholder, and `tried` names those of them that are live.
        Call this again soon after an answer or a change, and otherwise after the seconds that it returns.
        """
        self._follow_roles()
        with self._lock:
            now = self._clock()
            self._condition = condition_of(health, model_problem, None if signature is None else version)
            if not self._condition.is_alive:
                self._filter.forget()
            if self._roles.mutes_all(health) and not self._topics.machine:
                self._condition = STANDBY._replace(version=self._condition.version)
            machines = machines_of(health)
            if isinstance(health, SensorHealth):
                live = {name for name, each in machines.items() if each.state == "live"}.union(tried)
                self._filter.forget(keep=live or {""})  # until a second id has come, the answers have no series
            for topics in self._machines.update(self._shown_machines(machines)):
                self._stop_announcing(topics)
                self._to_clear[topics.status] = False
            self._clear_retained()
            if now >= self._marked_at + OLD_AFTER_S:
                self._old_count = max(self._old_count, self._marked_count)
                self._marked_count = self._queue.added
                self._marked_at = now
            self._save_queue(now)
            if now >= self._retry_at:
                self._retry_refused()
            self._follow_answers()
            if self._topics.discovery_prefix and signature is not None:
                self._update_discovery(signature)
            if now >= self._repeat_at:
                self._published_status = None
            for device in [device for device, due_at in self._overwritten.items() if now >= due_at]:
                self._announced = _without_device(self._announced, device)
                del self._overwritten[device]
            self._send()
            self._send_machine_statuses()
            self._announce()
            self._retained.save()
            if len(self._queue) or self._queue.problem or self._refusals or self._filter.has_doubts:
                return 0.0
            if self._overwritten or self._to_clear or now < self._quiet_until:
                return 0.0
            if not self._may_publish_state:
                return REPEAT_STATUS_S
            return max(0.0, min(self._repeat_at, self._machines.repeat_at) - now)

    def shortest_change_s(self) -> float:
        with self._lock:
            return self._filter.shortest_change_s

    def delivery(self) -> EventDelivery:
        """Return the counts and any problem. It takes no lock, so that a slow disk does not hold up the caller."""
        refusal = next(iter(self._refusals.copy().values()), None)
        problems = (self._connection_problem or refusal, self._queue.problem)
        return EventDelivery(
            broker=self._broker_name,
            topic=self._events_topic[:512],
            connected=self._is_connected,
            sent=self._queue.acknowledged,
            queued=max(0, len(self._queue)),
            dropped=self._dropped,
            problem="; ".join(filter(None, problems))[:MAX_PROBLEM_CHARS],
        )

    @property
    def _dropped(self) -> int:
        return self._queue.dropped + self._unusable

    @property
    def _is_catching_up(self) -> bool:
        return self._queue.added - len(self._queue) < self._old_count

    @property
    def _status_essentials(self) -> object:
        """What is published at once when it changes. A score changes with each answer, so it waits for a repetition."""
        changes = (self._filter.changes, self._parts, self._caveats, len(self._machines.health))
        return self._condition.without_numbers, changes, self._is_unsettled, self._is_catching_up

    @property
    def _may_send(self) -> bool:
        return self._is_connected and not self._is_closed

    @property
    def _is_muted(self) -> bool:
        """Whether the source's status is that of a machine which another node watches, or which is forgotten."""
        return bool(self._topics.machine and self._roles.muted) or "" in self._forgotten

    @property
    def _may_publish_state(self) -> bool:
        return self._may_send and not self._is_muted

    @property
    def _window(self) -> int:
        """How many events may be unacknowledged."""
        if self._events_topic in self._refusals:
            return 1
        return min(MAX_UNACKNOWLEDGED, MAX_UNACKNOWLEDGED_BYTES // self._event_bytes)

    def _new_bus(self) -> MqttBus:
        will = Will(topic=self._topics.status, payload=status_payload(self._topics, LOST, None))
        backoff = Backoff(max_s=MAX_RECONNECT_WAIT_S)
        try:
            return MqttBus(
                self._connection,
                f"events-{self._topics.node}",
                self._on_bus_event,
                will,
                backoff=backoff,
                max_control_messages=MAX_RETAINED_MESSAGES,
            )
        except ConfigError as error:
            raise ConfigError(self._in_site_terms(str(error))) from None

    def _follow_roles(self) -> None:
        """A connection has a last will, so a muted source keeps one only until its events are delivered."""
        is_needed = not self._is_muted or len(self._queue) > 0 or bool(self._to_clear)
        if is_needed and not self._is_bus_started:
            self._bus.start()
        elif self._is_bus_started and not is_needed:
            unused, self._bus = self._bus, self._new_bus()
            unused.close()
            self._on_bus_event(Disconnected(""))
        self._is_bus_started = is_needed
        self._other_statuses.listen_to(
            [replace(self._topics, machine=name or self._topics.machine).status for name in self._roles.watched]
        )

    def _on_other_status(self, topic: str, other: HeardStatus) -> None:
        """Replace it, unless both nodes would then go on replacing each other's for ever."""
        with self._lock:
            has_ended = other.state in (LOST.state, STOPPED.state)
            is_outdated = has_ended or (other.state != "live" and self._condition.is_alive)
            if is_outdated and topic == self._topics.status:
                self._published_status = None
                self._send()
            for name, status in self._machines.by_name.items():
                if status.topics.status == topic:
                    self._overwritten[status.topics.device_id] = self._clock() + ANNOUNCE_AGAIN_S
                    if has_ended or (is_outdated and self._machines.health[name].state == "live"):
                        status.published = None
                        self._send_machine_statuses()

    def _status_topic(self, machine: str) -> str:
        return (self._machines.topics_of(machine) if machine else self._topics).status

    def _stop_announcing(self, topics: Topics) -> None:
        self._discovery = _without_device(self._discovery, topics.device_id)
        self._announced = _without_device(self._announced, topics.device_id)

    def _clear_retained(self) -> None:
        """Send the empty messages that remove a status and its entities, unless the machine is back."""
        if not self._to_clear:
            return
        shown = [self._topics, *(each.topics for each in self._machines.by_name.values())]
        for topics in () if self._is_muted else shown:
            self._to_clear.pop(topics.status, None)
        for status in [status for status, is_sent in self._to_clear.items() if self._may_send and not is_sent]:
            self._to_clear[status], self._published_status = True, None
            for topic in self._retained.topics_of(status):
                self._announced.pop(topic, None)
                self._publish(topic, b"", partial(self._on_cleared, topic), retain=True)

    def _on_cleared(self, topic: str, refusal: str | None) -> None:
        with self._lock:
            if self._to_clear.get(topic):
                del self._to_clear[topic]
                self._retained.discard(topic)

    def _is_quiet(self, machine: str, state: str) -> bool:
        return state == "connecting" and machine in self._roles.watched and self._clock() < self._quiet_until

    def _shown_machines(self, machines: Mapping[str, MachineHealth]) -> dict[str, MachineHealth]:
        shown = self._machines.by_name
        return {name: each for name, each in machines.items() if name in shown or not self._is_quiet(name, each.state)}

    def _current(self) -> dict[str, Answer]:
        return {name: answer for name, answer in self._filter.current().items() if not self._roles.mutes(name)}

    def _has_unsettled(self) -> bool:
        return not all(map(self._roles.mutes, self._filter.unsettled(self._clock())))

    def _save_queue(self, now: float) -> None:
        are_events_waiting = self._is_catching_up or (len(self._queue) > 0 and not self._is_connected)
        sync = are_events_waiting and now >= self._synced_at + SYNC_EVERY_S
        if sync:
            self._synced_at = now
        self._queue.save(sync=sync)

    def _follow_answers(self) -> None:
        """Look at what would be too costly to follow with each answer."""
        self._is_unsettled = self._has_unsettled()
        current = self._current()
        self._caveats = {name: found for name, answer in current.items() if (found := caveats(answer))}
        if current:
            newest = list(current.values())[-1]
            outputs = model_outputs(newest)
            if verdict(newest) is None and outputs != self._outputs:
                self._published_status = None
            self._outputs = outputs

    def _retry_refused(self) -> None:
        if self._is_paused and not self._unacknowledged:
            self._is_paused = False
            self._queue.rewind()
        for topic in self._refusals:
            self._announced.pop(topic, None)

    def _send(self) -> None:
        if self._may_send:
            self._send_status()
            self._send_events()

    def _send_status(self) -> None:
        """Publish the status if it has changed. One is under way at a time, so quick changes do not pile up."""
        if self._awaits_status_puback or self._is_muted or self._is_quiet("", self._condition.state):
            return
        if self._status_essentials == self._published_status:
            return
        self._is_unsettled = self._has_unsettled()
        payload = status_payload(
            self._topics,
            self._condition,
            time.time(),
            self._current(),
            unsettled=self._is_unsettled,
            catching_up=self._is_catching_up,
            queued=len(self._queue),
            dropped=self._dropped,
            machines=self._machines.health,
            parts=self._parts,
        )
        self._published_status = self._status_essentials
        self._repeat_at = next_tick(self._clock(), REPEAT_STATUS_S)
        self._awaits_status_puback = self._publish(self._topics.status, payload, self._on_status_puback, retain=True)

    def _send_machine_statuses(self) -> None:
        if not self._may_publish_state or not self._machines.by_name:
            return
        now = self._clock()
        current, unsettled = self._filter.current(), self._filter.unsettled(now)
        due = self._machines.take_due(self._condition, current, unsettled, now, time.time(), self._is_catching_up)
        for status, payload in due:
            on_puback = partial(self._on_machine_puback, status)
            status.awaits_puback = self._publish(status.topics.status, payload, on_puback, retain=True)

    def _update_discovery(self, signature: Signature) -> None:
        origin = (
            signature,
            [(name, type(value)) for name, value in self._outputs.items()],
            set(self._machines.by_name),
        )
        if origin == self._discovered:
            return
        self._discovered = origin
        messages = {topic: b"" for topic in self._discovery if self._announced.get(topic) != b""}
        messages |= discovery_messages(
            self._topics, signature, self._outputs, self._count_classes, counts_parts=self._parts is not None
        )
        for status in self._machines.by_name.values():
            messages |= discovery_messages(status.topics, signature, self._outputs, will_topic=self._topics.status)
        self._discovery = messages
        self._announced = {topic: payload for topic, payload in self._announced.items() if topic in messages}

    def _send_events(self) -> None:
        if self._is_paused or self._unacknowledged > MAX_UNACKNOWLEDGED // 2:
            return
        while events := self._queue.take(self._window - self._unacknowledged):
            for event in events:
                self._event_bytes = len(event.payload)
                if self._publish(
                    self._topics.of_event(event.payload), event.payload, partial(self._on_event_puback, event)
                ):
                    self._unacknowledged += 1
                    continue
                # This broker will never take the event. It is dropped once it is the oldest.
                self._is_paused = self._unacknowledged > 0
                if self._is_paused:
                    return
                self._queue.remove(event, is_acknowledged=False)

    def _announce(self) -> None:
        for topic, payload in self._discovery.items():
            if self._may_publish_state and self._announced.get(topic) != payload:
                self._announced[topic] = payload
                self._publish_retained(topic, payload)

    def _publish_retained(self, topic: str, payload: bytes) -> None:
        self._publish(topic, payload, partial(self._on_retained_puback, topic), retain=True)

    def _publish(
        self, topic: str, payload: bytes, on_puback: Callable[[str | None], None], *, retain: bool = False
    ) -> bool:
        """Hand a message to the bus, and return False if it is too large for the broker."""
        if retain and payload:
            self._retained.add(topic, payload)
        try:
            self._bus.publish_confirmed(topic, payload, on_puback, retain)
        except TooLarge:
            self._record_refusal(topic, f"{len(payload)} bytes are too many; raise its limit for packets")
            return False
        return True

    def _on_bus_event(self, event: BusEvent) -> None:
        with self._lock:
            if isinstance(event, Connected):
                self._is_connected = True
                self._connection_problem = None
                self._old_count = self._queue.added
                self._send_machine_statuses()
                self._send()
                self._announce()
            elif isinstance(event, Disconnected):
                self._is_connected = False
                self._connection_problem = None if self._is_closed else self._in_site_terms(event.reason)
                self._unacknowledged = 0
                self._is_paused = False
                self._awaits_status_puback = False
                self._published_status = None
                self._machines.on_disconnected()
                self._announced.clear()
                self._to_clear = dict.fromkeys(self._to_clear, False)
                self._refusals.clear()
                self._queue.rewind()

    def _on_event_puback(self, event: QueuedEvent, refusal: str | None) -> None:
        with self._lock:
            self._unacknowledged -= 1
            if refusal is not None:
                self._is_paused = True
                self._retry_at = self._clock() + RETRY_REFUSED_S
            else:
                self._queue.remove(event)
            if refusal is not None or not self._is_paused:
                self._record_refusal(self._events_topic, refusal)
            self._send()

    def _on_status_puback(self, refusal: str | None) -> None:
        with self._lock:
            self._awaits_status_puback = False
            self._record_refusal(self._topics.status, refusal)
            self._send()

    def _on_machine_puback(self, status: MachineStatus, refusal: str | None) -> None:
        with self._lock:
            status.awaits_puback = False
            self._record_refusal(status.topics.status, refusal)

    def _on_retained_puback(self, topic: str, refusal: str | None) -> None:
        with self._lock:
            if refusal is not None:
                self._retry_at = self._clock() + RETRY_REFUSED_S
            self._record_refusal(topic, refusal)

    def _record_refusal(self, topic: str, refusal: str | None) -> None:
        """Record why the broker has refused a message, or with None that it has taken one."""
        if refusal is None:
            self._refusals.pop(topic, None)
            return
        remedy = "; let this node write there in the broker's access list" if refusal == "Not authorized" else ""
        self._refusals[topic] = f"the broker {self._broker_name} refuses messages on {topic}: {refusal}{remedy}"
        self._warn(self._refusals[topic])

    def _warn(self, text: str) -> None:
        count, is_due = self._log_throttle.add(text)
        if is_due:
            log.warning("%s count=%d", text, count)

    def _in_site_terms(self, reason: str) -> str:
        """Reword an error of the bus, which names an address and the keys of the fleet's broker."""
        reason = reason.replace(self._connection.address_text, f"the broker {self._broker_name}")
        reason = re.sub(r"\bbroker\.password\b", "broker.password_file", reason)
        return re.sub(r"\bbroker\.(?=[a-z])", f"brokers.{self._broker_name}.", reason)


def _without_device(messages: Mapping[str, bytes], device_id: str) -> dict[str, bytes]:
    return {topic: payload for topic, payload in messages.items() if f"/{device_id}/" not in topic}
