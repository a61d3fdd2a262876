"""Sums of the counters of many processes, which never fall, even if a process ends or begins anew. Pure.

A process counts from zero. A sum is `base`, the counts of ended processes, plus the last values of the live one. The journal keeps
both with the name of the process: after a restart of the coordinator a live process adds only its counts since then.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import inf
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct

from fog_common.ids import Id
from fog_common.telemetry.metrics import PLANES
from fog_common.wire.control.messages import WorkerState
from fog_common.wire.types import MANY, AllSums, Amount, Finite, NamedSums, Whole, Word
from fog_coordinator.state.effects import Row

MAX_NAMES: Final = 200
"""Largest number of counters of one process, so that no peer fills our memory."""


MAX_SUMS: Final = 2000
"""Largest number of names in a sum over processes: each new one may make up others."""


def _grow(sums: dict[str, float], growth: Mapping[str, float]) -> None:
    for name, by in growth.items():
        if name in sums:
            sums[name] += by
        elif len(sums) < MAX_SUMS:
            sums[name] = by


class Totals(Struct):
    """Counters of successive processes in one place: a node's agent, a job's worker on a node."""

    process: Word = ""
    """Name of the process that counts now; '' before the first."""
    base: AllSums = {}
    last: NamedSums = {}
    at: Finite = 0.0
    """Time at which values were taken last; 0: unknown."""

    def update(self, process: str, values: Mapping[str, float]) -> dict[str, float]:
        """Take over the counters of a process; returns the growth of each sum."""
        if len(values) > MAX_NAMES:
            values = dict(list(values.items())[:MAX_NAMES])
        if process != self.process:
            _grow(self.base, self.last)
            self.process, self.last = process, {}
        grown: dict[str, float] = {}
        last = self.last
        for name, value in values.items():
            before = last.get(name, 0.0)
            if before < value < inf or (value == before and name not in last):  # a counter that falls is wrong: the old value stays
                last[name], grown[name] = value, value - before
        return grown

    def sums(self) -> dict[str, float]:
        if not self.base:
            return self.last
        return {name: self.base.get(name, 0.0) + self.last.get(name, 0.0) for name in (*self.last, *(self.base.keys() - self.last.keys()))}


class Reading(Struct, frozen=True):
    """Counters of a node and its worker of a job at a heartbeat, with which the next heartbeat is compared."""

    process: Word
    """Nonce of the node's agent."""
    joules: NamedSums
    """Joules by source."""
    uses: NamedSums
    """Joules by `joules/SOURCE/USE`."""
    incarnation: Whole
    """Incarnation of the worker."""
    work: tuple[Amount, Amount, Amount]
    """(CPU seconds, bytes sent, bytes received) of the worker."""
    roles: NamedSums
    """Seconds of computing by role."""
    modelled: tuple[Amount, Amount] = (0.0, 0.0)
    """(preparing, training): the worker's joules by its own model."""
    at: Finite = 0.0
    """Time of the heartbeat."""


class Tally:
    """Sums of the counters of all workers of a job."""

    def __init__(self, body: bytes | None = None) -> None:
        """body: of `row()`, from the journal."""
        kept = decode_tally(body) if body is not None else TallyRow()
        self.sums: dict[str, float] = kept.sums
        self._workers: dict[str, Totals] = kept.workers

    def update(self, now: float, node: str, incarnation: int, counters: Mapping[str, float]) -> None:
        """counters: of a worker, see `flat`."""
        totals = self._workers.setdefault(node, Totals())
        totals.at = now
        _grow(self.sums, totals.update(str(incarnation), counters))

    def last(self, node: str, process: str) -> tuple[dict[str, float], float]:
        """(last values of this worker, the time at which values of the node were taken last); ({}, 0.0) if nothing is known."""
        totals = self._workers.get(node)
        if totals is None:
            return {}, 0.0
        return totals.last if totals.process == process else {}, totals.at

    def knows(self, node: str) -> bool:
        """Whether the node has ever run a worker of the job."""
        return node in self._workers

    def of(self, node: str, name: str) -> float | None:
        """Sum of one counter over all workers of a node; None without this node."""
        return self.on(node).get(name)

    def on(self, node: str) -> dict[str, float]:
        """Sums over all workers of a node."""
        return self._workers[node].sums() if node in self._workers else {}

    def received(self, node: str) -> float:
        """Payload bytes on all planes that came to the workers of a node."""
        sums = self.on(node)
        return sum(sums.get(f"received_bytes/{plane}", 0.0) for plane in PLANES)

    def nodes(self) -> list[str]:
        return sorted(self._workers)

    def row(self, job: str) -> Row:
        """The journal's row of the tally; sums that were shown never fall after a restart."""
        return Row("counts", (job,), msgspec.msgpack.encode(TallyRow(self.sums, self._workers)))


class TallyRow(Struct):
    """Row of a tally in the journal."""

    sums: AllSums = {}
    workers: Annotated[dict[Id, Totals], Meta(max_length=MANY)] = {}
    """node -> its workers, one after another."""


decode_tally = msgspec.msgpack.Decoder(TallyRow).decode


def flat(worker: WorkerState) -> dict[str, float]:
    """A worker's counters and received bytes under one set of names."""
    counters = dict(worker.counters)
    for plane in PLANES:
        if received := getattr(worker.received, plane):
            counters[f"received_bytes/{plane}"] = float(received)
    return counters
