"""The life cycle of a coordinator's process, which alternates between standing by and leading.

Coordinators that share a journal in PostgreSQL elect a leader by a lease in it. For each term of leadership the process
builds a `Core`, which holds the state and makes the decisions, and a `Service`, the event loop that connects the core
to the MQTT broker, the journal and the file stores.
"""

from __future__ import annotations

import contextlib
import logging
import secrets
import time
from functools import partial
from pathlib import Path
from typing import Final

from fog_common.bus.access import read_password
from fog_common.bus.base import BusEvent, OnEvent
from fog_common.bus.mqtt import MqttBus
from fog_common.compat.version import version
from fog_common.errors import ConfigError
from fog_common.files.folder import FolderFileStore
from fog_common.ids import COORDINATOR
from fog_common.system.inbox import Inbox, StopRequested
from fog_common.system.systemd_notify import WatchdogNotifier, notify
from fog_common.wire import topics
from fog_common.wire.types import MAX_FLEET_ITEMS
from fog_coordinator.core import Core
from fog_coordinator.shell import handover
from fog_coordinator.shell.broker_alarms import AlarmWatcher
from fog_coordinator.shell.broker_certificates import BrokerCertificates
from fog_coordinator.shell.config import CoordinatorConfig
from fog_coordinator.shell.database import is_postgresql
from fog_coordinator.shell.journal import Journal, JournalError
from fog_coordinator.shell.lease import LEASE_S, Lease, LeaseLost
from fog_coordinator.shell.message_sender import MessageSender
from fog_coordinator.shell.metrics_page import MetricsPages, ScrapeRequest, ScrapeResult
from fog_coordinator.shell.model_checker import ModelChecker
from fog_coordinator.shell.object_store import open_store
from fog_coordinator.shell.rabbitmq import RabbitMQUsers
from fog_coordinator.shell.result_folder import ResultFolder
from fog_coordinator.shell.service import Clock, InboxItem, Service
from fog_coordinator.shell.shared_files import SharedFiles
from fog_coordinator.shell.version_copies import VersionCopies
from fog_coordinator.state.credentials import Credentials
from fog_coordinator.state.effects import JournalTables
from fog_coordinator.state.wall_clock import WallClock

log = logging.getLogger(__name__)

BATCH_DELAY_S: Final = 0.02
"""Heartbeats that arrive within this time are read together, because waking up for one costs more than handling it."""
POLL_S: Final = 0.25
"""The time between two attempts of a standby to take the lease."""


def open_journal(config: CoordinatorConfig, folder: Path, lease: Lease | None = None) -> Journal:
    return Journal(config.journal, VersionCopies(folder), lease) if config.journal else Journal.in_folder(folder)


