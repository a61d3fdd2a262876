"""Decides when the node reports its machines and alarms, and repeats what has no receipt. Does no I/O."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice
from math import inf
from typing import Final

from msgspec.structs import replace

from fog_agent.shared.alarm_clock import AlarmClock
from fog_common.grouping import drop_oldest
from fog_common.wire.serving.alarms import (
    MAX_EPISODES,
    METERED_REPORT_EVERY_S,
    REPORT_EVERY_S,
    AlarmReceipt,
    AlarmReport,
    Episode,
    MachineId,
    WatchReport,
)

MIN_GAP_S: Final = 0.5
METERED_GAP_S: Final = 30.0
"""On a metered link, so long may a change wait, unless it is a new alarm."""
FIRST_RETRY_S: Final = 3.0
MAX_RETRY_S: Final = 60.0
MAX_UPDATE_AGE_S: Final = 45.0
MAX_UNCONFIRMED_REPORTS: Final = 4
MAX_PENDING_EPISODES: Final = 20_000


class AlarmSender:
    """Episodes wait for the first receipt, which sets the clock. `first_number` tells this process from earlier ones."""

    def __init__(self, node: str, clock: AlarmClock, unsent: Iterable[Episode], first_number: int) -> None:
        self.clock = clock
        self.is_metered = False
        self.confirmed: dict[str, int] = {}
        """The revisions that the coordinator has, until the caller takes them."""
        self._node = node
        self._pending = {episode.key: episode for episode in unsent}
        self._ongoing: dict[tuple[str, MachineId, str, int], Episode] = {}
        """By model, machine, kind and change. A coordinator that was restored from a backup asks for them again."""
        self._workers: dict[str, tuple[float, WatchReport]] = {}
        self._number = first_number
        self._unconfirmed: dict[int, tuple[float, list[Episode]]] = {}
        self._is_clock_set = False
        self._sent_at = -inf
        self._retry_s = FIRST_RETRY_S
        self._is_urgent = True
        self._has_changed = False

    def on_update(self, now: float, worker: WatchReport, episodes: Iterable[Episode]) -> None:
        _, before = self._workers.get(worker.job, (now, None))
        unsent = before.handovers if before and not worker.handovers else ()
        self._workers[worker.job] = (now, replace(worker, handovers=unsent) if unsent else worker)
        self._is_urgent |= before is None or (before.challenge, before.verdicts) != (worker.challenge, worker.verdicts)
        self._has_changed |= before is None or _states(before) != _states(worker)
        for episode in episodes:
            self._pending[episode.key] = episode
            subject = (episode.model, episode.machine, episode.kind)
            for change in (0, episode.change):
                if (earlier := self._ongoing.get((*subject, change))) and earlier.key == episode.key:
                    del self._ongoing[*subject, change]
            if episode.ended_at is None:
                self._ongoing[*subject, episode.change] = episode
            self._has_changed = True
            self._is_urgent |= episode.revision == 1
            drop_oldest(self._pending, keep=MAX_PENDING_EPISODES)

    def on_connected(self) -> None:
        self._is_urgent, self._retry_s = True, FIRST_RETRY_S

    def on_receipt(self, now: float, wall: float, receipt: AlarmReceipt) -> None:
        if not receipt.number:
            self.on_connected()
            machines = {each.machine for _, worker in self._workers.values() for each in worker.machines}
            self._pending = {
                each.key: each for each in self._ongoing.values() if each.machine in machines
            } | self._pending
        if receipt.number not in self._unconfirmed:
            return
        sent_at, episodes = self._unconfirmed[receipt.number]
        self._unconfirmed = {number: each for number, each in self._unconfirmed.items() if number > receipt.number}
        self._retry_s = FIRST_RETRY_S
        self.clock = self.clock.corrected(sent_at, now, wall, receipt.clock)
        for episode in episodes:
            self.confirmed[episode.key] = episode.revision
            if self._pending.get(episode.key) is episode:
                del self._pending[episode.key]
        self._is_urgent |= bool(self._pending) and (not self._is_clock_set or len(episodes) == MAX_EPISODES)
        self._is_clock_set = True

    def next_timer(self) -> float:
        if not (self._workers or self._pending):
            return inf
        if self._is_urgent:
            return self._sent_at + MIN_GAP_S
        if self._unconfirmed:
            return self._sent_at + self._retry_s
        if self._has_changed or self._pending:
            return self._sent_at + (METERED_GAP_S if self.is_metered else MIN_GAP_S)
        return self._sent_at + (METERED_REPORT_EVERY_S if self.is_metered else REPORT_EVERY_S)

    def take_report(self, now: float) -> AlarmReport | None:
        """Return the report that is due. Call this only while the node is connected."""
        if now < self.next_timer():
            return None
        if self._unconfirmed and not self._is_urgent:
            self._retry_s = min(2 * self._retry_s, METERED_REPORT_EVERY_S if self.is_metered else MAX_RETRY_S)
        self._sent_at, self._is_urgent, self._has_changed = now, False, False
        workers = [(at, each) for at, each in self._workers.values() if now < at + MAX_UPDATE_AGE_S]
        self._workers = {each.job: (at, replace(each, handovers=())) for at, each in workers}
        episodes = list(islice(self._pending.values(), MAX_EPISODES if self._is_clock_set else 0))
        self._number += 1
        self._unconfirmed[self._number] = (now, episodes)
        self._unconfirmed.pop(self._number - MAX_UNCONFIRMED_REPORTS, None)
        return AlarmReport(
            self._node,
            self._number,
            tuple(self._machines_in_fleet_time(worker) for _, worker in workers),
            tuple(map(self._in_fleet_time, episodes)),
            has_more=len(episodes) < len(self._pending),
        )

    def _machines_in_fleet_time(self, worker: WatchReport) -> WatchReport:
        machines = (
            replace(each, answered_at=self.clock.fleet_time(each.answered_at)) if each.answered_at else each
            for each in worker.machines
        )
        return replace(worker, machines=tuple(machines))

    def _in_fleet_time(self, episode: Episode) -> Episode:
        times = {name: getattr(episode, name) for name in ("started_at", "recurred_at", "ended_at", "peak_at")}
        return replace(episode, **{name: self.clock.fleet_time(time) for name, time in times.items() if time})


def _states(worker: WatchReport) -> list[object]:
    return [worker.handover_states, *((machine.machine, machine.state) for machine in worker.machines)]
