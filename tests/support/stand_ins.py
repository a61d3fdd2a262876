"""Runs the coordinator's core (its logic, without I/O) against fake nodes in virtual time, for unit tests.

The core returns effects, such as messages to send and rows to write to its journal (its database). It sends each node
its desired state, which lists the jobs to run there. Each job has a placement table, which assigns its tasks (the
server and trainers, say) to nodes, and whose version number is the view.

The root is the task whose checkpoints make a round final, and a checkpoint's label is its round. A worker's incarnation
rises with each restart. A nonce identifies one process of an agent or of the coordinator.
"""

from __future__ import annotations

import random
from dataclasses import dataclass, field
from typing import Any

import msgspec

from fog_common.errors import WireError
from fog_common.runtime.machine import RoundRecord
from fog_common.wire.api.json_form import reply_to_json
from fog_common.wire.api.requests import ApiRequest, ReplyBody
from fog_common.wire.byte_counters import BytesByPlane
from fog_common.wire.control.messages import (
    Announce,
    ControlMessage,
    Desired,
    DesiredJob,
    Goodbye,
    Heartbeat,
    Identify,
    Placement,
    Presence,
    Profile,
    ReplicaState,
    Reply,
    Request,
    TaskState,
    WorkerState,
)
from fog_common.wire.control.table_delta import expand_table
from fog_common.wire.types import MAX_SAFE_INTEGER
from fog_coordinator.core import Core
from fog_coordinator.jobs.result_checks import sender_refusal
from fog_coordinator.messaging import request_dispatch
from fog_coordinator.restart.unreadable_rows import DECODERS
from fog_coordinator.state.effects import Effect, JournalRecord, JournalTables, SendReply, SendToNode, ShareResult
from fog_coordinator.state.jobs.job_table import JobChecker
from fog_coordinator.state.timeouts import Rules

SPEC: dict[str, Any] = {
    "name": "digits",
    "method": {"name": "fedavg"},
    "model": {"name": "mlp"},
    "train": {"rounds": 6},
}
BOOT_S = 0.5
"""The seconds that a fake worker takes to start."""