class CoordinatorProcess:
    """Holds what outlives a change of leader, such as the stores and the metrics pages.

    The process is in one of two phases:

    - Standing by. It is not connected to the broker, and polls the lease until it gets it.
    - Leading. It loads the journal and runs a new Service, until it is stopped, loses the lease, or gives it up for
      lack of a broker (see `handover`). Unless it was stopped, it stands by again with a new Lease.

    Nothing of the core is carried from one term to the next. Without PostgreSQL there is no lease, and the process
    always leads.
    """

    def __init__(self, config: CoordinatorConfig, credentials: Credentials, folder: Path) -> None:
        """Set up the stores. `folder` is the state folder, which the caller has locked."""
        self._config = config
        self._credentials = credentials
        self._folder = folder
        self._inbox: Inbox[InboxItem] = Inbox()
        self._stopping = False
        self._message_sender = MessageSender(config.notify)
        self._lease = Lease(config.journal) if is_postgresql(config.journal) else None
        self._results = ResultFolder(folder / "results")
        self._shared_files = (
            SharedFiles(folder, open_store(config.store, config.fleet), self._is_leader, self._journal_version)
            if config.store
            else None
        )
        self._rabbitmq_users = (
            RabbitMQUsers(config.broker, config.rabbitmq, config.fleet, self._is_leader) if config.rabbitmq else None
        )
        self._alarm_watcher = AlarmWatcher(config.broker, config.rabbitmq) if config.rabbitmq else None
        self._try_broker = partial(handover.reaches_broker, config.broker, config.fleet)
        self._broker_certificates = BrokerCertificates(config.broker)
        self._checker = ModelChecker(folder, self._inbox.put, shared_files=self._shared_files)

    def stop(self, stop_request: StopRequested) -> None:
        self._stopping = True
        self._inbox.put(stop_request)

    def run(self) -> int:
        """Stand by and lead in turn until `stop` is called, and return the exit code."""
        metrics = self._config.metrics
        with (
            contextlib.closing(MetricsPages(self._inbox.put).serve(metrics.host, metrics.port))
            if metrics.port
            else contextlib.nullcontext()
        ):
            if self._shared_files is not None:
                # Add the results of earlier jobs to the file store, which is shared with the other coordinators.
                self._results.link_all_into_store()
                self._shared_files.start(self._inbox.put)
            if self._alarm_watcher is not None:
                self._alarm_watcher.start()
            self._broker_certificates.start()
            if self._lease is None:
                return self._lead(self._inbox.put)
            wait_s = POLL_S
            is_leader = self._lease.acquire()  # only at the start does a database that cannot be used end the process
            while True:
                with contextlib.closing(self._lease):
                    try:
                        if not is_leader and not self._stand_by(self._lease, wait_s):
                            return 0
                        self._lead_until_handover()
                        if self._stopping:
                            return 0
                        wait_s = LEASE_S  # leaves the lease to the standby
                    except (LeaseLost, JournalError) as error:
                        wait_s = POLL_S
                        log.warning("%s; this one no longer leads", error)
                self._lease = Lease(self._config.journal)
                is_leader = False

    def _journal_version(self) -> int:
        return 0 if self._lease is None else self._lease.counter.files_changed_in

    def _is_leader(self) -> bool:
        return self._lease is None or self._lease.is_held()

    def _stand_by(self, lease: Lease, wait_s: float) -> bool:
        """Wait for the lease, and offer to take over from a leader that has lost the broker.

        The first attempt comes after `wait_s`. Return True once the lease is held, or False if the process must stop.
        """
        signals = handover.Signals(self._config.journal, handover.OFFER)
        with handover.in_background(handover.StandbySide(signals, self._try_broker)):
            return self._poll_lease(lease, wait_s)

    def _poll_lease(self, lease: Lease, wait_s: float) -> bool:
        notify("READY=1")
        watchdog = WatchdogNotifier()
        state = "standing by"
        due_at = time.monotonic() + wait_s
        store_warning = (
            "" if self._shared_files is not None else "; without `store`, this one will lack its results and models"
        )
        while not self._stopping:
            item = self._inbox.next(due_at - time.monotonic())
            if isinstance(item, ScrapeRequest):  # a request for the metrics or health pages
                item.answer(ScrapeResult({}, (state,)))
            now = time.monotonic()
            watchdog.notify_if_due(now)
            if now >= due_at and not self._stopping:
                try:
                    if lease.acquire():
                        return True
                    new_state = f"standing by: the coordinator on {lease.leader} leads{store_warning}"
                except ConfigError as error:
                    new_state = f"standing by: {error}"
                if new_state != state:
                    log.warning("%s", new_state)
                    notify(f"STATUS={new_state}")
                state = new_state
                due_at = time.monotonic() + POLL_S
        return False

    def _lead_until_handover(self) -> None:
        """Lead for one term, which also ends if only a standby reaches the broker."""
        signals = handover.Signals(self._config.journal, handover.CALL)
        side = handover.LeaderSide(signals, self._try_broker, partial(self._inbox.put, handover.StepDown()))

        def on_bus(event: BusEvent) -> None:
            side.on_bus(event)
            self._inbox.put(event)

        with handover.in_background(side):
            self._lead(on_bus)

    def _lead(self, on_bus: OnEvent) -> int:
        """Build a core from the journal, and run the service for one term. `on_bus` puts events into the inbox."""
        config, credentials, shared_files = self._config, self._credentials, self._shared_files
        if shared_files is not None:
            shared_files.catch_up()  # list the object store again, to see the former leader's last files
        journal = open_journal(config, self._folder, self._lease)
        # The coordinator's clock never goes back, so it starts no earlier than the journal's last time. `wall_clock`
        # holds its offsets from Unix time, now and in earlier runs.
        clock = Clock(journal.clock)
        wall_clock = WallClock(clock(), journal.offsets)
        wall_clock.update_offset(clock.offset_s())
        # With this secret the core authenticates the placement tables that it sends to nodes.
        keys = credentials.keys
        secret = keys.derive_secret("tables").hex() if keys else read_password(config.broker) or ""

        def make_core(tables: JournalTables) -> Core:
            core = Core(
                secrets.token_hex(6),  # a nonce that identifies this core
                tables,
                config.rules,
                version=version(),
                secret=secret,
                nodes=config.nodes,
                operators=config.operators,
                files=shared_files or FolderFileStore.in_state_dir(self._folder),
                credentials=credentials,
                wall=wall_clock,
            )
            core.broker_certificate_ends = self._broker_certificates.ends
            core.files.shared_store = shared_files
            # `claims` are functions that name the files which garbage collection must keep.
            core.files.claims.append(lambda: self._results.claimed_digests(core.job_table, shared_files is not None))
            return core

        core = make_core({} if journal.problem else journal.load())  # on a full disk, the service reads what it can
        # A message on this topic makes a coordinator that connected earlier disconnect. With a lease it is not sent,
        # because a deposed leader that reconnects would disconnect the new one.
        claim_topic = topics.connection_claim(config.fleet, COORDINATOR) if self._lease is None else ""
        # The send queue has room for a message to every node, which a change to a job's placement may need.
        bus = MqttBus(
            config.broker,
            f"{config.fleet}_{COORDINATOR}",
            on_bus,
            claim_topic=claim_topic,
            max_control_messages=MAX_FLEET_ITEMS,
            batch_delay_s=BATCH_DELAY_S,
        )
        log.info(
            "started fleet=%s broker=%s state=%s jobs=%d term=%d",
            config.fleet,
            config.broker.address_text,
            self._folder,
            len(core.job_table),
            journal.term,
        )
        return Service(
            config.fleet,
            core=core,
            make_core=make_core,
            journal=journal,
            results=self._results,
            start_model_check=self._checker.submit,
            bus=bus,
            inbox=self._inbox,
            clock=clock,
            offset_s=clock.offset_s,
            serves_metrics=bool(config.metrics.port),
            rabbitmq_users=self._rabbitmq_users,
            alarm_watcher=self._alarm_watcher,
            message_sender=self._message_sender,
        ).run()
