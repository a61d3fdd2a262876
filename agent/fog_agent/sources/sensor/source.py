"""Reads a sensor from MQTT topics on a broker of the site.

The bus's thread only notes when each message arrived. The thread that calls `read` or `examples` hands the messages to
a `SensorState`, which makes all decisions. It sleeps until a message comes, an input is due, or a live sensor may have
fallen silent.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from math import inf
from typing import Final, TypeVar

from msgspec.structs import asdict

from fog_agent.shared.source_config import SensorTopics, SiteBroker
from fog_agent.sources.base import Example, MachineHealth, Reading, SensorHealth
from fog_agent.sources.sensor.connections import SiteSubscription
from fog_agent.sources.sensor.inbox import MAX_TURN_S, Inbox, Outage
from fog_agent.sources.sensor.messages import Message
from fog_agent.sources.sensor.payloads import MAX_PAYLOAD_BYTES
from fog_agent.sources.sensor.standby import StandbyMessages
from fog_agent.sources.sensor.state import SensorState
from fog_agent.sources.sensor.topics import SensorFilters
from fog_agent.sources.source_file import SourceFile
from fog_common.bus.base import BusEvent, Connected, Disconnected, Received
from fog_common.wire.data.baselines import MachinePlace
from fog_common.wire.serving.deployment import Signature
from fog_common.wire.serving.sources import MAX_PROBLEM_CHARS, SourceHealth, SourceStatus
from fog_common.wire.text import printable, without_numbers

log = logging.getLogger(__name__)
T = TypeVar("T")

MIN_STATUS_GAP_S: Final = 0.5
LIVE_WAIT_S: Final = 2.5
QUIET_SHARE: Final = 0.1
"""A live sensor is looked at after `LIVE_WAIT_S`, or after this share of the time since its last message."""
MAX_UNREAD_MESSAGES: Final = 256


class Sensor:
    """A `WakeableSource` and `ListeningSource` of readings.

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
        file: SourceFile | None = None,
    ) -> None:
        self.slack_s = 0.0
        self._name = name
        self._broker_name = topics.broker
        self._state = SensorState(topics, is_one_machine, by_position, place)
        self._store = None
        if file is not None:
            from fog_agent.sources.sensor.store import SensorStore  # it loads numpy, which recording does without

            self._store = SensorStore(file, bool(topics.time))
        self._working = threading.Lock()
        """Lets `close` save the state while another thread reads."""
        self._taken_over: list[Message] = []
        """Those that were kept while standing by. They come all at once, but are no flood."""
        self._filters = SensorFilters(topics.filters)
        self._status = self._state.status(time.monotonic())
        self._status_at = self._message_at = -inf
        self._machines: dict[str, MachineHealth] = {}
        self._changed = threading.Condition()
        """Guards the fields below."""
        self._inbox = Inbox()
        self._standby = StandbyMessages(topics)
        self._received = 0
        self._is_connected = False
        self._disconnected_at: float | None = None
        self._is_closed = False
        self._connection_problem = ""
        self._is_woken = False
        self._messages_may_wait = False
        self._subscription = SiteSubscription(broker.connection(), self._filters.subscriptions, self._on_event)

    def start(self) -> None:
        self._subscription.start()

    def read(self, timeout_s: float) -> Sequence[Reading]:
        return self._wait_for(self._state.take_readings, timeout_s, wakes_on_change=False)

    def examples(self, signature: Signature, timeout_s: float, limit: int) -> Sequence[Example]:
        with self._working:
            self._state.set_model(signature)
            self._standby.set_model(signature)
        examples = self._wait_for(lambda: self._state.take_examples(time.monotonic(), limit), timeout_s, True)
        # A machine must be live by the time that it is answered, or its answer would be forgotten at once.
        if answered := {example.details["series"] for example in examples if example.details}:
            self._machines = self._machines | dict.fromkeys(
                filter(self._state.is_watched, answered), MachineHealth("live")
            )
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
                dropped=self._state.dropped,
                faults=self._state.faults.counts.copy(),
                last_fault=self._state.faults.last,
            )
        return SensorHealth(**asdict(health), machines=self._machines) if self._machines else health

    def stand_by(self, machines: Collection[str]) -> None:
        with self._working:
            self._process_inbox()
            with self._changed:
                earlier, self._standby.machines = {*self._standby.machines}, machines
                self._state.drop_windows(earlier.symmetric_difference(machines))
                for name in earlier.difference(machines):
                    self._taken_over += self._standby.take(name, time.monotonic(), time.time())
            self._state.roster.expected.update(machines)
            self._update_status(time.monotonic())

    def heard(self) -> Collection[str]:
        with self._changed:
            return {*self._standby.heard}

    def expect(self, machines: Collection[str]) -> None:
        with self._working:
            self._state.roster.expected.update(machines)

    def forget(self, machines: Collection[str]) -> None:
        with self._working:
            self._process_inbox()
            self._state.forget(machines)
            with self._changed:
                for name in machines:
                    self._standby.take(name, time.monotonic(), time.time())
            if self._store is not None:
                self._store.forget(machines)
            self._update_status(time.monotonic())

    def wake(self) -> None:
        with self._changed:
            self._is_woken = True
            self._changed.notify()

    def close(self) -> None:
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()
        with self._working:
            store, self._store = self._store, None
            if store is not None:
                self._process_inbox()
                store.close(self._state, time.monotonic(), time.time())
        self._subscription.close()

    def _wait_for(self, take: Callable[[], list[T]], timeout_s: float, wakes_on_change: bool) -> list[T]:
        deadline = time.monotonic() + timeout_s
        while True:
            with self._working:
                if self._store is not None:
                    self._store.step(self._state, time.monotonic(), time.time())
                self._process_inbox()
                taken = take()
                now = time.monotonic()
                may_have_changed = self._status[0] != "live" if taken else now >= deadline
                is_due = may_have_changed or now >= self._status_at + MIN_STATUS_GAP_S
                has_changed = is_due and self._update_status(now)
            with self._changed:
                if taken or now >= deadline or self._is_closed or (wakes_on_change and (has_changed or self._is_woken)):
                    self._is_woken = False
                    return taken
                if not self._inbox.items:
                    is_live = self._status[0] == "live" and self._state.due_at < now + LIVE_WAIT_S
                    self._messages_may_wait = is_live and self._state.follows_the_clock
                    self._changed.wait(min(deadline, self._next_work_at(now)) - now)

    def _update_status(self, now: float) -> bool:
        """Return whether the health has changed by more than the seconds that a reason counts."""
        before = self._health_essentials
        self._status_at, self._status, self._machines = now, self._state.status(now), self._state.machines(now)
        topics = self._state.watched_topics()
        with self._changed:
            self._inbox.watched_topics = topics
        return self._health_essentials != before

    @property
    def _health_essentials(self) -> object:
        state, problem = self._status
        return (
            state,
            problem and without_numbers(problem),
            [(name, each.state) for name, each in self._machines.items()],
        )

    def _next_work_at(self, now: float) -> float:
        slack_s = self.slack_s if self._messages_may_wait else 0.0
        if self._status[0] == "live":
            review_at = now + max(LIVE_WAIT_S + slack_s, QUIET_SHARE * (now - self._message_at))
        else:
            review_at = self._status_at + MIN_STATUS_GAP_S if self._message_at > self._status_at else inf
        return min(review_at, self._state.due_at + slack_s) if self._is_connected else review_at

    def _process_inbox(self) -> None:
        with self._changed:
            items, lost = self._inbox.take()
            is_connected = self._is_connected
            now, wall_time = time.monotonic(), time.time()
        for message in self._taken_over:
            self._receive(message)
        self._taken_over.clear()
        self._state.on_messages_lost(lost, now)
        if unread := self._read_in_turns(items):
            with self._changed:
                self._inbox.shut_out(unread.most_common(1)[0][0], time.monotonic())
            self._state.on_messages_lost(unread, now)
        if is_connected:
            self._state.advance(now, wall_time)

    def _read_in_turns(self, items: list[Message | Outage]) -> Counter[str]:
        """Return the number of messages on each topic that were left out, because their sender had used up its time."""
        unread: Counter[str] = Counter()
        spent_s: dict[str, float] = {}
        max_cpu_s = time.thread_time() + MAX_TURN_S / 2  # so that nobody is blamed for a stall of the node
        for item in items:
            if isinstance(item, Outage):
                self._state.on_reconnected(item.ended_at, item.ended_at - item.began_at)
                continue
            sender = self._inbox.sender(item.topic)
            is_over = spent_s.get(sender, 0.0) > MAX_TURN_S and self._inbox.has_other_senders(sender)
            if is_over and time.thread_time() >= max_cpu_s:
                unread[item.topic] += 1
                continue
            began_at = time.monotonic()
            self._receive(item)
            spent_s[sender] = spent_s.get(sender, 0.0) + time.monotonic() - began_at
        return unread

    def _receive(self, message: Message) -> None:
        try:
            self._state.receive(message)
        except Exception as error:  # no message may end the source
            if "unreadable" not in self._state.faults.counts:
                log.warning("source %s: a message caused a %s", self._name, type(error).__name__)
            self._state.faults.add("unreadable", f"a message could not be read ({type(error).__name__})")

    def _on_event(self, event: BusEvent) -> None:
        with self._changed:
            # A retained value can arrive before `Connected`, and the outage must not cast doubt on it.
            if not self._is_connected and isinstance(event, (Received, Connected)):
                if self._disconnected_at is not None:
                    self._inbox.items.append(Outage(self._disconnected_at, time.monotonic()))
                self._is_connected, self._disconnected_at = True, None
            if isinstance(event, Received):
                if not self._add_message(event):
                    return
            elif isinstance(event, Connected):
                self._connection_problem = self._refusal(event.refused)
            elif isinstance(event, Disconnected):
                if self._is_connected:
                    self._is_connected, self._disconnected_at = False, time.monotonic()
                self._standby.clear()
                reason = event.reason.replace("broker.password", "its password_file")
                self._connection_problem = reason.replace("broker.", f"brokers.{self._broker_name}.")
            else:
                self._connection_problem = self._refusal(event.filters)
            self._is_woken |= not isinstance(event, Received)
            self._changed.notify()

    def _add_message(self, event: Received) -> bool:
        """Return whether the reading thread must wake."""
        now = time.monotonic()
        if self._filters.is_copy(event.topic, event.payload, now):
            return False
        payload = event.payload[: MAX_PAYLOAD_BYTES + 1]  # enough to tell that it is too large
        message = Message(event.topic, payload, event.retain, now, time.time())
        if self._standby.machines:
            heard_before = len(self._standby.heard)
            if self._standby.keep(message):
                self._is_woken |= len(self._standby.heard) > heard_before
                return self._is_woken
        self._received += 1
        self._message_at = now
        is_kept = self._inbox.add(message)
        return is_kept and (not self._messages_may_wait or len(self._inbox.items) >= MAX_UNREAD_MESSAGES)

    def _refusal(self, filters: Sequence[str]) -> str:
        if not filters:
            return ""
        return f"the broker {self._broker_name} does not let this user read {', '.join(filters)}; check its access list"
