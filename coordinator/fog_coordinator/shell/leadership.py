"""The life of a coordinator's process: it stands by until it has the lease, leads until it loses it, and stands by again."""

from __future__ import annotations

import contextlib
import logging
import secrets
import time
from pathlib import Path
from typing import Final

from fog_common.bus.access import password
from fog_common.bus.mqtt import MqttBus
from fog_common.compat.version import version
from fog_common.errors import ConfigError
from fog_common.files.folder import FileFolder
from fog_common.ids import COORDINATOR
from fog_common.system.inbox import Inbox, StopAsked
from fog_common.system.systemd_notify import Pulse, notify
from fog_common.wire import topics
from fog_common.wire.types import MANY
from fog_coordinator.core import Core
from fog_coordinator.shell.config import CoordinatorConfig
from fog_coordinator.shell.database import is_postgresql
from fog_coordinator.shell.journal import Journal, JournalError
from fog_coordinator.shell.lease import Lease, LeaseLost
from fog_coordinator.shell.metrics_page import Look, LookAsked, Scrapes
from fog_coordinator.shell.model_checker import Checker
from fog_coordinator.shell.object_store import open_store
from fog_coordinator.shell.rabbitmq import RabbitMQUsers
from fog_coordinator.shell.result_folder import Results
from fog_coordinator.shell.service import Clock, Item, Service
from fog_coordinator.shell.shared_files import SharedFiles
from fog_coordinator.shell.version_copies import VersionCopies
from fog_coordinator.state.credentials import Credentials
from fog_coordinator.state.effects import Tables
from fog_coordinator.state.wall_clock import WallClock

log = logging.getLogger(__name__)

GATHER_S: Final = 0.02
"""Heartbeats within this time are read together: waking up for one costs more than handling it."""
POLL_S: Final = 0.25
"""Between two attempts of a standby to take the lease."""


def open_journal(config: CoordinatorConfig, folder: Path, lease: Lease | None = None) -> Journal:
    return Journal(config.journal, VersionCopies(folder), lease) if config.journal else Journal.in_folder(folder)


class Process:
    """Holds what outlives a change of leader, such as the stores and the metrics pages, and runs a Service while it leads."""

    def __init__(self, config: CoordinatorConfig, credentials: Credentials, folder: Path) -> None:
        """folder: of the state, which the caller has locked."""
        self._config, self._credentials, self._folder = config, credentials, folder
        self._inbox: Inbox[Item] = Inbox()
        self._stopping = False
        self._lease = Lease(config.journal) if is_postgresql(config.journal) else None
        self._results = Results(folder / "results")
        self._shared = SharedFiles(folder, open_store(config.store, config.fleet), self._leads) if config.store is not None else None
        self._users = RabbitMQUsers(config.broker, config.rabbitmq, config.fleet, self._leads) if config.rabbitmq is not None else None
        self._checker = Checker(folder, self._inbox.put, shared=self._shared)

    def stop(self, asked: StopAsked) -> None:
        self._stopping = True
        self._inbox.put(asked)

    def run(self) -> int:
        """Until `stop`. Without PostgreSQL there is no lease, and the process leads at once."""
        metrics = self._config.metrics
        with contextlib.closing(Scrapes(self._inbox.put).serve(metrics.host, metrics.port)) if metrics.port else contextlib.nullcontext():
            if self._shared is not None:
                self._results.share_all()
                self._shared.start(self._inbox.put)
            if self._lease is None:
                return self._lead()
            leads = self._lease.acquire()  # only at the start does a database that cannot be used end the process
            while True:
                with contextlib.closing(self._lease):
                    try:
                        return self._lead() if leads or self._stand_by(self._lease) else 0
                    except (LeaseLost, JournalError) as error:
                        log.warning("%s; this one no longer leads", error)
                self._lease, leads = Lease(self._config.journal), False

    def _leads(self) -> bool:
        return self._lease is None or self._lease.is_held()

    def _stand_by(self, lease: Lease) -> bool:
        """Wait for the lease, off the broker. False: the process is to stop."""
        notify("READY=1")
        pulse, state, due_at = Pulse(), "standing by", time.monotonic() + POLL_S
        lack = "" if self._shared is not None else "; without `store`, this one will lack its results and models"
        while not self._stopping:
            if isinstance(item := self._inbox.next(due_at - time.monotonic()), LookAsked):
                item.answer(Look({}, (state,)))
            pulse.beat(now := time.monotonic())
            if now >= due_at and not self._stopping:
                try:
                    if lease.acquire():
                        return True
                    news = f"standing by: the coordinator on {lease.leader} leads{lack}"
                except ConfigError as error:
                    news = f"standing by: {error}"
                if news != state:
                    log.warning("%s", news)
                    notify(f"STATUS={news}")
                state, due_at = news, time.monotonic() + POLL_S
        return False

    def _lead(self) -> int:
        config, credentials, shared = self._config, self._credentials, self._shared
        if shared is not None:
            shared.catch_up()
        journal = open_journal(config, self._folder, self._lease)
        clock = Clock(journal.clock)
        wall = WallClock(clock(), journal.offsets)
        wall.follow(clock.offset_s())
        secret = credentials.keys.secret("tables").hex() if credentials.keys is not None else password(config.broker) or ""

        def begin(tables: Tables) -> Core:
            core = Core(
                secrets.token_hex(6),
                tables,
                config.rules,
                version=version(),
                secret=secret,
                nodes=config.nodes,
                operators=config.operators,
                files=shared or FileFolder.under(self._folder),
                credentials=credentials,
                wall=wall,
            )
            core.files.sharing = shared
            core.files.claims.append(lambda: self._results.claims(core.book, shared is not None))
            return core

        core = begin({} if journal.problem else journal.load())  # the service then reads what it can
        # With a lease there is no seat: a deposed leader that reconnects would push the new one off the broker.
        seat = topics.seat(config.fleet, COORDINATOR) if self._lease is None else ""
        # The queue holds a message for every node, as a new view may need.
        bus = MqttBus(config.broker, f"{config.fleet}_{COORDINATOR}", self._inbox.put, seat=seat, max_control=MANY, gather_s=GATHER_S)
        log.info("started fleet=%s broker=%s state=%s jobs=%d term=%d", config.fleet, config.broker.where, self._folder, len(core.book), journal.term)
        return Service(
            config.fleet,
            core=core,
            begin=begin,
            journal=journal,
            results=self._results,
            check=self._checker.submit,
            bus=bus,
            inbox=self._inbox,
            clock=clock,
            offset_s=clock.offset_s,
            scraped=bool(config.metrics.port),
            users=self._users,
        ).run()
