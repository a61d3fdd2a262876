"""Collects the counters, gauges and resource usage that a worker reports to its node's agent.

They describe the messages, the checkpoints and the ops of one job's tasks, and the host, the runtime that runs those
tasks. This module does no I/O.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from sys import intern

from fog_common.energy.model import EnergyBreakdown
from fog_common.runtime.checkpoints.record import CheckpointRecord
from fog_common.runtime.effects import Compute
from fog_common.runtime.host.host import Host
from fog_common.telemetry.inference_counters import ALWAYS_REPORTED_COUNTERS
from fog_common.transfer.messages import PublishFrame
from fog_common.wire.byte_counters import CHECKPOINT_BYTES_COUNTER, SENT_COUNTER_BY_USE, ByteUse
from fog_common.wire.control.usage import Usage, UsageSnapshot
from fog_common.wire.types import MAX_ITEMS
from fog_learning.core.op import Op


class UsageCounter:
    """Attributes the worker's bytes and energy to rounds, as one cumulative snapshot per round.

    Sending and computing count towards the round that the tasks are in. Receiving counts towards the round of the next
    op, because a round's model arrives before a task knows that the round has begun.
    """

    def __init__(self, joules: Callable[[], EnergyBreakdown]) -> None:
        self._joules = joules
        self._round = 0
        """The current round, or 0 until a task runs."""
        self._sent_bytes = 0
        self._preparing_j = 0.0
        """The energy spent on computing before the first round, which belongs to no round."""
        self._received_j = 0.0
        """The energy spent on receiving up to the last op, in joules."""
        self._snapshots: list[UsageSnapshot] = []
        self._reported_count = 0

    def enter_round(self, round_number: int | None, closed_rounds: int = 0) -> None:
        """Record the round that the tasks are in, and take a snapshot if it has changed.

        `round_number` is None if there is no task. It is 0 if the tasks know no round yet, and their usage then counts
        towards the round after `closed_rounds`.
        """
        if round_number is None:
            return
        new_round = round_number or closed_rounds + 1
        if new_round == self._round:
            return
        joules = self._joules()
        if self._round:
            self._snapshots.append(self._snapshot(joules))
        else:
            self._preparing_j = joules.compute
        self._round = new_round

    def on_sent(self, size_bytes: int) -> None:
        self._sent_bytes += size_bytes

    def on_op(self) -> None:
        self._received_j = self._joules().receive

    def report(self) -> Usage:
        """Return the snapshots of the rounds that ended since the last call, and one of the current round."""
        joules = self._joules()
        if not self._round:
            return Usage(preparing_j=joules.compute)
        snapshots = (*self._snapshots, self._snapshot(joules))
        first_index = self._reported_count
        self._reported_count += len(self._snapshots)
        self._snapshots = []
        # `work` is the energy of computing, sending and receiving together.
        return Usage(snapshots, first_index, self._preparing_j, joules.work - self._preparing_j).keep_newest(MAX_ITEMS)

    def _snapshot(self, joules: EnergyBreakdown) -> UsageSnapshot:
        return UsageSnapshot(
            self._round, self._sent_bytes, joules.compute - self._preparing_j + joules.send + self._received_j
        )


class WorkerMetrics:
    """The counters and gauges of one worker."""

    def __init__(self, enabled: bool) -> None:
        """With `enabled` False, the worker reports only ALWAYS_REPORTED_COUNTERS."""
        self.roles: dict[str, str] = {}
        """The role, such as "trainer" or "server", of each task that is placed here."""
        self.pending_ops = 0
        self._enabled = enabled
        self._counters: dict[str, float] = {}
        self._step_s: float | None = None
        """The duration of one training step, measured in the last op that trained."""
        self.sent_bytes = dict.fromkeys(SENT_COUNTER_BY_USE, 0)
        self._last_checkpoint_blobs: dict[str, set[str]] = {}
        """For each task, the digests of its last checkpoint's blobs (large values), which are not written again."""

    def add(self, name: str, amount: float) -> None:
        if self._enabled:
            self._counters[intern(name)] = self._counters.get(name, 0) + amount

    def record_sent(self, frame: PublishFrame) -> None:
        """Count a frame by its plane (its direction, such as "up") and by its use.

        The uses "payload" and "joiners" (full models for tasks that join late) count only the bytes of tensors. The
        rest of such a frame counts as "headers".
        """
        self.add(f"sent_messages_{frame.plane}", 1)
        overhead_use: ByteUse = "headers" if frame.use in ("payload", "joiners") else frame.use
        self.sent_bytes[frame.use] += frame.blob_bytes
        self.sent_bytes[overhead_use] += len(frame.payload) - frame.blob_bytes

    def record_checkpoint(self, record: CheckpointRecord, seconds: float) -> None:
        """Count a checkpoint, or a replica of another node's, that was written to disk.

        Its size is that of the task's encoded state (`record.machine`) plus that of its new blobs.
        """
        previous_blobs = self._last_checkpoint_blobs.get(record.task, ())
        self._last_checkpoint_blobs[record.task] = record.digests()
        new_blob_bytes = sum(blob.size for blob in record.blobs if blob.digest not in previous_blobs)
        self.add(CHECKPOINT_BYTES_COUNTER, len(record.machine) + new_blob_bytes)
        self.add("save_seconds", seconds)
        self.add("saves", 1)

    def record_op(
        self, compute: Compute, op: Op | None, seconds: float, metrics: Mapping[str, float] | None = None
    ) -> None:
        """Count the time of a completed op.

        `op` is None if the job's learning method does not declare it. `metrics` are what the op returned. With
        `train.local_epochs`, they are the only source for its number of steps.
        """
        self.add("op_seconds", seconds)
        self.add(f"op_{compute.op}_seconds", seconds)
        if (role := self.roles.get(compute.task)) is not None:
            self.add(f"role_{role}_seconds", seconds)
        reported_steps = {"steps": metrics["steps"]} if metrics and "steps" in metrics else {}
        steps = 0 if op is None else op.steps({**compute.params, **reported_steps})
        if steps > 0:
            self._step_s = seconds / steps

    def report(
        self, host: Host | None, extra_counters: Mapping[str, float]
    ) -> tuple[dict[str, float], dict[str, float]]:
        """Return the counters and gauges of the worker, its host and its transfers, with `extra_counters` added."""
        if host is None:
            return _finite_only(self._counters), {}
        if not self._enabled:
            counts = {
                name: host.counters.get(name, 0.0) + extra_counters.get(name, 0.0)
                for name in sorted(ALWAYS_REPORTED_COUNTERS)
            }
            return {name: count for name, count in counts.items() if count}, {}
        gauges = {
            **host.reported_metrics,
            "spool_bytes": float(host.spooled_bytes),  # sent messages that are kept for resending
            "ops_queued": float(max(0, self.pending_ops - 1)),
        }
        # The timer that waits for acknowledgements also estimates the bandwidth.
        if host.outbox.ack_timer.bandwidth_bytes_per_second is not None:
            gauges["bandwidth_bytes_per_second"] = host.outbox.ack_timer.bandwidth_bytes_per_second
        if self._step_s is not None:
            gauges["step_seconds"] = self._step_s
        counters = {
            **self._counters,
            **{SENT_COUNTER_BY_USE[use]: float(count) for use, count in self.sent_bytes.items() if count},
            **host.counters,
            **host.outbox.ack_timer.counters,
            # The endpoint sends and receives the host's messages.
            **{f"rejected_{reason}_total": float(n) for reason, n in host.endpoint.rejected.items()},
            **{name: float(n) for name, n in host.endpoint.counters.items()},
        }
        counters |= {name: counters.get(name, 0.0) + count for name, count in extra_counters.items()}
        return _finite_only(counters), _finite_only(gauges)


def _finite_only(values: Mapping[str, float]) -> dict[str, float]:
    """Drop NaN and infinite values, such as the loss of a diverging model. A missing value means unknown."""
    return {name: value for name, value in values.items() if math.isfinite(value)}
