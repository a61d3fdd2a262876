"""Stand-in agents, which let one process load a coordinator with thousands of nodes.

Each has the real logic (`core`) and message encoding (`exchange`) of an agent, but made-up measurements. In place of a
worker process, it pretends to run the tasks that the coordinator assigns to it, and reports a new round every ROUND_S.
It does no I/O, so its owner connects it to a broker or to a simulated network.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from fog_agent.daemon import effects as do
from fog_agent.daemon.core import AgentCore, NodeSample
from fog_agent.daemon.messaging import AgentMessaging, OutgoingMessage
from fog_common.runtime.machine import RoundRecord, Waiting
from fog_common.telemetry.metrics import ENERGY_USES, NODE_GAUGES, joules_counter
from fog_common.wire.byte_counters import BytesByPlane
from fog_common.wire.control.messages import DesiredJob, Heartbeat, HeartbeatDelta, Profile, TaskState, WorkerState
from fog_common.wire.control.usage import Usage, UsageSnapshot

FLEET: Final = "main"
JOB: Final = "scale"
SITE_NODES: Final = 50
"""The number of nodes in each site, which is a group of nodes on one local network."""
ROUND_S: Final = 10.0
MEMORY_BYTES: Final = 64 << 30
GAUGES: Final = dict.fromkeys(NODE_GAUGES, 0.123456789) | {"memory_free_bytes": float(MEMORY_BYTES)}
"""Made-up gauges. Together with the counters, they fill all 20 metric series that a node can have."""
COUNTERS: Final = ("cpu_seconds", "ctl_sent_bytes", "ctl_received_bytes", "data_sent_bytes", "data_received_bytes")
WORKER_GAUGES: Final = dict.fromkeys(("loss", "spool_bytes", "ops_queued", "step_seconds", "rss_bytes"), 0.123456789)
WORKER_COUNTERS: Final = (
    *("cpu_seconds", "op_seconds", "op_train_seconds", "role_trainer_seconds"),
    *("received_messages_cast", "sent_messages_up", "save_seconds", "saves"),
)


def job_file(method: str, **sections: Any) -> dict[str, Any]:
    """Return a job that runs the training method on all edge nodes. `sections` replace those of the job file."""
    if method == "network_aware":
        sections = {
            "data": {"name": "digits", "arrive": {"intervals": 1000}},
            "privacy": {"share_samples": True},
            **sections,
        }
    return {"name": JOB, "method": {"name": method}, "model": {"name": "mlp"}, "train": {"rounds": 1000}, **sections}


def make_stand_in_agents(nodes: int, now: float) -> list[StandInAgent]:
    """Return one cloud node, followed by `nodes` edge nodes in sites of SITE_NODES."""
    node_specs = [
        ("cloud-1", "cloud", "cloud"),
        *((f"node-{number:05d}", "edge", f"site-{number // SITE_NODES}") for number in range(nodes)),
    ]
    return [StandInAgent(number, *node_spec, now) for number, node_spec in enumerate(node_specs)]


class StandInAgent:
    """One stand-in agent. Call `exchange.on_bus_event` or `on_timer`, then publish what `take_outgoing` yields."""

    def __init__(self, number: int, node: str, tier: str, site: str, now: float) -> None:
        profile = Profile(
            tier=tier, site=site, cores=4, memory_bytes=MEMORY_BYTES, memory_free_bytes=MEMORY_BYTES, torch=True
        )
        self.number = number
        self.core = AgentCore(node, f"{node}-{now:.0f}", profile, seed=number, now=now)
        self.exchange = AgentMessaging(FLEET, self.core)
        self.heartbeats = 0
        self.counted_slots = b""
        """The bitmap, reported with each round, of the slots (the nodes' parts of the data) that contributed to it."""
        self.initial_rounds = 0
        """The number of rounds that count as already finished when the worker starts."""
        self.training = False
        """Whether the worker has a task."""
        self._created_at = self._worker_started_at = now
        self._incarnation = 0
        """The number that tells this start of the worker from earlier ones."""
        self._desired: DesiredJob | None = None
        """The job as the coordinator wants it to run on this node, or None without a worker."""
        self._tasks: dict[str, int] = {}
        """For each task of the worker, the view (the version of the job's placement) that put it here."""

    def on_timer(self, now: float) -> None:
        age_s = now - self._created_at
        counters = dict.fromkeys((*COUNTERS, *(joules_counter("modelled", use) for use in ENERGY_USES)), age_s)
        self.core.on_sample(NodeSample(GAUGES, counters, {"modelled": len(ENERGY_USES) * age_s}))
        self._report(now, urgent=False)
        self.core.on_timer(now)

    def take_outgoing(self, now: float) -> Iterator[OutgoingMessage]:
        """Carry out the effects (the actions that the core asks for), and yield the messages to publish."""
        while effects := self.core.take_effects():
            for effect in effects:
                match effect:
                    case do.SendControl() | do.PublishPresence():
                        if isinstance(effect, do.SendControl):
                            self.heartbeats += isinstance(effect.message, Heartbeat | HeartbeatDelta)
                        yield from self.exchange.messages_for(effect)
                    case do.StartWorker(_, incarnation):
                        self._incarnation = incarnation
                        self._worker_started_at = now
                    case do.AssignWorker(_, desired):
                        identity = (self.core.node, self._incarnation)
                        self._tasks = {
                            peer.task: peer.since
                            for peer in desired.placement.tasks
                            if (peer.node, peer.incarnation) == identity
                        }
                        self._desired = desired
                        self.training = bool(self._tasks)
                        self._report(now, urgent=True)
                    case do.StopWorker(job):
                        self._desired = None
                        self.training = False
                        self.core.on_worker_exited(job, self._incarnation, 0, now)

    def _report(self, now: float, urgent: bool) -> None:
        """Give the core a made-up report of the worker.

        Only the root, the task that finishes the job's rounds, reports the rounds that the coordinator has not stored
        yet.
        """
        if (desired := self._desired) is None:
            return
        age_s = now - self._worker_started_at
        closed_rounds = self.initial_rounds + int(age_s / ROUND_S)
        sent_bytes = int(1000 * age_s)
        last_reported_round = min(closed_rounds, desired.stored_rounds + 500)
        history = tuple(
            RoundRecord(
                number, number * ROUND_S, updates=1, examples=1, numbers={"accuracy": 0.5}, slots=self.counted_slots
            )
            for number in range(desired.stored_rounds + 1, last_reported_round + 1)
        )
        tasks = tuple(
            TaskState(
                task,
                since_view,
                checkpoint_labels=(closed_rounds,),
                round=closed_rounds + 1,
                waiting=Waiting("the next round"),
                now=age_s,
                history=history if task == desired.placement.root else (),
            )
            for task, since_view in self._tasks.items()
        )
        state = WorkerState(
            desired.job,
            self._incarnation,
            "ready",
            desired.placement.view,
            tasks=tasks,
            sent=BytesByPlane(up=sent_bytes),
            received=BytesByPlane(cast=sent_bytes),
            usage=Usage((UsageSnapshot(closed_rounds + 1, sent_bytes, age_s),), closed_rounds, 1.0, age_s),
            counters=dict.fromkeys(WORKER_COUNTERS, age_s),
            gauges=WORKER_GAUGES,
        )
        self.core.on_worker_state(desired.job, state, urgent, now)
