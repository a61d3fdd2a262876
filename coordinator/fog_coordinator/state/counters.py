"""Sums of the counters of many processes, which never fall, even if a process ends or begins anew. Pure.

A process counts from zero. A sum is `base`, the counts of ended processes, plus the last values of the live one. The journal keeps
both with the name of the process: after a restart of the coordinator a live process adds only its counts since then.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import inf
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct, field

from fog_common.ids import Id
from fog_common.telemetry.metrics import PLANES
from fog_common.wire.control.messages import WorkerState
from fog_common.wire.types import (
    MAX_FLEET_ITEMS,
    CounterValues,
    Finite,
    FleetCounters,
    NonNegativeFloat,
    NonNegativeInt,
    ShortStr,
)
from fog_coordinator.state.effects import JournalRow

MAX_COUNTERS_PER_PROCESS: Final = 200
"""Largest number of counters of one process, so that no peer fills our memory."""


MAX_SUMS: Final = 2000
"""Largest number of names in a sum over processes: each new one may make up others."""


def _add_to_sums(sums: dict[str, float], growth: Mapping[str, float]) -> None:
    for name, amount in growth.items():
        if name in sums:
            sums[name] += amount
        elif len(sums) < MAX_SUMS:
            sums[name] = amount


class CounterTotals(Struct):
    """Counters of successive processes in one place: a node's agent, a job's worker on a node."""

    process: ShortStr = ""
    """Name of the process that counts now; '' before the first."""
    base: FleetCounters = {}
    last_values: CounterValues = field(default={}, name="last")
    updated_at: Finite = field(default=0.0, name="at")
    """Time at which values were taken last; 0: unknown."""

    def update(self, process: str, values: Mapping[str, float]) -> dict[str, float]:
        """Take over the counters of a process; returns the growth of each sum."""
        if len(values) > MAX_COUNTERS_PER_PROCESS:
            values = dict(list(values.items())[:MAX_COUNTERS_PER_PROCESS])
        if process != self.process:
            _add_to_sums(self.base, self.last_values)
            self.process, self.last_values = process, {}
        growth: dict[str, float] = {}
        last_values = self.last_values
        for name, value in values.items():
            previous = last_values.get(name, 0.0)
            if previous < value < inf or (
                value == previous and name not in last_values
            ):  # a counter that falls is wrong: the old value stays
                last_values[name], growth[name] = value, value - previous
        return growth

    def sums(self) -> dict[str, float]:
        if not self.base:
            return self.last_values
        return {
            name: self.base.get(name, 0.0) + self.last_values.get(name, 0.0)
            for name in (*self.last_values, *(self.base.keys() - self.last_values.keys()))
        }


class EnergyReading(Struct, frozen=True):
    """Counters of a node and its worker of a job at a heartbeat, with which the next heartbeat is compared."""

    process: ShortStr
    """Nonce of the node's agent."""
    joules: CounterValues
    """Joules by source."""
    joules_by_use: CounterValues = field(name="uses")
    """Joules by `joules/SOURCE/USE`."""
    incarnation: NonNegativeInt
    """Incarnation of the worker."""
    work: tuple[NonNegativeFloat, NonNegativeFloat, NonNegativeFloat]
    """(CPU seconds, bytes sent, bytes received) of the worker."""
    role_seconds: CounterValues = field(name="roles")
    """Seconds of computing by role."""
    modelled_joules: tuple[NonNegativeFloat, NonNegativeFloat] = field(default=(0.0, 0.0), name="modelled")
    """(preparing, training): the worker's joules by its own model."""
    taken_at: Finite = field(default=0.0, name="at")
    """Time of the heartbeat."""


class WorkerCounters:
    """Sums of the counters of all workers of a job."""

    def __init__(self, body: bytes | None = None) -> None:
        """body: of `row()`, from the journal."""
        stored = decode_worker_counters(body) if body is not None else WorkerCountersRow()
        self.sums: dict[str, float] = stored.sums
        self._workers: dict[str, CounterTotals] = stored.workers

    def update(self, now: float, node: str, incarnation: int, counters: Mapping[str, float]) -> None:
        """counters: of a worker, see `flatten_counters`."""
        totals = self._workers.setdefault(node, CounterTotals())
        totals.updated_at = now
        _add_to_sums(self.sums, totals.update(str(incarnation), counters))

    def last_values(self, node: str, process: str) -> tuple[dict[str, float], float]:
        """(last values of this worker, the time at which values of the node were taken last); ({}, 0.0) if nothing is known."""
        totals = self._workers.get(node)
        if totals is None:
            return {}, 0.0
        return totals.last_values if totals.process == process else {}, totals.updated_at

    def has_node(self, node: str) -> bool:
        """Whether the node has ever run a worker of the job."""
        return node in self._workers

    def node_total(self, node: str, name: str) -> float | None:
        """Sum of one counter over all workers of a node; None without this node."""
        return self.node_totals(node).get(name)

    def node_totals(self, node: str) -> dict[str, float]:
        """Sums over all workers of a node."""
        return self._workers[node].sums() if node in self._workers else {}

    def received_bytes(self, node: str) -> float:
        """Payload bytes on all planes that came to the workers of a node."""
        sums = self.node_totals(node)
        return sum(sums.get(f"received_bytes/{plane}", 0.0) for plane in PLANES)

    def nodes(self) -> list[str]:
        return sorted(self._workers)

    def row(self, job: str) -> JournalRow:
        """The journal's row of the tally; sums that were shown never fall after a restart."""
        return JournalRow("counts", (job,), msgspec.msgpack.encode(WorkerCountersRow(self.sums, self._workers)))


class WorkerCountersRow(Struct):
    """Row of a tally in the journal."""

    sums: FleetCounters = {}
    workers: Annotated[dict[Id, CounterTotals], Meta(max_length=MAX_FLEET_ITEMS)] = {}
    """node -> its workers, one after another."""


decode_worker_counters = msgspec.msgpack.Decoder(WorkerCountersRow).decode


def flatten_counters(worker: WorkerState) -> dict[str, float]:
    """A worker's counters and received bytes under one set of names."""
    counters = dict(worker.counters)
    for plane in PLANES:
        if received := getattr(worker.received, plane):
            counters[f"received_bytes/{plane}"] = float(received)
    return counters
