"""The coordinator's totals of the counters that nodes report, which never decrease even if a process restarts.

Each process (a node's agent, or a job's worker there) counts from zero. A total is `base`, the counts of the processes
that have ended, plus the last values of the live process. The journal stores both together with the name of the
process. After a restart of the coordinator, a live process therefore adds only what it has counted since. This module
does no I/O.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from math import inf
from typing import Final

import msgspec
from msgspec import Struct, field

from fog_common.ids import Id
from fog_common.telemetry.metrics import PLANES
from fog_common.telemetry.source_metrics import SOURCE_COUNTER_PREFIX, source_counters
from fog_common.wire.control.messages import WorkerState
from fog_common.wire.serving.sources import SourceState
from fog_common.wire.types import (
    CounterValues,
    Finite,
    FleetCounters,
    FleetItemsBy,
    NonNegativeFloat,
    NonNegativeInt,
    ShortStr,
)
from fog_coordinator.state.effects import JournalRow

MAX_COUNTERS_PER_PROCESS: Final = 200
"""The most counters that one process may report, so that no peer can fill the coordinator's memory."""


MAX_SUMS: Final = 2000
"""The most names in a total over processes. Each new process could otherwise invent more of them."""


def _add_to_sums(sums: dict[str, float], growth: Mapping[str, float]) -> None:
    for name, amount in growth.items():
        if name in sums:
            sums[name] += amount
        elif len(sums) < MAX_SUMS:
            sums[name] = amount


class CounterTotals(Struct):
    """The counters of processes that succeed each other, such as a node's agents or a job's workers on a node."""

    process: ShortStr = ""
    """The name of the process that is counting now. It is empty before the first report."""
    base: FleetCounters = {}
    last_values: CounterValues = field(default={}, name="last")
    updated_at: Finite = field(default=0.0, name="at")
    """The time of the last report, or 0 if it is unknown."""

    def update(
        self, process: str, values: Mapping[str, float], max_counters: int = MAX_COUNTERS_PER_PROCESS
    ) -> dict[str, float]:
        """Record the current counters of a process, and return by how much each total has grown."""
        if len(values) > max_counters:
            values = dict(list(values.items())[:max_counters])
        if process != self.process:
            _add_to_sums(self.base, self.last_values)
            self.process = process
            self.last_values = {}
        growth: dict[str, float] = {}
        last_values = self.last_values
        for name, value in values.items():
            previous = last_values.get(name, 0.0)
            # A counter that decreases or is not finite is wrong, so its old value is kept. The second condition
            # records a new counter that is still 0.
            if previous < value < inf or (value == previous and name not in last_values):
                last_values[name] = value
                growth[name] = value - previous
        return growth

    def sums(self) -> dict[str, float]:
        """Return the total of each counter."""
        if not self.base:
            return self.last_values
        return {
            name: self.base.get(name, 0.0) + self.last_values.get(name, 0.0)
            for name in (*self.last_values, *(self.base.keys() - self.last_values.keys()))
        }


class EnergyReading(Struct, frozen=True):
    """A snapshot of the energy counters of a node and of one job's worker, to compare with the next heartbeat."""

    process: ShortStr
    """The nonce that identifies the process of the node's agent."""
    joules: CounterValues
    """Joules by source: measured (by a sensor), fitted (a sensor with a correction) or modelled (estimated)."""
    joules_by_use: CounterValues = field(name="uses")
    """Joules by keys of the form `joules/SOURCE/USE`, where the use is what they were spent on, such as `compute`."""
    incarnation: NonNegativeInt
    work: tuple[NonNegativeFloat, NonNegativeFloat, NonNegativeFloat]
    """The worker's CPU seconds, bytes sent and bytes received."""
    role_seconds: CounterValues = field(name="roles")
    """Seconds of computing by role, such as `server` or `trainer`."""
    modelled_joules: tuple[NonNegativeFloat, NonNegativeFloat] = field(default=(0.0, 0.0), name="modelled")
    """The joules that the worker's energy model estimates before its first task ran, and for training."""
    taken_at: Finite = field(default=0.0, name="at")
    """Time of the heartbeat."""


class WorkerCounters:
    """The totals of the counters of all workers of one job."""

    def __init__(self, stored: WorkerCountersRow | None = None) -> None:
        """Start from zero, or restore the totals from a journal row that `row()` has made."""
        stored = stored or WorkerCountersRow()
        self.sums: dict[str, float] = stored.sums
        self._workers: dict[str, CounterTotals] = stored.workers

    def update(self, now: float, node: str, incarnation: int, counters: Mapping[str, float]) -> dict[str, float]:
        """Record a worker's current counters, as `flatten_counters` returns them, and return how each has grown."""
        totals = self._workers.setdefault(node, CounterTotals())
        totals.updated_at = now
        # The counters of sources come on top. Their number is bounded by the sources that the job names.
        max_counters = MAX_COUNTERS_PER_PROCESS + sum(name.startswith(SOURCE_COUNTER_PREFIX) for name in counters)
        growth = totals.update(str(incarnation), counters, max_counters)
        _add_to_sums(self.sums, growth)
        return growth

    def last_values(self, node: str, process: str) -> tuple[dict[str, float], float]:
        """Return the last values of a worker process, and the time of its node's last report.

        The values are empty if another process has reported last. The time is 0.0 if the node is unknown.
        """
        totals = self._workers.get(node)
        if totals is None:
            return {}, 0.0
        values = totals.last_values if totals.process == process else {}
        return values, totals.updated_at

    def has_node(self, node: str) -> bool:
        """Whether the node has ever run a worker of the job."""
        return node in self._workers

    def node_total(self, node: str, name: str) -> float | None:
        """Return the total of one counter over all workers of a node, or None if it was never reported."""
        return self.node_totals(node).get(name)

    def node_totals(self, node: str) -> dict[str, float]:
        """Return the totals over all workers of a node."""
        return self._workers[node].sums() if node in self._workers else {}

    def received_bytes(self, node: str) -> float:
        """Return the payload bytes that a node's workers have received, over all planes (kinds of traffic)."""
        sums = self.node_totals(node)
        return sum(sums.get(f"received_bytes/{plane}", 0.0) for plane in PLANES)

    def nodes(self) -> list[str]:
        return sorted(self._workers)

    def row(self, job: str) -> JournalRow:
        """Return the journal row with the totals, which keeps them from decreasing after a restart."""
        return JournalRow("counts", (job,), msgspec.msgpack.encode(WorkerCountersRow(self.sums, self._workers)))


class WorkerCountersRow(Struct):
    """The form in which the journal stores `WorkerCounters`."""

    sums: FleetCounters = {}
    workers: FleetItemsBy[Id, CounterTotals] = {}
    """For each node, the totals of its successive workers."""


def flatten_counters(worker: WorkerState, sources: Iterable[SourceState] = ()) -> dict[str, float]:
    """Return the counters of a worker and of its believed `sources`, and its received bytes, in one dictionary."""
    counters = source_counters(sources)
    counters |= {name: value for name, value in worker.counters.items() if not name.startswith(SOURCE_COUNTER_PREFIX)}
    for plane in PLANES:
        if received := getattr(worker.received, plane):
            counters[f"received_bytes/{plane}"] = float(received)
    return counters
