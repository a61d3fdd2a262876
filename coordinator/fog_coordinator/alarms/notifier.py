"""Decides when each address gets which message. A notice stays in the journal until its address has taken it."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from math import inf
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
LONG_BURST: Final = 40
SHARE_OF_DAY_S: Final = 450.0
"""After a long burst, it gets one in this time. So any day has at most 235, where ntfy.sh takes 250."""
MAX_WAITING: Final = 2000
FIRST_RETRY_S: Final = 2.0
MAX_RETRY_S: Final = 120.0
LOGIN_RETRY_S: Final = 3600.0
"""Servers block a whole site after a few refused logins."""
REPEAT_AFTER_S: Final = (120.0, 1800.0, 8 * 3600.0)
"""The pauses of a notice that was sent without an answer, and so may have arrived."""
_UNANSWERED: Final = re.compile(r"answer in time|timeout", re.IGNORECASE)


class WaitingNotice(Struct, frozen=True):
    number: int
    address: str
    notice: Notice


class _Outbox(Struct):
    waiting: dict[int, Notice] = {}
    sending: tuple[int, ...] = ()
    message_id: str = ""
    retry_at: float = 0.0
    retry_s: float = FIRST_RETRY_S
    problem: str = ""
    is_flooded: bool = False
    used_until: float = -inf
    """Each message that may have arrived moves this on by its share of the day."""
    last_alarm_at: float = -inf
    last_seen: int = 0
    urgent: int = 0
    """The number of an alarm that came after a share of the day without any. No limit holds it back."""
    unanswered: dict[int, int] = {}
    """By notice, how often the server has not answered."""
    held_until: dict[int, float] = {}

    def note_new_alarms(self, now: float) -> None:
        for number, notice in self.waiting.items():
            if number > self.last_seen and notice.kind == "alarm":
                if now >= self.last_alarm_at + SHARE_OF_DAY_S:
                    self.urgent = number
                self.last_seen, self.last_alarm_at = number, now

    def count_message(self, now: float) -> None:
        self.used_until = max(self.used_until, now) + SHARE_OF_DAY_S

    def on_success(self, now: float) -> None:
        self.count_message(now)
        self.retry_at, self.retry_s, self.held_until = 0.0, FIRST_RETRY_S, {}

    def on_failure(self, now: float, problem: str) -> None:
        # A proxy may refuse for a moment, so an HTTP server must do so twice.
        is_login = "password" in problem or (problem == self.problem and re.search("HTTP 40[13]", problem))
        self.retry_at = now + (LOGIN_RETRY_S if is_login else self.retry_s)
        self.retry_s = min(2 * self.retry_s, MAX_RETRY_S)
        if _UNANSWERED.search(problem):
            self.count_message(now)
            for number in self.waiting.keys() & self.sending:
                count = self.unanswered[number] = self.unanswered.get(number, 0) + 1
                self.held_until[number] = now + REPEAT_AFTER_S[min(count, len(REPEAT_AFTER_S)) - 1]


class Notifier:
    def __init__(self, nonce: str, rows: Iterable[WaitingNotice], effects: EffectQueue) -> None:
        self.addresses: Mapping[str, str] = {}
        """Maps a lasting id of each address to its name for people. The shell sets it, and keeps the addresses."""
        self._nonce = nonce
        self._effects = effects
        self._outboxes = defaultdict[str, _Outbox](_Outbox)
        self._last_number = 0
        self._rate_limit = RateLimit(BURST, 1 / SUMMARY_EVERY_S)
        self._tests: dict[str, dict[str, Delivery]] = {}
        for row in sorted(rows, key=lambda row: row.number):
            self._outboxes[row.address].waiting[row.number] = row.notice
            self._last_number = row.number

    def add(self, notice: Notice) -> None:
        for address in self.addresses:
            outbox = self._outboxes[address]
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
            outbox.note_new_alarms(now)
            if outbox.sending or now < outbox.retry_at:
                continue
            if not (numbers := tuple(each for each in outbox.waiting if outbox.held_until.get(each, now) <= now)):
                continue
            is_within_limits = outbox.used_until < now + LONG_BURST * SHARE_OF_DAY_S and (
                bool(outbox.problem) or self._rate_limit.try_acquire(now, address)
            )
            outbox.is_flooded |= not is_within_limits
            if not is_within_limits and (outbox.urgent not in numbers or outbox.urgent in outbox.unanswered):
                continue
            is_summary = outbox.is_flooded or outbox.problem or len(numbers) >= BURST
            outbox.sending = numbers if is_summary else numbers[:1]
            outbox.message_id = f"{self._nonce}-{outbox.sending[-1]}"
            self._effects.emit(Notify(outbox.message_id, address, tuple(outbox.waiting[n] for n in outbox.sending)))

    def on_outcome(self, now: float, message: Notify, problem: str) -> None:
        """`problem` is empty if the address has taken the message, and holds no part of the address."""
        outbox = self._outboxes[message.address]
        if (test := self._tests.get(message.id)) is not None:
            name = self.addresses[message.address]
            test[message.address] = Delivery(address=name, state="failed" if problem else "sent", problem=problem)
            if not problem:
                outbox.on_success(now)
        elif outbox.sending and outbox.message_id == message.id:
            if problem:
                outbox.on_failure(now, problem)
            else:
                self._remove(outbox, outbox.sending)
                outbox.on_success(now)
            outbox.sending, outbox.problem, outbox.is_flooded = (), problem, False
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
            outbox.unanswered.pop(number, None)
            outbox.held_until.pop(number, None)
            if outbox.waiting.pop(number, None) is not None:
                self._effects.write(JournalRow(TABLE, (number,), None))
