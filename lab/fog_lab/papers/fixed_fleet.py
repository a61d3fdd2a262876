"""Simulates one training job in virtual time, for experiments that must have exactly a paper's topology.

The caller places each task on a node of its own. The workers, the protocol and the ops are the real ones, while links
and nodes are modelled. No node fails, so there is no coordinator, and no daemon supervises a worker.

Each node has up to two network interfaces: a "near" one for device-to-device (`d2d`) messages inside its site, and a
"far" one for all other messages.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from fog_agent.daemon.supervisor import AgentLimits
from fog_common.errors import ConfigError, JobFailed, TimedOut
from fog_common.ids import COORDINATOR
from fog_common.runtime.checkpoints.record import CheckpointRecord
from fog_common.runtime.machine import Peer, RoundRecord
from fog_common.wire.byte_counters import SENT_COUNTER_BY_USE, ByteUse
from fog_common.wire.control.messages import DesiredJob, Placement, Profile, TaskState
from fog_common.wire.facts import NodeLink
from fog_learning.core.registry import personalised_model_policy
from fog_learning.models.groups import model_group_of
from fog_learning.validation.job_reader import job_from, resolve_method, rounds_of
from fog_sim.cell import Cell, Terminal
from fog_sim.costs import OpenBackend
from fog_sim.interfaces import NetworkInterface, Port
from fog_sim.links import LAN, WIRED, LinkModel, NodeModel
from fog_sim.network import Connection, SimBroker
from fog_sim.node import SimNode
from fog_sim.radio.modes import with_link_grants
from fog_sim.radio.station import BaseStation
from fog_sim.runs.progress import report_progress
from fog_sim.virtual_time import Kernel
from fog_sim.worker import SharedBackend, SimWorker

CLOUD_NODE = NodeModel(flops=50e9, disk_bytes_s=200e6)


class FixedTask(Struct, frozen=True):
    """A task of a FixedFleet. It runs alone on a node of the same name.

    `slot` is -1 for a task without data. `parent` names the task above it in the star or tree.
    """

    name: str
    role: str
    slot: int = -1
    parent: str = ""
    tier: str = "edge"
    site: str = "home"
    rows: int = 0
    """The number of training examples in the slot, as the other tasks are told it, or 0 if it is unknown."""
    link: NodeLink = NodeLink()
    """The link rates that the task's node declares to the other tasks."""


class InterfaceTraffic(Struct, frozen=True):
    """Bytes through one interface of a node: payloads, topics and frame headers, including acknowledgements."""

    sent: int = 0
    received: int = 0
    transfer_j: float = 0.0
    """The joules that the radio spends on these bytes and their time on air."""

    @property
    def total(self) -> int:
        return self.sent + self.received


class NoCoordinatorBroker(SimBroker):
    """Drops messages to the coordinator, which does not exist."""

    def publish(self, sender: Connection, topic: str, payload: bytes, qos: int, retain: bool) -> None:
        if f"/{COORDINATOR}/" not in topic:
            super().publish(sender, topic, payload, qos, retain)


class FixedFleetResult(Struct, frozen=True):
    """The round history, traffic and energy of one run of a FixedFleet."""

    history: tuple[RoundRecord, ...]
    """One record per round, whose `numbers` holds the metrics of that round."""
    virtual_s: float
    """Modelled seconds from the start of the job until its root has finished."""
    far: dict[str, InterfaceTraffic]
    """Node -> bytes through its interface to other sites."""
    near: dict[str, InterfaceTraffic]
    """Node -> bytes through its interface inside its site."""
    op_joules: dict[str, float]
    """The joules that each node spent on computing."""
    sent: dict[str, int]
    """The published payload bytes by kind of traffic: up, down, d2d and cast (a broadcast, which counts once)."""
    ideal_bytes: int
    """The bytes of the tensors alone, counted once per message or broadcast."""
    ideal_cast_bytes: int
    """The part of `ideal_bytes` that was broadcast."""
    ideal_root_bytes: int = 0
    """Part of `ideal_bytes` that the root has sent."""
    parts: dict[ByteUse, int] = {}
    """The bytes of `sent` by purpose, such as payload, headers or acknowledgements."""

    def accuracy(self) -> float:
        return float(self.history[-1].numbers["accuracy"])


