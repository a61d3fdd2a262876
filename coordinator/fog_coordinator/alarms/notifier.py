"""Decides when each address gets which message. A notice stays in the journal until its address has taken it."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Final

import msgspec
from msgspec import Struct

from fog_common.errors import ConfigError, Refused
from fog_common.wire.api.alarms import Deliveries, Delivery
from fog_coordinator.security.rate_limit import RateLimit
from fog_coordinator.state.effects import EffectQueue, JournalRow, Notice, Notify

TABLE: Final = "notices"
BURST: Final = 5
SUMMARY_EVERY_S: Final = 60.0
"""After a burst, an address gets one message in this time."""
MAX_WAITING: Final = 2000
FIRST_RETRY_S: Final = 2.0
MAX_RETRY_S: Final = 120.0


class WaitingNotice(Struct, frozen=True):
    number: int
    address: str
    notice: Notice


decode_notice = msgspec.msgpack.Decoder(WaitingNotice).decode


class _Outbox(Struct):
    waiting: dict[int, Notice] = {}
    sending: tuple[int, ...] = ()
    message_id: str = ""
    retry_at: float = 0.0
    retry_s: float = FIRST_RETRY_S
    problem: str = ""
    is_flooded: bool = False


class Notifier:
    def __init__(self, nonce: str, rows: Iterable[bytes], effects: EffectQueue) -> None:
        self.addresses: Mapping[str, str] = {}
        """Maps a lasting id of each address to its name for people. The shell sets it, and keeps the addresses."""
        self._nonce = nonce
        self._effects = effects
        self._outboxes: dict[str, _Outbox] = {}
        self._last_number = 0
        self._rate_limit = RateLimit(BURST, 1 / SUMMARY_EVERY_S)
        self._tests: dict[str, dict[str, Delivery]] = {}
        for row in sorted(map(decode_notice, rows), key=lambda row: row.number):
            self._outboxes.setdefault(row.address, _Outbox()).waiting[row.number] = row.notice
            self._last_number = row.number

    def add(self, notice: Notice) -> None:
        for address in self.addresses:
            outbox = self._outboxes.setdefault(address, _Outbox())
            self._last_number += 1
            outbox.waiting[self._last_number] = notice
            row = WaitingNotice(self._last_number, address, notice)
            self._effects.write(JournalRow(TABLE, (row.number,), msgspec.msgpack.encode(row)))
            if len(outbox.waiting) > MAX_WAITING:
                self._remove(outbox, [next(iter(outbox.waiting))])

    def send_due(self, now: float) -> None:
        for address, outbox in self._outboxes.items():
            if address not in self.addresses:
                self._remove(outbox, list(outbox.waiting))
            if not outbox.waiting or outbox.sending or now < outbox.retry_at:
                continue
            if not outbox.problem and not self._rate_limit.try_acquire(now, address):
                outbox.is_flooded = True
                continue
            numbers = tuple(outbox.waiting)
            outbox.sending = numbers if outbox.is_flooded or len(numbers) >= BURST else numbers[:1]
            outbox.message_id = f"{self._nonce}-{outbox.sending[-1]}"
            self._effects.emit(Notify(outbox.message_id, address, tuple(outbox.waiting[n] for n in outbox.sending)))

    def on_outcome(self, now: float, message: Notify, problem: str) -> None:
        """`problem` is empty if the address has taken the message, and holds no part of the address."""
        if (test := self._tests.get(message.id)) is not None:
            name = self.addresses[message.address]
            test[message.address] = Delivery(address=name, state="failed" if problem else "sent", problem=problem)
        outbox = self._outboxes.get(message.address)
        if outbox is None or not outbox.sending or outbox.message_id != message.id:
            return
        if problem:
            outbox.retry_at, outbox.retry_s = now + outbox.retry_s, min(2 * outbox.retry_s, MAX_RETRY_S)
        else:
            self._remove(outbox, outbox.sending)
            outbox.retry_s, outbox.is_flooded = FIRST_RETRY_S, False
        outbox.sending, outbox.problem = (), problem
        self.send_due(now)

    def test(self, now: float, time: float, user: str, token: str) -> Deliveries:
        """Send a test message once for each token, and return how far it has got."""
        if not self.addresses:
            raise ConfigError(
                "the coordinator has no address for messages; list some under `notify` in its configuration, "
                "and restart it (`fogctl docs notifications`)"
            )
        if token not in self._tests:
            if not self._rate_limit.try_acquire(now, "test"):
                raise Refused(f"{BURST} test messages have just been sent; try again in a minute")
            self._tests = dict(list(self._tests.items())[-BURST:])
            self._tests[token] = {key: Delivery(address=name, state="pending") for key, name in self.addresses.items()}
            notice = Notice("test", "Test of foglearn's alarms", f"{user} has sent this test.", time)
            for address in self.addresses:
                self._effects.emit(Notify(token, address, (notice,)))
        return Deliveries(tuple(self._tests[token].values()))

    def backlogs(self) -> Iterator[tuple[str, int, str]]:
        """Yield each address's name, the number of its waiting notices, and why its last message has failed."""
        for address, name in self.addresses.items():
            outbox = self._outboxes.get(address, _Outbox())
            yield name, len(outbox.waiting), outbox.problem

    def failures(self) -> Iterator[tuple[str, int, str]]:
        return ((name, waiting, problem) for name, waiting, problem in self.backlogs() if problem)

    def _remove(self, outbox: _Outbox, numbers: Iterable[int]) -> None:
        for number in numbers:
            if outbox.waiting.pop(number, None) is not None:
                self._effects.write(JournalRow(TABLE, (number,), None))
