"""The coordinator's live shell: one inbox, one thread that owns the core and performs what it wants."""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Final

import msgspec

from fog_common.bus.base import Bus, BusEvent, Connected, Denied, Disconnected, Received
from fog_common.errors import FogError, WireError
from fog_common.files.spill_to_disk import SpillFolder
from fog_common.files.store import stored_file
from fog_common.system.inbox import Inbox, StopAsked
from fog_common.system.systemd_notify import Pulse, notify
from fog_common.wire import topics
from fog_common.wire.clocks import utc
from fog_coordinator.api.prometheus import Exporter
from fog_coordinator.core import Core
from fog_coordinator.messaging.exchange import Accept, Effect, Exchange, Store, Turned, Unsent, filters
from fog_coordinator.messaging.read_only import ReadOnlyExchange
from fog_coordinator.messaging.result_intake import Came
from fog_coordinator.registry.export_queue import CheckOutcome
from fog_coordinator.registry.model_card import card
from fog_coordinator.security.user_directories import RESPONSES, UserListing
from fog_coordinator.shell.internal_errors import Blame
from fog_coordinator.shell.journal import Journal, JournalError
from fog_coordinator.shell.lease import LeaseLost
from fog_coordinator.shell.metrics_page import Look, LookAsked
from fog_coordinator.shell.rabbitmq import RabbitMQUsers
from fog_coordinator.shell.result_folder import Results
from fog_coordinator.shell.shared_files import Synced
from fog_coordinator.state.disk_status import Storage
from fog_coordinator.state.effects import (
    Answer,
    ChangeUsers,
    CheckModel,
    Erase,
    EraseFiles,
    JournalRecord,
    ShareResult,
    Tables,
    Tell,
    TellBroker,
    one_transaction,
)
from fog_coordinator.state.leader_term import Term

log = logging.getLogger(__name__)

KEEP_S: Final = 60.0
"""Longest time between two writes of the counts to the journal."""
SCRAPED_KEEP_S: Final = 1.0
"""Time between two calls of Core.keep_some, which decides what to write while metrics are served."""
BATCH_S: Final = 0.05
"""Longest time for which waiting messages are handled before their rows are committed together."""
RETRY_S: Final = 2.0
"""Time after which a write that the disk refused is tried again."""
ROUND: Final = ("round", "closed_at", "updates", "examples", "numbers")
"""What the file beside a result tells of each round."""


Item = BusEvent | StopAsked | LookAsked | CheckOutcome | UserListing | Synced


class Clock:
    """The coordinator's seconds: they never jump while it runs and never go back over restarts. Unix time, unless the wall clock was ever wrong."""

    def __init__(self, latest: float) -> None:
        """latest: the last time that was ever recorded."""
        self._zero = max(time.time(), latest) - time.monotonic()

    def __call__(self) -> float:
        return self._zero + time.monotonic()

    def offset_s(self) -> float:
        """The wall clock minus these seconds."""
        return time.time() - self()


def incarnation(now: float, boots: int) -> int:
    """Number of this process as a sender of letters. It grows even if the count of starts was lost with the state, or went back with a copy."""
    return int(now) + boots