class FixedFleet:
    """A fleet (set of nodes) that runs one job in simulation, with one node for each given task.

    `run` first assigns the tasks and waits until every worker is ready or has refused the job. It then starts the job,
    and advances virtual time until the root has finished. Nodes never fail, and a failed op ends the run.

    Args:
        links: Returns the far link and the near link (or None) of a task's node. The far link may be a terminal of a
            radio cell.
        node_model: Returns the hardware model of a task's node.
        backend: Opens the backend, which runs the ops of all nodes. The default is `open_backend`.
        seed: Seeds the simulated network and nodes.
        redraw_s: The seconds between two random draws of the data nodes' speeds. With 0 they keep the speeds of their
            models.
        spread: Speed factors are drawn from [1 - spread, 1 + spread].
        replica_holder: The task whose node keeps replicas of the root's checkpoints. If empty, there are no replicas.
        cell: A radio cell that connects the data nodes in place of their `links`.
    """

    fleet = "stage"

    def __init__(
        self,
        spec: dict[str, Any],
        tasks: Sequence[FixedTask],
        *,
        links: Callable[[FixedTask], tuple[LinkModel | Terminal, LinkModel | None]] = lambda task: (WIRED, None),
        node_model: Callable[[FixedTask], NodeModel] = lambda task: CLOUD_NODE if task.tier == "cloud" else NodeModel(),
        backend: OpenBackend | None = None,
        seed: int = 0,
        redraw_s: float = 0.0,
        spread: float = 0.0,
        replica_holder: str = "",
        cell: Cell | None = None,
    ) -> None:
        self.kernel = Kernel()
        self.broker: SimBroker = NoCoordinatorBroker(self.kernel, seed)
        self.nodes: dict[str, SimNode] = {}
        self.station = None if cell is None else BaseStation.of(cell, self.kernel, self.nodes)
        if cell is not None and self.station is not None:
            spec = with_link_grants(spec, cell.model)  # the root asks the station in each round who may upload
        self.job = job_from(spec, "the experiment's job")
        if self.job.own_models is None and personalised_model_policy(self.job) is not None:
            # Keep personalised models (`own_models`) on their nodes, so that only the bytes of training are counted.
            spec = {**spec, "own_models": {"to": "nowhere"}}
            self.job = job_from(spec)
        if backend is None:
            from fog_lab.papers.backend import open_backend

            backend = open_backend
        self.spec = spec
        self._open_backend = backend
        self._tasks = tuple(tasks)
        self._rng = random.Random(f"stage-{seed}")
        self._redraw_s = redraw_s
        self._spread = spread
        method, _ = resolve_method(self.job)
        self.root = next(task.name for task in tasks if task.role == method.root)
        self.on_round: Callable[[int], None] = lambda round_number: None
        """Called once the root's checkpoint of a round is on its disk, before the next round's first byte is sent."""
        self._replica_holders = {self.root: replica_holder} if replica_holder else {}
        self._started_at = 0.0
        self._shared_backend: SharedBackend | None = None
        self.backend: Any = None
        """The backend that runs the ops of all nodes. It is None until the run has begun."""
        self._closed_rounds: list[RoundRecord] = []
        self.workers: dict[str, SimWorker] = {}
        for task in self._tasks:
            profile = Profile(
                tier=task.tier, site=task.site, cores=4, memory_bytes=4 << 30, memory_free_bytes=4 << 30, torch=True
            )
            if cell is not None and task.slot >= 0:
                port = Port(cell.terminal(task.name))
            else:
                port = Port(*links(task), task.site)
            node = SimNode(
                self,
                task.name,
                profile,
                node_model(task),
                port,
                seed=seed,
                limits=AgentLimits(),  # the default limits of a node's daemon
                chunk_bytes=256 * 1024,
            )
            self.nodes[task.name] = node
            # The 1 says that this is the node's first worker process for the job.
            self.workers[task.name] = node.workers[self.job.name] = SimWorker(node, self.job.name, 1)

    # -- called by the simulated nodes (the protocol fog_sim.worker.World) --------------------

    def prepare_backend(self, desired: DesiredJob) -> SharedBackend:
        if self._shared_backend is None:
            slot_by_task = {task.name: task.slot for task in self._tasks if task.slot >= 0}
            slot_count = len(set(slot_by_task.values()))
            self._shared_backend = SharedBackend(self.job, *self._open_backend(self.job, slot_by_task, slot_count))
            self.backend = self._shared_backend.backend
        return self._shared_backend

    def on_checkpoint_written(self, node: str, record: CheckpointRecord, replica: bool) -> None:
        if record.task == self.root and not replica:
            self.on_round(record.label)  # a checkpoint is labelled with its round

    def trace(self, kind: str, node: str, text: str) -> None:
        if kind == "op failed":
            raise JobFailed(f"{node}: {text}")

    # -- the run ---------------------------------------------------------------------------

    def run(
        self, limit_s: float = 1e6, should_stop: Callable[[tuple[RoundRecord, ...]], object] = lambda history: False
    ) -> FixedFleetResult:
        """Run the job until the root has finished or `should_stop(history)` is true.

        Raises:
            ConfigError: A worker refused the job.
            JobFailed: An op failed, or the root reported a failure.
            TimedOut: The job did not end within `limit_s` virtual seconds.
        """
        self._assign_tasks(1, live=False)
        self._run_until(
            60.0, lambda: all(worker.core.phase in ("ready", "refused") for worker in self.workers.values())
        )
        if problems := sorted({problem for worker in self.workers.values() for problem in worker.core.problems}):
            raise ConfigError("; ".join(problems))
        self._started_at = self.kernel.now
        if self._redraw_s:
            self._redraw_speeds()
        self._assign_tasks(2, live=True)
        state = self.root_state()
        rounds = rounds_of(self.job)

        def has_ended() -> bool:
            nonlocal state
            state = self.root_state()
            report_progress(len(self._closed_rounds) / rounds)
            return state.finished or bool(should_stop(tuple(self._closed_rounds)))

        if not self._run_until(limit_s, has_ended):
            raise TimedOut(
                f"{self.job.name} is in round {state.round} after {limit_s:g} simulated seconds; "
                f"it waits for {state.waiting}"
            )
        if state.reason:
            raise JobFailed(state.reason)
        return self.results_so_far()

    def results_so_far(self) -> FixedFleetResult:
        """Return the results up to now. The history may lack the newest rounds."""
        # A worker's `core` is the real worker's logic, without its I/O.
        workers = self.workers.values()
        # A worker has no host, the part that runs its tasks, until it has started them.
        outboxes = [worker.core.host.outbox for worker in workers if worker.core.host is not None]
        root_host = self.workers[self.root].core.host
        return FixedFleetResult(
            history=tuple(self._closed_rounds),
            virtual_s=self.kernel.now - self._started_at,
            far={name: _interface_traffic(node.port) for name, node in self.nodes.items()},
            near={name: _interface_traffic(node.port.local) for name, node in self.nodes.items()},
            op_joules={name: node.op_joules for name, node in self.nodes.items()},
            sent={
                traffic_kind: sum(worker.core.sent[traffic_kind] for worker in workers)
                for traffic_kind in ("up", "down", "d2d", "cast")
            },
            ideal_root_bytes=root_host.outbox.ideal_bytes if root_host else 0,
            parts={use: sum(worker.core.metrics.sent_bytes[use] for worker in workers) for use in SENT_COUNTER_BY_USE},
            ideal_bytes=sum(outbox.ideal_bytes for outbox in outboxes),
            ideal_cast_bytes=sum(outbox.ideal_broadcast_bytes for outbox in outboxes),
        )

    def _run_until(self, limit_s: float, condition: Callable[[], bool]) -> bool:
        deadline = self.kernel.now + limit_s
        step_s = 0.05
        while not condition():
            if self.kernel.now >= deadline or not self.kernel.pending:
                return False
            self.kernel.run(min(deadline, self.kernel.now + step_s))
            step_s = min(1.0, step_s * 1.5)
        return True

    def root_state(self) -> TaskState:
        """Move the root's newly closed rounds into this fleet's history, and return the root's state."""
        host = self.workers[self.root].core.host
        assert host is not None
        while True:
            state = next(
                (state for state in host.task_states(self.kernel.now) if state.task == self.root),
                TaskState(self.root, 0),
            )
            if not state.history:
                return state
            self._closed_rounds += state.history
            host.on_history_seen(state.history[-1].round)

    def _assign_tasks(self, view: int, live: bool) -> None:
        """Give every worker version `view` of the placement table, which lists each task with its node.

        `live` marks all tasks as running.
        """
        peers = tuple(
            Peer(
                task=task.name,
                role=task.role,
                slot=task.slot,
                node=task.name,
                site=task.site,
                tier=task.tier,
                incarnation=int(live),  # the number of the task's worker process, which is 0 until it runs
                since=view,  # the version of the table in which this run of the task began
                parent=task.parent,
                layer=0,  # the height of an aggregator in the tree, which is left at its default
                link=task.link,
                examples=task.rows,
            )
            for task in self._tasks
        )
        peers = tuple(self._with_model_group(peer) for peer in peers)
        slots = len({peer.slot for peer in peers if peer.slot >= 0})
        # This is what a coordinator would send. `buddies` maps a task to the node with its checkpoints' replicas.
        desired = DesiredJob(
            self.job.name,
            self.spec,
            Placement(self.job.name, view, self.root, peers, buddies=self._replica_holders, slots=slots),
        )
        for worker in self.workers.values():
            worker.assign(desired)

    def _with_model_group(self, peer: Peer) -> Peer:
        """Record which architecture the task trains, if the job has several."""
        if peer.slot < 0:
            return peer
        group = model_group_of(self.job, peer.slot, peer.node, peer.tier, peer.site, {})
        return replace(peer, model=group) if group else peer

    def _redraw_speeds(self) -> None:
        for task in self._tasks:
            if task.slot >= 0:
                self.nodes[task.name].slowness = 1.0 / (1.0 + self._spread * self._rng.uniform(-1.0, 1.0))
        self.kernel.after(self._redraw_s, self._redraw_speeds)


