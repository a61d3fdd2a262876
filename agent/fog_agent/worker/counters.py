"""The counters and gauges of a worker's reports. Pure."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from sys import intern

from fog_common.energy.model import Parts
from fog_common.runtime.checkpoints.record import Record
from fog_common.runtime.effects import Compute
from fog_common.runtime.host.host import Host
from fog_common.telemetry.inference_counters import COUNTS
from fog_common.transfer.messages import PublishFrame
from fog_common.wire.byte_counters import SAVED, SENT_AS, ByteUse
from fog_common.wire.control.usage import Mark, Usage
from fog_common.wire.types import FEW
from fog_learning.core.op import Op


class UsageCounter:
    """Bytes and computing count for the round in which the worker's tasks are. Receiving counts for the round of the next op, because the
    model of a round arrives before a task knows of the round."""

    def __init__(self, joules: Callable[[], Parts]) -> None:
        """joules: modelled joules of the worker's process so far."""
        self._joules = joules
        self._round = 0
        """0 until a task runs."""
        self._sent_bytes = 0
        self._preparing_j = 0.0
        self._received_j = 0.0
        """Joules of receiving up to the last op."""
        self._marks: list[Mark] = []
        self._reported = 0

    def enter(self, round_: int | None, closed: int = 0) -> None:
        """Note the round of the tasks; None without a task. Tasks that know no round yet (0) count for the one after those that are `closed`."""
        if round_ is None or (round_ or closed + 1) == self._round:
            return
        joules = self._joules()
        if self._round:
            self._marks.append(self._mark(joules))
        else:
            self._preparing_j = joules.compute
        self._round = round_ or closed + 1

    def on_sent(self, size_bytes: int) -> None:
        self._sent_bytes += size_bytes

    def on_op(self) -> None:
        self._received_j = self._joules().receive

    def report(self) -> Usage:
        """The marks since the last call."""
        joules = self._joules()
        if not self._round:
            return Usage(preparing_j=joules.compute)
        marks, first = (*self._marks, self._mark(joules)), self._reported
        self._marks, self._reported = [], first + len(self._marks)
        return Usage(marks, first, self._preparing_j, joules.work - self._preparing_j).newest(FEW)

    def _mark(self, joules: Parts) -> Mark:
        return Mark(self._round, self._sent_bytes, joules.compute - self._preparing_j + joules.send + self._received_j)


class WorkerFigures:
    def __init__(self, wanted: bool) -> None:
        """wanted: False for a worker that neither counts nor measures."""
        self.roles: dict[str, str] = {}
        """task -> role, as placed here."""
        self.ops = 0
        """Number of ops that were begun or wait."""
        self._wanted = wanted
        self._counters: dict[str, float] = {}
        self._step_s: float | None = None
        """Seconds of one training step, by the last op that trained."""
        self.sent_bytes = dict.fromkeys(SENT_AS, 0)
        """By use."""
        self._on_disk: dict[str, set[str]] = {}
        """Task -> blobs of its last Save, which the next one does not write again."""

    def add(self, name: str, by: float) -> None:
        if self._wanted:
            self._counters[intern(name)] = self._counters.get(name, 0) + by

    def sent(self, frame: PublishFrame) -> None:
        self.add(f"sent_messages_{frame.plane}", 1)
        rest: ByteUse = "headers" if frame.use in ("payload", "joiners") else frame.use
        self.sent_bytes[frame.use] += frame.blob_bytes
        self.sent_bytes[rest] += len(frame.payload) - frame.blob_bytes

    def saved(self, record: Record, seconds: float) -> None:
        """A Save, or the copy of one, is on the disk."""
        before = self._on_disk.get(record.task, ())
        self._on_disk[record.task] = record.digests()
        self.add(SAVED, len(record.machine) + sum(blob.size for blob in record.blobs if blob.digest not in before))
        self.add("save_seconds", seconds)
        self.add("saves", 1)

    def ran(self, compute: Compute, row: Op | None, seconds: float, numbers: Mapping[str, float] | None = None) -> None:
        """An op is done. row: None if the method does not name it. numbers: those that it gave; with `train.local_epochs` only they tell its steps."""
        self.add("op_seconds", seconds)
        self.add(f"op_{compute.op}_seconds", seconds)
        if (role := self.roles.get(compute.task)) is not None:
            self.add(f"role_{role}_seconds", seconds)
        taken = {"steps": numbers["steps"]} if numbers and "steps" in numbers else {}
        if row is not None and (steps := row.steps({**compute.numbers, **taken})) > 0:
            self._step_s = seconds / steps

    def report(self, host: Host | None, added: Mapping[str, float]) -> tuple[dict[str, float], dict[str, float]]:
        """(counters, gauges) of the worker, its host and its endpoint. added: counts that add to those of the host."""
        if host is None:
            return _finite(self._counters), {}
        if not self._wanted:
            counts = {name: host.counters.get(name, 0.0) + added.get(name, 0.0) for name in sorted(COUNTS)}
            return {name: count for name, count in counts.items() if count}, {}
        gauges = {**host.measured, "spool_bytes": float(host.kept_bytes), "ops_queued": float(max(0, self.ops - 1))}
        if host.mail.acks.bandwidth_bytes_per_second is not None:
            gauges["bandwidth_bytes_per_second"] = host.mail.acks.bandwidth_bytes_per_second
        if self._step_s is not None:
            gauges["step_seconds"] = self._step_s
        counters = {
            **self._counters,
            **{SENT_AS[use]: float(count) for use, count in self.sent_bytes.items() if count},
            **host.counters,
            **host.mail.acks.counters,
            **{f"rejected_{reason}_total": float(n) for reason, n in host.endpoint.rejected.items()},
            **{name: float(n) for name, n in host.endpoint.counters.items()},
        }
        counters |= {name: counters.get(name, 0.0) + count for name, count in added.items()}
        return _finite(counters), _finite(gauges)


def _finite(figures: Mapping[str, float]) -> dict[str, float]:
    """Without those that are NaN or infinite, as the loss of a model that diverges: absent means unknown."""
    return {name: value for name, value in figures.items() if math.isfinite(value)}