@dataclass
class FakeNode:
    """A node's agent, with workers that report progress but compute nothing. Its `disk` survives `kill()`."""

    name: str
    tier: str = "edge"
    site: str = "home"
    problems: dict[str, tuple[str, ...]] = field(default_factory=dict)
    """For each job that this node refuses, the problems that its check before the start finds."""
    busy: bool = False
    """Whether its tasks always report that they are computing."""
    up: bool = False
    boot_count: int = 0
    booted_at: float = 0.0
    desired_number: int = 0
    draining: bool = False
    released: bool = False
    jobs: dict[str, DesiredJob] = field(default_factory=dict)
    started: dict[str, tuple[int, float]] = field(default_factory=dict)
    """For each job, (incarnation of its worker, time at which that worker started)."""
    task_views: dict[tuple[str, int], dict[str, int]] = field(default_factory=dict)
    """For each (job, incarnation of its worker), the view since which each task has run there."""
    incarnations: dict[str, int] = field(default_factory=dict)
    disk: dict[str, dict[str, list[int]]] = field(default_factory=dict)
    """The labels of the stored checkpoints, by job and task."""
    coordinator: str = ""
    """The nonce of the coordinator that it obeys."""
    old_coordinators: list[str] = field(default_factory=list)

    @property
    def nonce(self) -> str:
        return f"{self.name}-{self.boot_count}"

    @property
    def profile(self) -> Profile:
        return Profile(
            tier=self.tier,
            site=self.site,
            cores=4,
            memory_bytes=1 << 30,
            memory_free_bytes=1 << 29,
            torch=True,
            onnx=True,
            privacy="real",
        )

    def boot(self, now: float) -> list[ControlMessage]:
        self.up = True
        self.booted_at = now
        self.desired_number = 0
        self.boot_count += 1
        self.draining = self.released = False
        self.jobs = {}
        self.started = {}
        self.coordinator = ""
        return [
            Presence(self.name, self.nonce, True),
            Announce(self.name, self.nonce, self.profile),
            self.heartbeat(now),
        ]

    def kill(self) -> Presence:
        """Take the node down, and return its last will, which the broker would publish some time later."""
        self.up = False
        return Presence(self.name, self.nonce, False)

    def goodbye(self) -> Goodbye:
        self.draining = True
        return Goodbye(self.name, self.nonce)

    def receive(self, now: float, message: ControlMessage) -> list[ControlMessage]:
        """Handle a message from the coordinator, and return the answers."""
        if not self.up:
            return []
        if isinstance(message, Identify):
            tables = tuple(job for name, job in self.jobs.items() if name in message.jobs)
            return [Announce(self.name, self.nonce, self.profile, tables), self.heartbeat(now)]
        if not isinstance(message, Desired) or message.nonce in self.old_coordinators:
            return []
        if message.nonce != self.coordinator:
            self.old_coordinators.append(self.coordinator)
            self.coordinator = message.nonce
            self.desired_number = 0
        if message.number < self.desired_number:
            return []
        try:
            received_jobs = {job.job: expand_table(job, self.jobs.get(job.job)) for job in message.jobs}
        except WireError:
            return []
        self.desired_number = message.number
        self.released = message.drain_done
        desired_jobs = {name: self.jobs[name] for name in message.untouched_jobs if name in self.jobs} | received_jobs
        for name in [name for name in self.jobs if name not in desired_jobs]:
            del self.jobs[name]
            self.started.pop(name, None)
        for name, job in desired_jobs.items():
            current = self.jobs.get(name)
            if current is None or job.placement.view >= current.placement.view:
                self.jobs[name] = job
            incarnation, _ = self.started.get(name, (0, 0.0))
            if incarnation <= job.stale_incarnation and not self.draining:
                self.restart_worker(now, name)
        return [self.heartbeat(now)]

    def restart_worker(self, now: float, job: str) -> None:
        # The coordinator's decoder accepts no number above MAX_SAFE_INTEGER.
        self.incarnations[job] = min(
            max(self.incarnations.get(job, 0) + 1, self.jobs[job].min_incarnation), MAX_SAFE_INTEGER
        )
        self.started[job] = (self.incarnations[job], now)

    def is_ready(self, now: float, job: str) -> bool:
        if not self.up or job not in self.started:
            return False
        _, started_at = self.started[job]
        return now - started_at >= BOOT_S and job not in self.problems

    def tasks(self, job: str) -> list[str]:
        """Return the job's tasks that run here.

        This includes those that the table counts as gone, because they may become live again without a restart.
        """
        incarnation, _ = self.started[job]
        local_peers = [peer for peer in self.jobs[job].placement.tasks if peer.node == self.name]
        task_views = self.task_views.setdefault((job, incarnation), {})
        task_views |= {peer.task: peer.since for peer in local_peers if peer.incarnation == incarnation}
        return [
            peer.task
            for peer in local_peers
            if peer.incarnation == incarnation or (not peer.live and task_views.get(peer.task) == peer.since)
        ]

    def heartbeat(self, now: float) -> Heartbeat:
        workers = []
        for name, (incarnation, started_at) in self.started.items():
            if now - started_at < BOOT_S:
                workers.append(WorkerState(name, incarnation, "starting"))
            elif name in self.problems:
                workers.append(WorkerState(name, incarnation, "refused", problems=self.problems[name]))
            else:
                workers.append(self._worker(name, incarnation))
        return Heartbeat(
            self.name,
            self.nonce,
            self.desired_number,
            tuple(workers),
            draining=self.draining,
            uptime_s=now - self.booted_at,
        )

    def _worker(self, name: str, incarnation: int) -> WorkerState:
        desired = self.jobs[name]
        disk = self.disk.setdefault(name, {})
        placement = desired.placement
        local_tasks = self.tasks(name)
        states = []
        replicas = []
        for task in local_tasks:
            labels = disk.get(task, [])
            last_round = labels[-1] if labels else 0
            peer = next(peer for peer in placement.tasks if peer.task == task)
            history: tuple[RoundRecord, ...] = ()
            if task == placement.root:
                rounds = range(desired.stored_rounds + 1, last_round + 1)
                history = tuple(
                    RoundRecord(n, closed_at=float(n), updates=1, examples=10, numbers={"accuracy": n / 100})
                    for n in rounds
                )
            states.append(
                TaskState(
                    task,
                    peer.since,
                    tuple(labels[-2:]),
                    round=last_round + 1,
                    history=history,
                    busy=self.busy,
                )
            )
        for task, labels in disk.items():
            if task not in local_tasks and labels:
                replicas.append(ReplicaState(task, tuple(labels[-2:])))
        sent = BytesByPlane(up=100 * sum(len(labels) for labels in disk.values()))
        return WorkerState(
            name,
            incarnation,
            "ready",
            placement.view,
            (),
            tuple(states),
            tuple(replicas),
            sent=sent,
            partial_table=placement.partial,
        )


