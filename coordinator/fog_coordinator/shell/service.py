"""The coordinator's event loop. One thread reads the inbox queue, owns the core, and performs the core's effects.

The exchange sits between the core and the bus, the connection to the MQTT broker: it validates what arrives and encodes
what is sent.

Several coordinators may share a journal and a store of files. Then only the holder of a lease leads, and its term, a
number that rises with each new leader, lets the nodes ignore former leaders.
"""

from __future__ import annotations

import logging
import time
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Final

import msgspec

from fog_common.bus.base import Bus, BusEvent, Connected, Disconnected, Received, SubscriptionDenied
from fog_common.errors import FogError, WireError
from fog_common.files.spill_to_disk import SpillFolder
from fog_common.files.store import stored_file
from fog_common.system.inbox import Inbox, StopRequested
from fog_common.system.systemd_notify import WatchdogNotifier, notify
from fog_common.wire import topics
from fog_common.wire.clocks import format_utc
from fog_coordinator.api.prometheus import MetricsExporter
from fog_coordinator.core import Core
from fog_coordinator.messaging.exchange import (
    AcknowledgeResult,
    DesiredTooLarge,
    Effect,
    Exchange,
    ResultRefused,
    StoreResult,
    inbox_filters,
)
from fog_coordinator.messaging.read_only import ReadOnlyExchange
from fog_coordinator.messaging.result_intake import ReceivedResult
from fog_coordinator.registry.export_queue import CheckOutcome
from fog_coordinator.registry.model_card import build_model_card
from fog_coordinator.security.user_directories import RESPONSE_TOPIC, UserListing
from fog_coordinator.shell.broker_alarms import AlarmWatcher
from fog_coordinator.shell.handover import StepDown
from fog_coordinator.shell.internal_errors import FaultTracker
from fog_coordinator.shell.journal import Journal, JournalError
from fog_coordinator.shell.lease import LeaseLost
from fog_coordinator.shell.message_sender import MessageOutcome, MessageSender
from fog_coordinator.shell.metrics_page import ScrapeRequest, ScrapeResult
from fog_coordinator.shell.rabbitmq import RabbitMQUsers
from fog_coordinator.shell.result_folder import ResultFolder
from fog_coordinator.shell.search_thread import SearchThread
from fog_coordinator.shell.shared_files import StoreSynced
from fog_coordinator.state.disk_status import DiskStatus
from fog_coordinator.state.effects import (
    ChangeUsers,
    CheckModel,
    CopyResult,
    EraseFiles,
    EraseResult,
    JournalRecord,
    JournalTables,
    Notify,
    SendReply,
    SendToBroker,
    SendToNode,
    ShareResult,
    merge_records,
)
from fog_coordinator.state.leader_term import LeaderTerm

log = logging.getLogger(__name__)

PERSIST_INTERVAL_S: Final = 60.0
"""The longest time between two writes of the counters (the running totals behind the metrics) to the journal."""
SCRAPED_PERSIST_INTERVAL_S: Final = 1.0
"""The time between two partial writes of the counters, which replace the full ones while metrics are served."""
BATCH_S: Final = 0.05
"""The longest time for which queued messages are handled before their rows are committed together."""
RETRY_S: Final = 2.0
SAVED_ROUND_FIELDS: Final = ("round", "closed_at", "updates", "examples", "numbers")
"""The fields of each round that go into a result's JSON file. "numbers" holds the round's metrics."""


InboxItem = (
    BusEvent | StopRequested | StepDown | ScrapeRequest | CheckOutcome | UserListing | StoreSynced | MessageOutcome
)


class Clock:
    """The coordinator's time in seconds, which never jumps while it runs and never goes back across restarts.

    It equals Unix time unless the machine's wall clock has been wrong at some point.
    """

    def __init__(self, latest_recorded_at: float) -> None:
        """Start at the wall clock's time, or at the latest time in the journal if that is later."""
        self._monotonic_origin = max(time.time(), latest_recorded_at) - time.monotonic()

    def __call__(self) -> float:
        return self._monotonic_origin + time.monotonic()

    def offset_s(self) -> float:
        """Return the wall clock's time minus the coordinator's time."""
        return time.time() - self()