def _interface_traffic(interface: NetworkInterface | None) -> InterfaceTraffic:
    if interface is None:
        return InterfaceTraffic()
    return InterfaceTraffic(interface.sent_bytes, interface.received_bytes, interface.transfer_j)


def on_lan(task: FixedTask) -> tuple[LinkModel, None]:
    """Give a node a LAN link to the broker, and no link to its neighbours."""
    return LAN, None


def first_round_reaching(accuracy: float, history: Sequence[RoundRecord]) -> RoundRecord | None:
    """Return the first round that reaches this accuracy, or None if no round does."""
    return next((record for record in history if record.numbers.get("accuracy", 0.0) >= accuracy), None)


def star_tasks(spec: dict[str, Any], nodes: int) -> list[FixedTask]:
    """Return the tasks of a star: the root in the cloud, and each role with data once for each of `nodes` slots."""
    method, _ = resolve_method(job_from(spec, "the experiment's job"))
    root = method.root
    data_roles = [role for role in method.roles if role.bound == "slot"]
    tasks = [FixedTask(root, root, tier="cloud", site="cloud")]
    return tasks + [
        FixedTask(f"{role.name}-{slot}", role.name, slot, root) for role in data_roles for slot in range(nodes)
    ]


def star_tasks_with_rows(spec: dict[str, Any], nodes: int) -> list[FixedTask]:
    """Return `star_tasks` that tell the server how many rows they have, on which its choice of nodes may depend."""
    from fog_lab.papers.backend import open_torch_backend

    data = open_torch_backend(job_from(spec), nodes).rows
    return [
        task if task.slot < 0 else replace(task, rows=len(data.train(task.slot))) for task in star_tasks(spec, nodes)
    ]
