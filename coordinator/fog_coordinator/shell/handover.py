"""Lets a leader that has lost the broker hand over to a standby that reaches it.

The two agree through PostgreSQL, which both still reach:

1. A leader that has been without the broker for GRACE_S *calls* for help.
2. A standby that sees the call tries the broker. If it gets in, it makes an *offer*.
3. A leader that sees the offer tries the broker once more, and steps down only if that fails.

So nothing changes while the broker is down for both, or if there is no standby.
"""

from __future__ import annotations

import contextlib
import logging
import queue
import threading
import time
from collections.abc import Callable, Iterator
from typing import Final

import sqlalchemy as sql

from fog_common.bus.base import BrokerConfig, BusEvent, Connected, Disconnected
from fog_common.bus.mqtt import FAILOVER_TIMEOUT_S, MqttBus
from fog_common.errors import FogError
from fog_common.ids import COORDINATOR
from fog_common.system.threads import start_thread
from fog_common.wire import topics
from fog_coordinator.shell.database import DATABASE_ERRORS, create_engine

log = logging.getLogger(__name__)

GRACE_S: Final = 5.0
"""How long a leader tries to reconnect before it calls. Moving to another node of the broker takes less."""
STEP_S: Final = 0.5
RETRY_S: Final = 15.0
"""How long a standby that has not reached the broker waits before it tries again."""
SIGNAL_S: Final = 10.0
"""How long a call or an offer counts unless it is repeated."""
CALL: Final = "foglearn leader without a broker"
OFFER: Final = "foglearn standby with a broker"


class StepDown:
    """An inbox item that ends the leader's term, but not its process."""


class Signals:
    """Sends the signal `name` to the other coordinators of a journal, and sees theirs.

    A signal is a database session of that name which has been active lately. It needs no table, and ends with its
    sender.
    """

    def __init__(self, url: str, name: str) -> None:
        self._sender = create_engine(url, name, isolation_level="AUTOCOMMIT")
        self._reader = create_engine(url, isolation_level="AUTOCOMMIT")

    def send(self) -> None:
        with self._sender.connect() as connection:
            connection.execute(sql.select(1))

    def sees(self, name: str) -> bool:
        sessions = sql.text(
            "SELECT count(*) FROM pg_stat_activity WHERE application_name = :name AND datname = current_database() "
            f"AND state_change > clock_timestamp() - interval '{SIGNAL_S} seconds'"
        )
        with self._reader.connect() as connection:
            return bool(connection.scalar(sessions, {"name": name}))

    def close(self) -> None:
        self._sender.dispose()
        self._reader.dispose()


def reaches_broker(broker: BrokerConfig, fleet: str) -> bool:
    """Return whether a new connection gets in and can subscribe. It publishes and receives nothing."""
    events: queue.SimpleQueue[BusEvent] = queue.SimpleQueue()
    with contextlib.closing(MqttBus(broker, f"{fleet}_{COORDINATOR}_probe", events.put)) as bus:
        bus.subscribe(topics.connection_claim(fleet, COORDINATOR))  # coordinators with a lease do not use this topic
        bus.start()
        try:
            event = events.get(timeout=FAILOVER_TIMEOUT_S * (len(broker.endpoints) + 1))
        except queue.Empty:
            return False
    return isinstance(event, Connected) and not event.refused


class LeaderSide:
    """The leader's part, for one term. `try_broker` says whether a new connection gets in."""

    def __init__(self, signals: Signals, try_broker: Callable[[], bool], step_down: Callable[[], None]) -> None:
        self.signals = signals
        self._try_broker = try_broker
        self._step_down = step_down
        self._connected = False
        self._call_at: float | None = None

    def on_bus(self, event: BusEvent) -> None:
        if isinstance(event, Connected | Disconnected):
            self._connected = isinstance(event, Connected)

    def step(self, now: float) -> None:
        if self._connected:
            self._call_at = None
        elif self._call_at is None:
            self._call_at = now + GRACE_S
        elif now >= self._call_at:
            self.signals.send()
            if not self.signals.sees(OFFER):
                return
            self._call_at = None
            # The broker may be back for both, while the leader's connection still waits for its next attempt.
            if not self._try_broker() and not self._connected:
                self._step_down()


class StandbySide:
    """The standby's part. `try_broker` says whether a new connection gets in."""

    def __init__(self, signals: Signals, try_broker: Callable[[], bool]) -> None:
        self.signals = signals
        self._try_broker = try_broker
        self._next_try_at = 0.0

    def step(self, now: float) -> None:
        if now < self._next_try_at or not self.signals.sees(CALL):
            return
        if self._try_broker():
            self.signals.send()
            self._next_try_at = now + SIGNAL_S / 2
        else:
            self._next_try_at = now + RETRY_S


@contextlib.contextmanager
def in_background(side: LeaderSide | StandbySide) -> Iterator[None]:
    """Run the side's steps on a thread, because the database and the broker may be slow to answer."""
    ended = threading.Event()

    def run() -> None:
        with contextlib.closing(side.signals):
            while not ended.wait(STEP_S):
                try:
                    side.step(time.monotonic())
                except (*DATABASE_ERRORS, FogError) as error:  # the lease and the bus report these
                    log.debug("no handover for now: %s", type(error).__name__)

    start_thread("handover", run)
    try:
        yield
    finally:
        ended.set()