def incarnation(now: float, start_count: int) -> int:
    """Return the number by which receivers tell this process from earlier ones.

    It includes the time, so it grows even if the start count was lost with the state or was reset by a restore.
    """
    return int(now) + start_count


class Service:
    """The event loop of the leading coordinator.

    It holds the core, the exchange that feeds the core, the journal, and the effects that are still to be performed.
    Each iteration hands a batch of events to the core, runs the timers, commits the resulting journal rows in one
    transaction, and then performs the other effects in order. The service is in one of three modes:

    - Normal. It ends when a handler raises or the journal cannot be written.
    - Faulted. A handler has raised an unexpected exception, so the core may be inconsistent. Nothing more is handled
      until a new core has been built from the journal, at the end of the same iteration.
    - Read-only. A journal write has failed, or the lease cannot be renewed. A core built from the journal answers read
      requests and decides nothing. The journal is probed every RETRY_S, and a new core resumes once that succeeds.

    Invariants:

    - Only this thread touches the core. Other threads put items into the inbox.
    - No effect is performed before the journal rows that precede it are durable, so a crash loses nothing that a node
      or an operator has been told. If the commit fails, the effects are dropped together with the core.
    - A job's result is stored before the core learns of it, and is acknowledged only after the commit.
    """

    def __init__(
        self,
        fleet: str,
        *,
        core: Core,
        make_core: Callable[[JournalTables], Core],
        journal: Journal,
        results: ResultFolder,
        start_model_check: Callable[[CheckModel], None],
        bus: Bus,
        inbox: Inbox[InboxItem],
        clock: Callable[[], float],
        offset_s: Callable[[], float] = lambda: 0.0,
        serves_metrics: bool = False,
        rabbitmq_users: RabbitMQUsers | None = None,
        alarm_watcher: AlarmWatcher | None = None,
        message_sender: MessageSender | None = None,
    ) -> None:
        """Set up the service, in read-only mode if the journal cannot be written.

        `make_core` builds a new core from the journal's tables. `start_model_check` starts a check of a model whose
        outcome arrives in the inbox. `offset_s` returns the wall clock's time minus `clock`.
        """
        self._fleet = fleet
        self._serves_metrics = serves_metrics
        self._journal = journal
        self._results = results
        self._bus = bus
        self._inbox = inbox
        self._clock = clock
        self._rabbitmq_users = rabbitmq_users
        self._alarm_watcher = alarm_watcher
        self._message_sender = message_sender or MessageSender()
        self._search_thread = SearchThread()
        core.term = LeaderTerm(journal.term)
        self._incarnation = incarnation(clock(), journal.start_count)
        self._spill_folder = SpillFolder(results.folder, sync_writes=True)
        self._attach(core, Exchange)
        self._make_core = make_core
        self._start_model_check = start_model_check
        self._offset_s = offset_s
        self._faults = FaultTracker()
        self._last_connected_event = Connected()
        self._pending_effects: deque[Effect] = deque()
        self._retry_at: float | None = None
        self._journal_problem: str | None = None
        """The reason why the journal cannot be written, or None while it can."""
        self._unsaved_results: list[ReceivedResult] = []
        self._unshared_results: dict[str, tuple[ReceivedResult, set[str]]] = {}
        """By job, the result that waits for the shared store, and the digests that must be there before it ends."""
        self._uncommitted_message: Received | None = None
        """The last message whose rows are not committed yet. A request is always the last message of its commit."""
        self._core_faulted = False
        """Whether a handler has raised. Nothing is handled until `_rebuild_core` has run."""
        self._fault_reply: SendReply | None = None
        """The error reply for the operator whose request caused the fault."""
        self._stopped = False
        self._connected = False
        self._watchdog = WatchdogNotifier()
        self._next_persist_at = 0.0
        self._traffic_bytes = {"sent": 0, "received": 0}
        self.rejected = Counter[str]()
        """Messages that were dropped, by reason."""
        if journal.problem:
            self._rebuild_core(clock(), journal.problem)

    def _attach(self, core: Core, exchange_class: type[Exchange]) -> None:
        """Begin to work with this core."""
        self._core = core
        core.alarms.notifier.addresses = self._message_sender.addresses
        core.node_table.search, core.node_table.planning_turn = self._search_thread.search, self._search_thread.turn
        core.journal_warnings = self._journal.warnings
        self._exchange = exchange_class(self._fleet, core, self._incarnation, self._send, self._spill_folder)
        self._exporter = MetricsExporter(core)

    def run(self) -> int:
        """Run until asked to stop or step down, and return the exit code 0. Jobs keep running without the coordinator.

        Raises:
            LeaseLost: Another coordinator has taken over.
        """
        self._bus.subscribe(*inbox_filters(self._fleet), qos=1)
        # If the coordinator manages mosquitto's user accounts, the broker answers its commands on this topic.
        if self._core.broker_users.managed and self._rabbitmq_users is None:
            self._bus.subscribe(RESPONSE_TOPIC)
        self._bus.start()
        notify("READY=1")
        self._notify_status()
        try:
            while not self._stopped:
                self._process_batch(self._inbox.next(self._next_wakeup_at() - self._clock()))
        finally:
            self._bus.close()
            self._journal.close()
        log.info("stopped")
        return 0

    def _process_batch(self, item: InboxItem | None) -> None:
        """Handle the item and those queued behind it, then run the timers, and commit once for all of them."""
        self._check_lease()
        started_at = now = self._clock()
        self._update_wall_clock(now)
        while item is not None:
            self._handle(item, now)
            self._collect_effects(now)
            now = self._clock()
            # A fault in a later message could drop the pending effects. A dropped message to a node is sent again
            # later, but a reply to an operator, for example, is not. Such an effect therefore ends the batch.
            must_commit_now = bool(self._pending_effects) and not isinstance(
                self._pending_effects[-1], SendToNode | JournalRecord
            )
            ends_batch = must_commit_now or self._core_faulted or self._stopped or now >= started_at + BATCH_S
            item = None if ends_batch else self._inbox.next(0.0)
        self._run_timers(now)
        self._commit_and_perform(now)

    def _check_lease(self) -> None:
        """Switch to read-only mode if the lease has lapsed. Raise LeaseLost if the nodes follow a higher term."""
        if (lease := self._journal.lease) and (problem := lease.problem()):
            if not self._journal_problem:
                self._pending_effects.clear()
                self._rebuild_core(self._clock(), problem)
            if self._core.term.needs_commit:  # a node has reported a higher term
                raise LeaseLost

    def _update_wall_clock(self, now: float) -> None:
        wall_clock = self._core.wall_clock
        old_offset_s = wall_clock.offset_s
        if wall_clock.update_offset(self._offset_s(), now):
            log.warning(
                "the machine's clock was set by_s=%.0f to=%r",
                wall_clock.offset_s - old_offset_s,
                format_utc(wall_clock.unix_time(now)),
            )
        self._journal.set_clock_offset(wall_clock.offset_since, wall_clock.offset_s)

    def _next_wakeup_at(self) -> float:
        times = [self._exchange.next_timer(), self._retry_at, self._watchdog.next_at, self._next_persist_at]
        return min(time for time in times if time is not None)

    def _run_timers(self, now: float) -> None:
        due_at = self._exchange.next_timer()
        if due_at is not None and due_at <= now:
            self._call_guarded(lambda: self._exchange.on_timer(now))
        if self._retry_at is not None and now >= self._retry_at:
            self._commit_and_perform(now)  # send pending replies before the core is replaced
            self._retry_failed_writes(now)
        if not self._core.disk_status.problem and (disk_problem := self._spill_folder.problem):
            self._core.disk_status = DiskStatus(f"the coordinator has {disk_problem}")
            self._retry_at = now + RETRY_S
        if now >= self._next_persist_at:
            self._persist_counters(now)
        self._watchdog.notify_if_due(now)

    def _retry_failed_writes(self, now: float) -> None:
        """Try again to store the unsaved results, or to leave read-only mode."""
        self._retry_at = None
        if not self._journal_problem:
            unsaved, self._unsaved_results = self._unsaved_results, []
            self._core.disk_status = DiskStatus()
            for received in unsaved:
                self._call_guarded(partial(self._exchange.on_result, now, received))
            self._collect_effects(now)
            return
        try:
            self._journal.probe()
        except JournalError:
            self._retry_at = self._clock() + RETRY_S
        else:
            log.info("the journal can be written again")
            self._rebuild_core(now)

    # -- faults --------------------------------------------------------------------------------

    def _call_guarded(self, action: Callable[[], None], sender: str = "") -> None:
        """Call into the core so that an exception ends neither the process nor other jobs.

        Every call of the core goes through here. A handler that raises may leave the core half changed, so its effects
        are dropped and nothing more is handled until `_rebuild_core` has run. `sender` is the user whose message is
        being handled, if any.
        """
        if self._core_faulted:
            return
        try:
            action()
        except WireError:
            raise
        except Exception as error:
            self.rejected["internal"] += 1
            text = self._faults.record_fault(error, sender)
            self._core_faulted = True
            self._fault_reply = self._exchange.discard_effects(
                f"internal error in the coordinator: {text}; see its log"
            )

    def _rebuild_core(self, now: float, problem: str | None = None) -> None:
        """Replace the core with one built from the journal, as after a crash.

        `problem` is the reason why the journal cannot be written; with it the new core is read-only. A fault that an
        operator's request caused is returned to that operator. Any other counts against its sender or its job.
        """
        old_core = self._core
        readable = True
        try:
            tables = self._journal.load(allow_cached=bool(problem))
        except JournalError as error:
            tables = {}
            problem = problem or str(error)
            readable = False
        core = self._make_core(tables)
        core.refused_senders = old_core.refused_senders
        core.term = old_core.term
        self._unshared_results = {}
        self._incarnation += 1
        self._attach(core, ReadOnlyExchange if problem else Exchange)
        self._unsaved_results = []
        self._core_faulted = False
        self._journal_problem = problem
        self._retry_at = self._clock() + RETRY_S if problem else None
        if problem:
            core.disk_status = DiskStatus(
                f"{problem}; until then jobs keep running, but the coordinator records and changes nothing",
                writable=False,
                readable=readable,
            )
            log.error("%s", core.disk_status.problem)
        operators, nodes = old_core.revocations.to_hand_over(write_failed=bool(problem))
        self._call_guarded(lambda: core.take_over_revocations(now, operators, nodes))
        self._notify_status()
        if self._connected:
            self._on_bus(now, replace(self._last_connected_event, refused=old_core.denied_subscriptions))
        if self._fault_reply is not None:
            self._pending_effects.append(self._fault_reply)
            self._fault_reply = None
        elif not problem:
            self._call_guarded(lambda: self._faults.attribute_last_fault(now, core))

    def _notify_status(self) -> None:
        state = f"connected, fleet {self._fleet}" if self._connected else "connecting"
        notify(f"STATUS={self._journal_problem or state}")

    # -- input -------------------------------------------------------------------------------

    def _handle(self, item: InboxItem, now: float) -> None:
        match item:
            case Connected(_, denied_filters):
                log.info("connected")
                self._log_denied_subscriptions(denied_filters)
                self._connected = True
                self._last_connected_event = item
                self._notify_status()
                self._on_bus(now, item)
            case SubscriptionDenied(denied_filters):
                self._log_denied_subscriptions(denied_filters)
                self._on_bus(now, item)
            case Disconnected():
                self._connected = False
                self._on_bus(now, item)
            case Received(topic, payload):
                self._uncommitted_message = item
                self._traffic_bytes["received"] += len(payload)
                try:
                    sender = "" if topic == RESPONSE_TOPIC else topics.parse(topic).sender
                    self._on_bus(now, item, sender)
                except WireError as error:
                    self._reject(topic, error)
            case CheckOutcome() if not self._journal_problem:  # otherwise the next core starts the check again
                self._call_guarded(lambda: self._core.registrar.on_checked(now, item))
            case MessageOutcome(message, problem) if not self._journal_problem:
                self._call_guarded(lambda: self._core.alarms.notifier.on_outcome(now, message, problem))
            case UserListing():
                self._call_guarded(lambda: self._core.on_broker_users(now, item))
            case StoreSynced() if (shared_store := self._core.files.shared_store) is not None:
                for job, (received, digests) in list(self._unshared_results.items()):
                    all_shared = all(map(shared_store.is_shared, digests))
                    # If a file has vanished meanwhile, handling the result again stores it again.
                    if all_shared or any(self._core.files.store.size(digest) is None for digest in digests):
                        del self._unshared_results[job]
                        self._call_guarded(partial(self._exchange.on_result, now, received))
            case StopRequested():
                notify("STOPPING=1")
                self._stopped = True
                self._persist_counters(now)
            case StepDown():
                log.warning("this coordinator reaches no broker but a standby does, so it gives up the lease")
                self._stopped = True
                self._persist_counters(now)
            case ScrapeRequest():
                self._commit_and_perform(now)  # the metrics must show only what is committed
                item.answer(self._scrape(now, item.with_samples))

    def _on_bus(self, now: float, event: BusEvent, sender: str = "") -> None:
        self._call_guarded(lambda: self._exchange.on_bus(now, event), sender)

    def _log_denied_subscriptions(self, denied_filters: tuple[str, ...]) -> None:
        if denied_filters:
            log.error(
                "the coordinator receives nothing: the broker refuses %s; correct its access list",
                ", ".join(denied_filters),
            )

    def _persist_counters(self, now: float) -> None:
        self._next_persist_at = now + (SCRAPED_PERSIST_INTERVAL_S if self._serves_metrics else PERSIST_INTERVAL_S)
        if not self._journal_problem:
            if self._serves_metrics and not self._stopped:
                self._call_guarded(partial(self._core.fleet_state.persist_some_counters, now))
            else:
                self._call_guarded(self._core.fleet_state.persist_counters)
            self._commit_and_perform(now)

    def _scrape(self, now: float, with_samples: bool) -> ScrapeResult:
        problems: tuple[str, ...] = () if self._connected else ("not connected to the broker",)
        alarms = self._alarm_watcher.alarms if self._alarm_watcher else ()
        problems += (*map(str, alarms), *self._core.storage_problems)
        if not with_samples:
            return ScrapeResult({}, problems)
        try:
            samples = self._exporter.collect(
                now, connected=self._connected, rejected=self.rejected, traffic=self._traffic_bytes
            )
            if alarms:
                samples["fog_broker_alarm"] = [((alarm.host, alarm.resource), 1.0) for alarm in alarms]
            return ScrapeResult(samples, problems)
        except Exception as error:  # a failed scrape must not end the service
            log.exception("the metrics cannot be collected")
            return ScrapeResult({}, problems, f"the metrics cannot be collected: {type(error).__name__}: {error}")

    def _reject(self, topic: str, error: WireError) -> None:
        reason = error.reason
        self.rejected[reason] += 1
        count = self.rejected[reason]
        if count & (count - 1) == 0:  # only at powers of two, so that a flood cannot fill the log
            log.warning("message rejected topic=%s reason=%s count=%d error=%s", topic[:200], reason, count, error)

    # -- output ------------------------------------------------------------------------------

    def _commit_and_perform(self, now: float) -> None:
        """Commit all pending journal records in one transaction, then perform the other effects in order.

        If the commit fails, the effects are dropped and the core is replaced by a read-only one.
        """
        self._collect_effects(now)
        records = [effect for effect in self._pending_effects if isinstance(effect, JournalRecord)]
        term = self._core.term
        if term.needs_commit and not self._journal_problem:
            self._journal.set_term(term.number)
            records.append(JournalRecord(()))  # forces a commit even if there are no rows
        if records:
            try:
                self._journal.write(merge_records(records), now)
                term.needs_commit = False
            except JournalError as error:
                self._pending_effects.clear()
                self._rebuild_core(now, str(error))
                if self._uncommitted_message is not None:  # let the read-only core refuse the request at once
                    self._handle(self._uncommitted_message, now)
                self._collect_effects(now)
        self._uncommitted_message = None
        self._check_lease()
        while self._pending_effects:
            self._call_guarded(partial(self._perform_effect, now, self._pending_effects.popleft()))
        if self._core_faulted:
            self._rebuild_core(now, self._journal_problem)
            self._commit_and_perform(now)

    def _perform_effect(self, now: float, effect: Effect) -> None:
        match effect:
            case SendToNode() | SendReply():
                for frame in self._exchange.encode_frames(now, effect):
                    self._send(*frame, qos=1)
            case SendToBroker(topic, payload):
                self._send(topic, payload)
            case ChangeUsers() if self._rabbitmq_users is not None:
                self._rabbitmq_users.submit(effect, self._inbox.put)
            case ShareResult() if self._core.files.shared_store is None:
                self._share_result(effect)
            case CheckModel():
                self._start_model_check(effect)
            case Notify():
                self._message_sender.submit(effect, self._inbox.put)
            case EraseResult(job):
                self._results.delete(job)
            case EraseFiles():
                self._core.files.erase(now, effect)
            case AcknowledgeResult():
                self._exchange.on_accepted(effect)

    def _collect_effects(self, now: float) -> None:
        """Take the exchange's effects. Results are stored at once, and the other effects are queued for the commit."""
        while effects := self._exchange.take_effects():
            for effect in effects:
                match effect:
                    case StoreResult(received, files):
                        self._store_result(now, received, files)
                    case CopyResult(job, new_id):
                        try:
                            self._results.copy(job, new_id)
                        except OSError as error:  # the job must keep its id, or it would lose its result
                            self._pending_effects.clear()
                            self._rebuild_core(now, f"the result of {job} cannot be renamed: {error.strerror or error}")
                            return
                    case ResultRefused(job, node, reason):
                        log.warning("result refused job=%s node=%s reason=%s", job, node, reason)
                    case DesiredTooLarge(node, unsent_reason):  # `Desired` is the message that lists a node's tasks
                        log.error("a node cannot be sent its tasks node=%s why=%s", node, unsent_reason)
                    case _:
                        self._pending_effects.append(effect)

    def _store_result(self, now: float, received: ReceivedResult, files: tuple[memoryview, ...]) -> None:
        """Make a job's result durable and report that to the exchange.

        If the disk or the shared store is not ready, keep the result for later.
        """
        result = received.result
        shared_store = self._core.files.shared_store
        try:
            if shared_store is None:
                self._save_to_result_folder(received, files)
            else:
                contents = (received.weights, *map(received.content, received.kept_models.values()), *files)
                digests = {self._store_file(content) for content in contents if content is not None}
                if not all(map(shared_store.is_shared, digests)):
                    self._unshared_results[result.job] = received, digests
                    return
        except OSError as error:
            log.error("result cannot be stored, trying again job=%s error=%s", result.job, error)
            where = f"the result of {result.job} cannot be stored in {self._results.folder} on the coordinator's disk"
            self._core.disk_status = DiskStatus(
                f"{where} ({error.strerror or error}); the job ends once there is room for it"
            )
            self._unsaved_results.append(received)
            self._retry_at = now + RETRY_S
            return
        self._call_guarded(lambda: self._exchange.on_stored(now, received))

    def _store_file(self, content: bytes | memoryview) -> str:
        file = stored_file(content)
        if not self._core.files.has(file):
            self._core.files.store.put(content)
        return file.digest

    def _save_to_result_folder(self, received: ReceivedResult, files: tuple[memoryview, ...]) -> None:
        result = received.result
        entry = self._core.job_table[result.job]
        history = {record.round: record for record in (*entry.history.records, *result.history)}
        metadata = {
            "job": result.job,
            "numbers": result.metrics,
            "why": result.reason,
            "digest": received.digest,
            "history": [
                {name: getattr(history[round_number], name) for name in SAVED_ROUND_FIELDS}
                for round_number in sorted(history)
            ],
            "spec": entry.job.spec,
            "model": msgspec.to_builtins(build_model_card(entry, final_records=result.history)),
        }
        for round_number, blob in received.kept_models.items():
            if (content := received.content(blob)) is not None:
                self._results.save_round(result.job, round_number, content)
        stored_digests = {self._core.files.store.put(file).digest for file in files}
        stored_weights_digest = received.digest if received.digest in stored_digests else ""
        self._results.save(result.job, received.weights, metadata, stored_weights_digest)

    def _share_result(self, effect: ShareResult) -> None:
        """Link a result's weights into the file store, from which operators download them.

        "Share" here means to hand out, and has nothing to do with the store that several coordinators share.
        """
        try:
            self._results.link_into_store(effect.job, effect.round, effect.digest)
        except (OSError, ValueError) as error:
            log.error("the weights of a finished job cannot be handed out job=%s error=%s", effect.job, error)

    def _send(self, topic: str, payload: bytes, qos: int = 0) -> None:
        self._traffic_bytes["sent"] += len(payload)
        try:
            self._bus.publish(topic, payload, qos=qos)
        except (FogError, ValueError) as error:
            log.error("cannot send topic=%s error=%s", topic[:200], error)