class Service:
    """The event loop of a coordinator that leads: it hands events to the core, commits its rows, and then performs its other effects."""

    def __init__(
        self,
        fleet: str,
        *,
        core: Core,
        begin: Callable[[Tables], Core],
        journal: Journal,
        results: Results,
        check: Callable[[CheckModel], None],
        bus: Bus,
        inbox: Inbox[Item],
        clock: Callable[[], float],
        offset_s: Callable[[], float] = lambda: 0.0,
        scraped: bool = False,
        users: RabbitMQUsers | None = None,
    ) -> None:
        """begin: makes a core from what the journal holds, should the present one meet a fault. scraped: metrics are served.
        check: starts a check, whose outcome comes to the inbox. offset_s: the wall clock minus `clock`."""
        self._fleet, self._scraped = fleet, scraped
        self._core, self._journal, self._results, self._bus, self._inbox, self._clock = core, journal, results, bus, inbox, clock
        self._users, core.term = users, Term(journal.term)
        self._incarnation = incarnation(clock(), journal.boots)
        self._space = SpillFolder(results.folder, syncs=True)
        self._exchange = Exchange(fleet, core, self._incarnation, self._send, self._space)
        self._begin, self._check, self._offset_s = begin, check, offset_s
        self._faults = Blame()
        self._joined = Connected()
        self._waiting: deque[Effect] = deque()
        self._retry_at: float | None = None
        self._problem: str | None = None
        """Why the journal takes nothing; None while it does."""
        self._unsaved: list[Came] = []
        self._unshared: dict[str, tuple[Came, set[str]]] = {}
        """Job -> its result, and the digests that the shared store must have before the job ends."""
        self._last: Received | None = None
        """The last message whose rows are not committed; a request is always the last of its commit."""
        self._broken = False
        """The core met a fault: nothing is handled before _renew."""
        self._sorry: Answer | None = None
        """Answer to the operator whose question met it."""
        self._stopped = False
        self._connected = False
        self._exporter = Exporter(core)
        self._pulse = Pulse()
        self._keep_at = 0.0
        self._bytes = {"sent": 0, "received": 0}
        self.rejected: dict[str, int] = {}
        """Messages that were dropped, by reason."""
        if journal.problem:
            self._renew(clock(), journal.problem)

    def run(self) -> int:
        """Until SIGTERM. Jobs go on without us. 0. LeaseLost if another coordinator has taken over."""
        self._bus.subscribe(*filters(self._fleet), qos=1)
        if self._core.broker_users.managed and self._users is None:
            self._bus.subscribe(RESPONSES)
        self._bus.start()
        notify("READY=1")
        self._say_state()
        try:
            while not self._stopped:
                self._turn(self._inbox.next(self._wake_at() - self._clock()))
        finally:
            self._bus.close()
            self._journal.close()
        log.info("stopped")
        return 0

    def _turn(self, item: Item | None) -> None:
        """Handle the item and those that wait behind it, then the timers; one commit serves them all."""
        self._check_lease()
        began = now = self._clock()
        self._follow_wall(now)
        while item is not None:
            self._handle(item, now)
            self._collect(now)
            now = self._clock()
            # A fault in a later message drops what waits, and only messages to nodes are sent again.
            unique = bool(self._waiting) and not isinstance(self._waiting[-1], Tell | JournalRecord)
            item = None if unique or self._broken or self._stopped or now >= began + BATCH_S else self._inbox.next(0.0)
        self._keep_time(now)
        self._perform(now)

    def _check_lease(self) -> None:
        """Without a valid lease, only answer questions; and not even that once the nodes obey a higher term."""
        if (lease := self._journal.lease) is not None and (problem := lease.problem()):
            if not self._problem:
                self._waiting.clear()
                self._renew(self._clock(), problem)
            if self._core.term.unwritten:
                raise LeaseLost

    def _follow_wall(self, now: float) -> None:
        wall = self._core.wall
        before_s = wall.offset_s
        if wall.follow(self._offset_s()):
            log.warning("the machine's clock was set by_s=%.0f to=%r", wall.offset_s - before_s, utc(wall.at(now)))
        self._journal.note_offset(wall.began, wall.offset_s)

    def _wake_at(self) -> float:
        times = [self._exchange.next_timer(), self._retry_at, self._pulse.next_at, self._keep_at]
        return min(time for time in times if time is not None)

    def _keep_time(self, now: float) -> None:
        at = self._exchange.next_timer()
        if at is not None and at <= now:
            self._guarded(lambda: self._exchange.on_timer(now))
        if self._retry_at is not None and now >= self._retry_at:
            self._perform(now)  # a new core must not cost an answer
            self._retry(now)
        if not self._core.storage.problem and (lack := self._space.problem):
            self._core.storage, self._retry_at = Storage(f"the coordinator has {lack}"), now + RETRY_S
        if now >= self._keep_at:
            self._keep(now)
        self._pulse.beat(now)

    def _retry(self, now: float) -> None:
        """Try again what the disk has refused."""
        self._retry_at = None
        if not self._problem:
            unsaved, self._unsaved, self._core.storage = self._unsaved, [], Storage()
            for came in unsaved:
                self._guarded(partial(self._exchange.on_result, now, came))
            self._collect(now)
            return
        try:
            self._journal.probe()
        except JournalError:
            self._retry_at = self._clock() + RETRY_S
        else:
            log.info("the journal can be written again")
            self._renew(now)

    # -- faults --------------------------------------------------------------------------------

    def _guarded(self, act: Callable[[], None], sender: str = "") -> None:
        """Every call of the core goes through here: a fault costs neither the process nor other jobs. sender: of a message of a node.

        A handler that raised may have left the core half changed. What it said is dropped, nothing more is handled, and _renew makes a new core.
        """
        if self._broken:
            return
        try:
            act()
        except WireError:
            raise
        except Exception as error:
            self._count("internal")
            text = self._faults.note(error, sender)
            self._broken = True
            self._sorry = self._exchange.drop(f"internal error in the coordinator: {text}; see its log")

    def _renew(self, now: float, problem: str | None = None) -> None:
        """Go on with a core from the journal, as after a crash. problem: why the journal takes nothing; the core then only answers questions.

        Nobody pays for the fault of an operator's question, which is answered with it.
        """
        old, readable = self._core, True
        try:
            tables = self._journal.load(failing=bool(problem))
        except JournalError as error:
            tables, problem, readable = {}, problem or str(error), False
        self._core = core = self._begin(tables)
        core.senders, core.term, self._unshared = old.senders, old.term, {}
        self._incarnation += 1
        self._exchange = (ReadOnlyExchange if problem else Exchange)(self._fleet, core, self._incarnation, self._send, self._space)
        self._exporter, self._unsaved, self._broken = Exporter(core), [], False
        self._problem, self._retry_at = problem, self._clock() + RETRY_S if problem else None
        if problem:
            core.storage = Storage(f"{problem}; until then jobs keep running, but the coordinator records and changes nothing", False, readable)
            log.error("%s", core.storage.problem)
        self._say_state()
        if self._connected:
            self._guarded(lambda: self._exchange.on_bus(now, replace(self._joined, refused=old.denied)))
        if self._sorry is not None:
            self._waiting.append(self._sorry)
            self._sorry = None
        elif not problem:
            self._guarded(lambda: self._faults.settle(now, core))

    def _say_state(self) -> None:
        state = f"connected, fleet {self._fleet}" if self._connected else "connecting"
        notify(f"STATUS={self._problem or state}")

    # -- in ----------------------------------------------------------------------------------

    def _handle(self, item: Item, now: float) -> None:
        match item:
            case Connected(_, refused):
                log.info("connected")
                self._say_deaf(refused)
                self._connected, self._joined = True, item
                self._say_state()
                self._guarded(lambda: self._exchange.on_bus(now, item))
            case Denied(refused):
                self._say_deaf(refused)
                self._guarded(lambda: self._exchange.on_bus(now, item))
            case Disconnected():
                self._connected = False
                self._guarded(lambda: self._exchange.on_bus(now, item))
            case Received(topic, payload):
                self._last = item
                self._bytes["received"] += len(payload)
                try:
                    self._guarded(lambda: self._exchange.on_bus(now, item), "" if topic == RESPONSES else topics.parse(topic).sender)
                except WireError as error:
                    self._reject(error.reason, topic, error)
            case CheckOutcome() if not self._problem:  # otherwise the next core starts the check again
                self._guarded(lambda: self._core.registrar.on_checked(now, item))
            case UserListing() if not self._problem:
                self._guarded(lambda: self._core.on_broker_users(now, item))
            case Synced() if (sharing := self._core.files.sharing) is not None:
                for job, (came, digests) in list(self._unshared.items()):
                    if all(map(sharing.is_shared, digests)) or any(self._core.files.store.size(digest) is None for digest in digests):
                        del self._unshared[job]
                        self._guarded(partial(self._exchange.on_result, now, came))
            case StopAsked():
                notify("STOPPING=1")
                self._stopped = True
                self._keep(now)
            case LookAsked():
                self._perform(now)  # the rows of this batch
                item.answer(self._look(now, item.samples))

    def _say_deaf(self, refused: tuple[str, ...]) -> None:
        if refused:
            log.error("the coordinator receives nothing: the broker refuses %s; correct its access list", ", ".join(refused))

    def _keep(self, now: float) -> None:
        self._keep_at = now + (SCRAPED_KEEP_S if self._scraped else KEEP_S)
        if not self._problem:
            self._guarded(partial(self._core.keep_some, now) if self._scraped and not self._stopped else self._core.keep)
            self._perform(now)

    def _look(self, now: float, samples: bool) -> Look:
        problems: tuple[str, ...] = () if self._connected else ("not connected to the broker",)
        problems += self._core.storage_problems
        if not samples:
            return Look({}, problems)
        try:
            return Look(self._exporter.collect(now, connected=self._connected, rejected=self.rejected, traffic=self._bytes), problems)
        except Exception as error:  # a failed scrape must not end the service
            log.exception("the metrics cannot be collected")
            return Look({}, problems, f"the metrics cannot be collected: {type(error).__name__}: {error}")

    def _reject(self, reason: str, topic: str, error: Exception) -> None:
        count = self._count(reason)
        if count & (count - 1) == 0:  # 1, 2, 4, 8 …: a flood must not fill the log
            log.warning("message rejected topic=%s reason=%s count=%d error=%s", topic[:200], reason, count, error)

    def _count(self, reason: str) -> int:
        self.rejected[reason] = self.rejected.get(reason, 0) + 1
        return self.rejected[reason]

    # -- out ---------------------------------------------------------------------------------

    def _perform(self, now: float) -> None:
        """All records in one transaction, then the other effects in order. If the journal refuses, they are dropped with their core."""
        self._collect(now)
        records, term = [effect for effect in self._waiting if isinstance(effect, JournalRecord)], self._core.term
        if term.unwritten and not self._problem:
            self._journal.note_term(term.number)
            records.append(JournalRecord(()))
        if records:
            try:
                self._journal.write(one_transaction(records), now)
                term.unwritten = False
            except JournalError as error:
                self._waiting.clear()
                self._renew(now, str(error))
                if self._last is not None:  # a request gets its refusal at once
                    self._handle(self._last, now)
                self._collect(now)
        self._last = None
        self._check_lease()
        while self._waiting:
            self._guarded(partial(self._tell, now, self._waiting.popleft()))
        if self._broken:
            self._renew(now, self._problem)
            self._perform(now)

    def _tell(self, now: float, effect: Effect) -> None:
        match effect:
            case Tell() | Answer():
                for frame in self._exchange.frames(now, effect):
                    self._send(*frame, qos=1)
            case TellBroker(topic, payload):
                self._send(topic, payload)
            case ChangeUsers() if self._users is not None:
                self._users.submit(effect, self._inbox.put)
            case ShareResult() if self._core.files.sharing is None:
                self._share_result(effect)
            case CheckModel():
                self._check(effect)
            case Erase(job):
                self._results.forget(job)
            case EraseFiles():
                self._core.files.erase(now, effect)
            case Accept():
                self._exchange.on_accepted(effect)

    def _collect(self, now: float) -> None:
        """Results are stored at once; everything else waits its turn."""
        while effects := self._exchange.take():
            for effect in effects:
                match effect:
                    case Store(came, files):
                        self._store(now, came, files)
                    case Turned(job, node, reason):
                        log.warning("result refused job=%s node=%s reason=%s", job, node, reason)
                    case Unsent(node, why):
                        log.error("a node cannot be sent its tasks node=%s why=%s", node, why)
                    case _:
                        self._waiting.append(effect)

    def _store(self, now: float, came: Came, files: tuple[memoryview, ...]) -> None:
        result, sharing = came.result, self._core.files.sharing
        try:
            if sharing is None:
                self._save(came, files)
            else:
                contents = (came.weights, *map(came.content, came.kept.values()), *files)
                digests = {self._put(content) for content in contents if content is not None}
                if not all(map(sharing.is_shared, digests)):
                    self._unshared[result.job] = came, digests
                    return
        except OSError as error:
            log.error("result cannot be stored, trying again job=%s error=%s", result.job, error)
            where = f"the result of {result.job} cannot be stored in {self._results.folder} on the coordinator's disk"
            self._core.storage = Storage(f"{where} ({error.strerror or error}); the job ends once there is room for it")
            self._unsaved.append(came)
            self._retry_at = now + RETRY_S
            return
        self._guarded(lambda: self._exchange.on_stored(now, came))

    def _put(self, content: bytes | memoryview) -> str:
        if not self._core.files.has(file := stored_file(content)):
            self._core.files.store.put(content)
        return file.digest

    def _save(self, came: Came, files: tuple[memoryview, ...]) -> None:
        result, entry = came.result, self._core.book[came.result.job]
        history = {record.round: record for record in (*(item.record for item in entry.history.after(0)), *result.history)}
        figures = {
            "job": result.job,
            "numbers": result.numbers,
            "why": result.why,
            "digest": came.digest,
            "history": [{name: getattr(history[number], name) for name in ROUND} for number in sorted(history)],
            "spec": entry.job.spec,
            "model": msgspec.to_builtins(card(entry, last=result.history)),
        }
        for number, blob in came.kept.items():
            if (content := came.content(blob)) is not None:
                self._results.keep(result.job, number, content)
        stored = {self._core.files.store.put(file).digest for file in files}
        self._results.save(result.job, came.weights, figures, came.digest if came.digest in stored else "")

    def _share_result(self, effect: ShareResult) -> None:
        try:
            self._results.share(effect.job, effect.round, effect.digest)
        except (OSError, ValueError) as error:
            log.error("the weights of a finished job cannot be handed out job=%s error=%s", effect.job, error)

    def _send(self, topic: str, payload: bytes, qos: int = 0) -> None:
        self._bytes["sent"] += len(payload)
        try:
            self._bus.publish(topic, payload, qos=qos)
        except (FogError, ValueError) as error:
            log.error("cannot send topic=%s error=%s", topic[:200], error)
