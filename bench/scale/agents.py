"""A stand-in agent: the real core and exchange of an agent, with made-up measurements and a worker that only reports."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from fog_agent.daemon import effects as do
from fog_agent.daemon.core import AgentCore, Sample
from fog_agent.daemon.messaging import AgentExchange, Outgoing
from fog_common.runtime.machine import RoundRecord, Waiting
from fog_common.telemetry.metrics import NODE_GAUGES, USES, joules
from fog_common.wire.byte_counters import Planes
from fog_common.wire.control.messages import DesiredJob, Heartbeat, Profile, TaskState, WorkerState
from fog_common.wire.control.usage import Mark, Usage

FLEET: Final = "main"
JOB: Final = "scale"
SITE_NODES: Final = 50
ROUND_S: Final = 10.0
MEMORY_BYTES: Final = 64 << 30
GAUGES: Final = dict.fromkeys(NODE_GAUGES, 0.123456789) | {"memory_free_bytes": float(MEMORY_BYTES)}
"""With the counters, all 20 series that a node can have."""
COUNTERS: Final = ("cpu_seconds", "ctl_sent_bytes", "ctl_received_bytes", "data_sent_bytes", "data_received_bytes")
WORKER_GAUGES: Final = dict.fromkeys(("loss", "spool_bytes", "ops_queued", "step_seconds", "rss_bytes"), 0.123456789)
WORKER_COUNTERS: Final = (
    *("cpu_seconds", "op_seconds", "op_train_seconds", "role_trainer_seconds"),
    *("received_messages_cast", "sent_messages_up", "save_seconds", "saves"),
)


def job_file(method: str, **sections: Any) -> dict[str, Any]:
    """A job on all edge nodes."""
    if method == "network_aware":
        sections = {"data": {"name": "digits", "arrive": {"intervals": 1000}}, "privacy": {"share_samples": True}, **sections}
    return {"name": JOB, "method": {"name": method}, "model": {"name": "mlp"}, "train": {"rounds": 1000}, **sections}


def stand_ins(nodes: int, now: float) -> list[StandInAgent]:
    """One cloud node, then so many edge nodes in sites of SITE_NODES."""
    places = [("cloud-1", "cloud", "cloud"), *((f"node-{number:05d}", "edge", f"site-{number // SITE_NODES}") for number in range(nodes))]
    return [StandInAgent(number, *place, now) for number, place in enumerate(places)]


class StandInAgent:
    """Call `exchange.on_bus` or `on_timer`, then publish what `take` yields."""

    def __init__(self, number: int, node: str, tier: str, site: str, now: float) -> None:
        profile = Profile(tier=tier, site=site, cores=4, memory_bytes=MEMORY_BYTES, memory_free_bytes=MEMORY_BYTES, torch=True)
        self.number = number
        self.core = AgentCore(node, f"{node}-{now:.0f}", profile, seed=number, now=now)
        self.exchange = AgentExchange(FLEET, self.core)
        self.heartbeats = 0
        self.counted = b""
        """As RoundRecord.slots."""
        self.head_start = 0
        """Rounds that count as closed when its worker starts."""
        self.training = False
        """A task is live here."""
        self._born = self._started = now
        self._incarnation = 0
        self._desired: DesiredJob | None = None
        self._tasks: dict[str, int] = {}
        """Live task -> view since which it runs here."""

    def on_timer(self, now: float) -> None:
        age = now - self._born
        counters = dict.fromkeys((*COUNTERS, *(joules("modelled", use) for use in USES)), age)
        self.core.on_measured(Sample(GAUGES, counters, {"modelled": len(USES) * age}))
        self._report(now, urgent=False)
        self.core.on_timer(now)

    def take(self, now: float) -> Iterator[Outgoing]:
        while effects := self.core.take():
            for effect in effects:
                match effect:
                    case do.Speak() | do.ShowPresence():
                        self.heartbeats += isinstance(effect, do.Speak) and isinstance(effect.message, Heartbeat)
                        yield from self.exchange.messages(effect)
                    case do.StartWorker(_, incarnation):
                        self._incarnation, self._started = incarnation, now
                    case do.AssignWorker(_, desired):
                        me = (self.core.node, self._incarnation)
                        self._tasks = {peer.task: peer.since for peer in desired.placement.tasks if (peer.node, peer.incarnation) == me}
                        self._desired, self.training = desired, bool(self._tasks)
                        self._report(now, urgent=True)
                    case do.StopWorker(job):
                        self._desired, self.training = None, False
                        self.core.on_worker_exited(job, self._incarnation, 0, now)

    def _report(self, now: float, urgent: bool) -> None:
        if (desired := self._desired) is None:
            return
        age = now - self._started
        closed, sent = self.head_start + int(age / ROUND_S), int(1000 * age)
        reported = min(closed, desired.history_seen + 500)
        history = tuple(
            RoundRecord(number, number * ROUND_S, 1, 1, {"accuracy": 0.5}, slots=self.counted)
            for number in range(desired.history_seen + 1, reported + 1)
        )
        tasks = tuple(
            TaskState(task, since, (closed,), closed + 1, Waiting("the next round"), age, history if task == desired.placement.root else ())
            for task, since in self._tasks.items()
        )
        state = WorkerState(
            desired.job,
            self._incarnation,
            "ready",
            desired.placement.view,
            tasks=tasks,
            sent=Planes(up=sent),
            received=Planes(cast=sent),
            usage=Usage((Mark(closed + 1, sent, age),), closed, 1.0, age),
            counters=dict.fromkeys(WORKER_COUNTERS, age),
            gauges=WORKER_GAUGES,
        )
        self.core.on_worker_state(desired.job, state, urgent, now)
