"""Builds heartbeats in which every metric has a value, for tests of the metrics that the coordinator exports.

The nodes have every sensor, and their workers measure everything. Counters grow in proportion to the uptime. Traffic is
counted by plane, a kind of route: `up`, `down`, `d2d` (device to device) or `cast` (broadcast). An op is a named tensor
computation.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from msgspec.structs import replace

from fog_common.runtime.machine import Waiting
from fog_common.telemetry.metrics import ENERGY_USES, joules_counter, refused_counter
from fog_common.wire.byte_counters import BytesByPlane
from fog_common.wire.control.link_report import DOWNLOADED_COUNTER, LINK_RECEIVED_COUNTER, LINK_SENT_COUNTER, LinkReport
from fog_common.wire.control.messages import Heartbeat, Profile, WorkerState
from support.stand_ins import FakeNode

GAUGES = {
    "cpu_ratio": 0.42,
    "memory_used_bytes": 3e8,
    "memory_free_bytes": 7e8,
    "disk_free_bytes": 2e10,
    "temperature_celsius": 51.5,
    "battery_ratio": 0.81,
    "rss_bytes": 3.1e7,
    "workers_rss_bytes": 1.2e8,
    "power_watts": 4.25,
    "carbon_g": 0.75,
    "rtt_seconds": 0.0042,
}
"""A value for every gauge that an agent can report."""
LINK = LinkReport(
    day_bytes=1 << 20,
    month_bytes=20 << 20,
    max_month_bytes=500.0 * 2**20,
    up_bytes_per_s=32e3,
    down_bytes_per_s=25e4,
    rtt_s=0.08,
    reconnections=3,
)


def profile(tier: str = "edge", site: str = "home", **changes: Any) -> Profile:
    return Profile(
        tier=tier,
        site=site,
        cores=4,
        memory_bytes=1 << 30,
        memory_free_bytes=1 << 29,
        torch=True,
        bandwidth_bytes_s=1e6,
        **changes,
    )


def counters(seconds: float, source: str = "measured") -> dict[str, float]:
    """Return the counters of an agent that has run for `seconds`.

    `source` says how its energy figures were obtained.
    """
    return {
        "cpu_seconds": seconds * 0.4,
        "data_sent_bytes": seconds * 2000,
        "data_received_bytes": seconds * 1500,
        "ctl_sent_bytes": seconds * 100,
        "ctl_received_bytes": seconds * 60,
        **{
            joules_counter(source, use): seconds * share
            for use, share in zip(ENERGY_USES, (0.5, 2.0, 0.25, 0.125, 0.5), strict=True)
        },
    }


def full_heartbeat(
    node: str, seconds: float, *workers: WorkerState, nonce: str = "n1", source: str = "measured", **changes: Any
) -> Heartbeat:
    """Return a node's heartbeat after `seconds`. `nonce` identifies its agent's process."""
    values: dict[str, Any] = {
        "gauges": GAUGES,
        "counters": counters(seconds, source) | ({"disk_written_bytes": seconds * 1000} if workers else {}),
        "energy_j": {source: seconds * 3.375},
        "uptime_s": seconds,
        "link": LINK,
        **changes,
    }
    return Heartbeat(node=node, nonce=nonce, workers=workers, **values)


def with_all_metrics(worker: WorkerState, seconds: float) -> WorkerState:
    """Return a copy of the worker's state with every metric, as it would be after `seconds`."""
    received_names = (
        "received_messages_up",
        "received_messages_down",
        "received_messages_d2d",
        "received_messages_cast",
    )
    sent_names = tuple(name.replace("received", "sent") for name in received_names)
    up_bytes = int(seconds * 10_000)
    return replace(
        worker,
        sent=BytesByPlane(up=up_bytes, down=up_bytes * 2, d2d=up_bytes * 3, cast=up_bytes * 4),
        received=BytesByPlane(up=up_bytes, down=up_bytes * 2, d2d=up_bytes * 3, cast=up_bytes * 4),
        ideal_bytes=up_bytes * 9,
        counters={
            "ack_seconds_le_0.01": seconds * 5,
            "ack_seconds_le_0.1": seconds,
            "ack_seconds_le_inf": float(int(seconds / 10)),
            "ack_seconds": seconds * 0.1,
            **dict.fromkeys((*received_names, *sent_names), float(int(seconds * 7))),
            "op_seconds": seconds * 0.6,
            "op_train_seconds": seconds * 0.5,
            "op_mean_seconds": seconds * 0.05,
            "op_evaluate_seconds": seconds * 0.03,
            "op_mix_seconds": seconds * 0.01,
            "op_trunk_step_seconds": seconds * 0.01,
            "op_unheard_of_seconds": seconds * 0.01,
            "role_trainer_seconds": seconds * 0.5,
            "role_server_seconds": seconds * 0.1,
            "repaired_chunks": float(int(seconds)),
            "rejected_stale_view_total": float(int(seconds / 2)),
            "restored_total": 1.0,
            refused_counter("late", "updates"): float(int(seconds / 3)),
            refused_counter("late", "rows"): 1e6,
            "resent_offers": 9.0,
            "cpu_seconds": seconds * 0.7,
            LINK_SENT_COUNTER: up_bytes * 11.0,
            LINK_RECEIVED_COUNTER: up_bytes * 10.5,
            DOWNLOADED_COUNTER: 5000.0,
        },
        gauges={
            "rss_bytes": 1.3e8,
            "spool_bytes": 4096.0,
            "ops_queued": 2.0,
            "step_seconds": 0.012,
            "consensus_error": 0.004,
            "staleness_rounds": 1.0,
            "codec/ternary 0.01/time": 2.0,
            "codec/made up/time": 1.0,
            "bandwidth_bytes_per_second": 2.5e6,
        },
    )


@dataclass
class MeasuringNode(FakeNode):
    """A fake node that has every sensor, and whose workers measure everything."""

    counted_from: float | None = None
    """The time at which its workers began to count, or None for the time of its boot."""

    def heartbeat(self, now: float) -> Heartbeat:
        base_heartbeat = super().heartbeat(now)
        full = full_heartbeat(self.name, base_heartbeat.uptime_s, *base_heartbeat.workers, nonce=base_heartbeat.nonce)
        started_at = self.booted_at if self.counted_from is None else self.counted_from
        workers = tuple(
            _with_progress(with_all_metrics(worker, now - started_at)) if worker.phase == "ready" else worker
            for worker in base_heartbeat.workers
        )
        return replace(
            base_heartbeat,
            workers=workers,
            gauges=full.gauges,
            counters=full.counters,
            energy_j=full.energy_j,
            link=full.link,
        )


def _with_progress(worker: WorkerState) -> WorkerState:
    """Let the server wait for one of two updates, and add a loss and one data source's metrics to each round."""
    tasks = []
    for state in worker.tasks:
        rounds = tuple(
            replace(record, numbers={**record.numbers, "loss": 1.0 / record.round, "adds/0": 0.01, "share/0": 0.5})
            for record in state.history
        )
        waiting = Waiting("updates", 1, 2, ("trainer-1",)) if state.task == "server" else None
        tasks.append(replace(state, history=rounds, waiting=waiting))
    return replace(worker, tasks=tuple(tasks))
