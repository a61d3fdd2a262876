"""Starts a feed for each source of a serving job that this node has, and adds their states to the worker's reports."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from fog_agent.shared.pipe_frames import StateReport, WorkerSetup
from fog_agent.sources.opening import open_source
from fog_agent.worker.events.blind_spots import KnownMachines
from fog_agent.worker.events.feed import Feed, FeedPlan
from fog_agent.worker.events.machine_memories import prune_memories
from fog_agent.worker.events.publisher import Answer, EventPublisher
from fog_agent.worker.events.roles import SourceRoles
from fog_agent.worker.http.worker_interface import InferenceWorker
from fog_agent.worker.monitor.class_tally import may_count_classes
from fog_common.errors import ConfigError
from fog_common.wire.serving.source_problems import is_healthy
from fog_common.wire.serving.takeover import MachineRoles, RoleStates

CLOSE_TIMEOUT_S: Final = 3.0


class Feeds:
    """All feeds of one worker. The job's `plan` only names sources and brokers, and `setup` says where they are."""

    def __init__(
        self, worker: InferenceWorker, setup: WorkerSetup, model: str, plan: FeedPlan, submitted_at: float = 0.0
    ) -> None:
        files = {name: _source_file(setup, name) for name in setup.sources.keys() & plan.sources}
        is_only_source = len(files) == 1
        self._configs = setup.sources
        self.by_source = {
            name: Feed(
                name,
                config.kind,
                plan,
                worker,
                partial(
                    open_source,
                    name,
                    config,
                    setup.brokers,
                    place=setup.machine_place(name, is_only_source),
                    file=files[name],
                    pin_folder=setup.state_dir,
                ),
                partial(_open_publisher, setup, model, name, plan, submitted_at) if plan.events else None,
                reports_counts="class_counts" not in setup.withhold and not setup.privacy_budgets,
                machines=KnownMachines(
                    Path(setup.state_dir, "jobs", setup.job, f"machines-{name}.json"), config.names_machines
                ),
                reports_alarms=may_count_classes(setup),
                source_file=files[name],
            )
            for name, config in setup.sources.items()
            if name in plan.sources
        }
        self._feeds: list[Feed] = []
        """Those that have been started."""
        self._reported_states: list[tuple[str, bool]] = []
        self._roles: MachineRoles = {}
        self._reported_role_states: RoleStates = {}

    def start(self, on_change: Callable[[], None]) -> None:
        for feed in self.by_source.values():
            feed.on_change = on_change
            feed.start()
            self._feeds.append(feed)

    def set_roles(self, roles: MachineRoles) -> None:
        self._roles = roles
        for name, feed in self.by_source.items():
            if (config := self._configs[name]).machine or config.names_machines:
                feed.set_roles(SourceRoles(roles.get(name), config.machine))

    def wake(self) -> None:
        for feed in self._feeds:
            feed.wake()

    def close(self) -> None:
        for feed in self._feeds:
            feed.close()
        for feed in self._feeds:
            feed.join(CLOSE_TIMEOUT_S)

    def join(self) -> None:
        for feed in self._feeds:
            feed.join(threading.TIMEOUT_MAX)

    def recent_events(self) -> tuple[int, list[tuple[str, Answer]]]:
        """Return the number of events so far, and the latest of each source with the source's name."""
        by_feed = [feed.recent_events() for feed in self.by_source.values()]
        return sum(count for count, _ in by_feed), [event for _, events in by_feed for event in events]

    def add_to_report(self, report: StateReport, metered: bool) -> StateReport:
        """Add the sources' states. A change makes the report urgent, but on a metered link only if a takeover needs it."""
        sources = tuple(filter(None, (feed.state() for feed in self.by_source.values())))
        role_states = {name: feed.role_states for name, feed in self.by_source.items() if name in self._roles}
        states = [(str(source.state), is_healthy(source)) for source in sources]
        has_changed = states != self._reported_states
        has_news = role_states != self._reported_role_states
        self._reported_states, self._reported_role_states = states, role_states
        return StateReport(
            replace(report.state, sources=sources, role_states=role_states or UNSET),
            report.urgent or ((has_changed or has_news) and not metered) or (has_news and any(self._roles.values())),
        )


def _source_file(setup: WorkerSetup, source: str) -> Path | None:
    """Return where a source keeps what outlasts a restart. A node that keeps no evidence keeps no windows either."""
    file = Path(setup.state_dir, "jobs", setup.job, "sources", source)
    if setup.alarms is None or setup.alarms.evidence_days or setup.sources[source].traits.gives == "photos":
        return file
    with suppress(OSError):
        file.unlink()
    prune_memories(file, keep=0)
    return None


def _open_publisher(setup: WorkerSetup, model: str, source: str, plan: FeedPlan, submitted_at: float) -> EventPublisher:
    assert plan.events is not None
    broker = setup.brokers.get(plan.events)
    if broker is None or not broker.publish_under:
        raise ConfigError(f"no events may be published; set brokers.{plan.events}.publish_under in agent.yaml")
    config = setup.sources[source]
    return EventPublisher(
        plan.events,
        broker,
        fleet=setup.fleet,
        node=setup.node,
        model=model,
        source=source,
        state_dir=Path(setup.state_dir),
        hold_s=plan.hold_s,
        count_classes=plan.count_classes,
        alarm_classes=plan.alarm_classes,
        machine=config.machine,
        names_machines=config.names_machines,
        counts_parts=config.parts,
        job=(setup.job, submitted_at),
    )