class CoordinatorWorld:
    """The nodes, the core, its journal and the messages in flight. Time advances only in `run` and `step`."""

    def __init__(
        self,
        *nodes: FakeNode,
        rules: Rules = Rules(),
        seed: int = 0,
        check: JobChecker | None = None,
        boot: bool = True,
        **trust: Any,
    ) -> None:
        """Start the core, and with `boot` the nodes.

        `trust` goes to `Core`, such as the nodes and operators to accept.
        """
        self.rules = rules
        self.check = check
        self.trust = trust
        self.rng = random.Random(seed)
        self.now = 0.0
        self.nodes = {node.name: node for node in nodes}
        self.journal_rows: dict[str, dict[tuple[str | int, ...], bytes]] = {}
        self.in_flight: list[tuple[float, str, ControlMessage]] = []
        """(arrival time, receiver, message) for each message. The receiver is a node, or empty for the core."""
        self.delay_s = 0.01
        self.sent_placements: list[tuple[str, Placement]] = []
        self.effects: list[Effect] = []
        self.replies: list[Reply] = []
        self.results: list[ShareResult] = []
        self.start_count = 0
        self.core: Core | None = None
        self.crash_after: int | None = None
        """If set, the coordinator crashes after this many more effects."""
        self._next_heartbeat_at = 0.0
        self._request_count = 0
        self.start_core()
        if boot:
            for node in nodes:
                self.boot(node.name)

    # -- the coordinator ---------------------------------------------------------------------

    @property
    def tables(self) -> JournalTables:
        return {table: sorted(rows.items()) for table, rows in self.journal_rows.items()}

    def start_core(self) -> None:
        self.start_count += 1
        self.core = Core(f"c{self.start_count}", self.tables, self.rules, self.check, **self.trust)
        self.core.on_connected(self.now)
        for node in self.nodes.values():  # the broker has retained their last Presence
            if node.boot_count:
                self.core.on_presence(self.now, Presence(node.name, node.nonce, node.up))
        self.perform_effects()

    def kill_core(self) -> None:
        self.core = None

    def perform_effects(self) -> None:
        """Perform the core's effects in order. Each write to the journal is durable, and a crash loses what follows."""
        if self.core is None:
            return
        for effect in self.core.take_effects():
            if self.crash_after is not None:
                self.crash_after -= 1
                if self.crash_after < 0:
                    self.crash_after = None
                    self.kill_core()
                    return
            self.effects.append(effect)
            match effect:
                case JournalRecord(rows):
                    for row in rows:
                        table = self.journal_rows.setdefault(row.table, {})
                        if row.body is None:
                            for key in [key for key in table if key[: len(row.key)] == row.key]:
                                del table[key]
                        else:
                            table[row.key] = row.body
                case SendToNode(node, _, message):
                    self.check_sent_message(node, message)
                    if node in self.nodes:
                        self.send(node, message)
                case SendReply(_, _, reply):
                    self.replies.append(reply)
                case ShareResult():
                    self.results.append(effect)

    def check_sent_message(self, node: str, message: ControlMessage) -> None:
        """Assert that no node learns of a view before it is in the journal."""
        if isinstance(message, Desired):
            for job in message.jobs:
                row = DECODERS["jobs"](self.journal_rows["jobs"][job.job,])
                assert job.placement.view <= row.view, (
                    f"{node} hears of view {job.placement.view}, the journal has {row.view}"
                )
                self.sent_placements.append((node, job.placement))

    def ask(self, command: str, **arguments: Any) -> Reply:
        """Send an operator's request, and return the reply, with its body as the JSON that fogctl prints."""
        reply = self._answer(command, arguments)
        return Reply(
            reply.id, reply_to_json(reply.body) if reply.body is not None else {}, reply.exit_code, reply.error
        )

    def query(self, request: ApiRequest[ReplyBody]) -> ReplyBody:
        """Send a request that must succeed, and return the reply's body as the struct that fogctl decodes."""
        reply = self._answer(request.command, msgspec.to_builtins(request))
        assert not reply.exit_code, reply.error
        return msgspec.msgpack.decode(msgspec.msgpack.encode(reply.body), type=request.reply_type)  # type: ignore[return-value]

    def _answer(self, command: str, arguments: dict[str, Any]) -> Reply:
        assert self.core is not None
        self._request_count += 1
        request_dispatch.handle_request(
            self.core,
            self.now,
            "operator",
            f"s{self._request_count}",
            Request(f"r{self._request_count}", command, arguments),
        )
        crash_after = self.crash_after
        self.crash_after = None
        self.perform_effects()
        self.crash_after = crash_after
        return self.replies[-1]

    def reply_body(self, command: str, **arguments: Any) -> dict[str, Any]:
        reply = self.ask(command, **arguments)
        assert not reply.exit_code, reply.error
        return reply.body

    def submit(self, **changes: Any) -> str:
        return str(self.reply_body("job.submit", spec={**SPEC, **changes})["job"])

    def status(self, job: str = "digits") -> dict[str, Any]:
        return self.reply_body("job.status", job=job)

    def live_tasks(self, job: str = "digits") -> dict[str, str]:
        """Return the node of each task that is live in the job's placement table."""
        return {task["task"]: task["node"] for task in self.status(job)["tasks"] if task["live"]}

    # -- nodes -------------------------------------------------------------------------------

    def boot(self, name: str) -> None:
        for message in self.nodes[name].boot(self.now):
            self.send("", message)

    def kill(self, name: str, will_after_s: float = 0.1) -> None:
        self.in_flight.append((self.now + will_after_s, "", self.nodes[name].kill()))

    def send(self, to: str, message: ControlMessage) -> None:
        self.in_flight.append((self.now + self.delay_s * self.rng.uniform(0.5, 1.5), to, message))

    # -- time --------------------------------------------------------------------------------

    def run(self, seconds: float, tick_s: float = 0.05) -> None:
        end = self.now + seconds
        while self.now < end - 1e-9:
            self.step(tick_s)

    def step(self, tick_s: float = 0.05) -> None:
        self.now = round(self.now + tick_s, 6)
        due = sorted((item for item in self.in_flight if item[0] <= self.now), key=lambda item: item[0])
        self.in_flight = [item for item in self.in_flight if item[0] > self.now]
        for _, to, message in due:
            self.deliver(to, message)
        for node in self.nodes.values():
            for job, (_, started_at) in node.started.items():
                if node.up and started_at + BOOT_S <= self.now < started_at + BOOT_S + tick_s and job in node.jobs:
                    self.send("", node.heartbeat(self.now))
        if self.now >= self._next_heartbeat_at:
            self._next_heartbeat_at = self.now + 1.0
            for node in self.nodes.values():
                if node.up:
                    self.send("", node.heartbeat(self.now))
        if self.core is not None and (at := self.core.next_timer()) is not None and at <= self.now:
            self.core.on_timer(self.now)
            self.perform_effects()

    def deliver(self, to: str, message: ControlMessage) -> None:
        if to:
            node = self.nodes[to]
            for answer in node.receive(self.now, message):
                self.send("", answer)
            if node.up and node.draining and node.released:
                self.kill(to, 0.0)
            return
        if self.core is None:
            return
        match message:
            case Presence():
                self.core.on_presence(self.now, message)
            case Announce():
                self.core.on_announce(self.now, message)
            case Heartbeat():
                self.core.on_heartbeat(self.now, message)
            case Goodbye():
                self.core.on_goodbye(self.now, message)
        self.perform_effects()

    # -- training ----------------------------------------------------------------------------

    def train(self, job: str = "digits", until: int = 6) -> None:
        """Complete one round, in which the root writes a checkpoint and its replica holder gets a copy.

        After the round `until`, a call delivers the job's result instead.
        """
        for node in self.nodes.values():
            if job not in node.jobs or not node.is_ready(self.now, job):
                continue
            placement = node.jobs[job].placement
            if placement.root not in node.tasks(job):
                continue
            disk = node.disk.setdefault(job, {}).setdefault(placement.root, [])
            source = placement.fetch.get(placement.root)
            if source and not disk:
                other = self.nodes[source]
                if not other.up:
                    continue
                disk.extend(other.disk.get(job, {}).get(placement.root, []))
            round_number = (disk[-1] if disk else 0) + 1
            if round_number > until:
                if (
                    self.core is not None
                    and sender_refusal(self.core.job_table.get(job), placement.root, node.name) is None
                ):
                    self.core.on_result(self.now, job, {"accuracy": 0.9}, "d" * 64)
                    self.perform_effects()
                continue
            disk.append(round_number)
            replica_holder = self.nodes.get(placement.buddies.get(placement.root, ""))
            if replica_holder is not None and replica_holder.is_ready(self.now, job):
                replica_holder.disk.setdefault(job, {})[placement.root] = list(disk)
            self.send("", node.heartbeat(self.now))
