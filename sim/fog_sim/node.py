"""A node of the simulator, which runs the real logic of the agent and of its workers in virtual time.

The agent's logic is `AgentCore`, which does no I/O but returns effects. Processes, the disk and the duration of ops are
modelled, but the ops really compute their values.
"""

from __future__ import annotations

import contextlib
import random
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from msgspec.structs import replace

from fog_agent.daemon import effects as agent_effects
from fog_agent.daemon.assignments import StoredAssignments
from fog_agent.daemon.core import AgentCore, NodeSample
from fog_agent.daemon.messaging import AgentMessaging
from fog_agent.daemon.supervisor import AgentLimits
from fog_agent.shared.traffic_budget import Date
from fog_common.bus.base import BusEvent
from fog_common.energy.hardware import resolve_board
from fog_common.energy.model import EnergyBreakdown
from fog_common.errors import WireError
from fog_common.files.sealed_chunks import ChunkOpener, open_spool
from fog_common.identity.interfaces import IdentityKeys
from fog_common.identity.revoked_operators import is_genuine
from fog_common.telemetry.metrics import ENERGY_USES, joules_counter
from fog_common.telemetry.node_speed import NodeSpeed, speed_facts
from fog_common.wire.control.link_report import TransferState
from fog_common.wire.control.logs import LogChunk
from fog_common.wire.control.messages import Placement, Profile, WorkerState
from fog_common.wire.data.data_stats import StatsAnswer
from fog_common.wire.facts import Link
from fog_learning.serving.inference.messages import InferReply, InferRequest
from fog_sim.disk import SimDisk
from fog_sim.faults import KEEPALIVE_S
from fog_sim.interfaces import Port
from fog_sim.links import NodeModel
from fog_sim.network import Connection
from fog_sim.virtual_time import Wakeup
from fog_sim.worker import DISK_FULL_ERROR, SimWorker, World

ENERGY_COUNTERS: Final = {use: joules_counter("modelled", use) for use in ENERGY_USES}
TODAY: Final = Date(2000, 1, 1)
"""The simulation has no calendar."""


class SimNode:
    """One machine with its agent and workers.

    The node feeds MQTT events and timers to the agent's core, and carries out the effects that the core returns. It is
    in one of three states:

    - Down: nothing runs. `boot` builds a new core from what is on `disk`, so the agent recovers as after a real
      restart.
    - Alive: events are handled at once. This ends with `power_loss`, or when the agent exits after `stop`. The workers
      end with the agent.
    - Frozen: the node is alive, but `when_awake` queues its events and replays them in order after `frozen_until`.

    `core` and `connection` exist from the first boot on.
    """

    core: AgentCore
    connection: Connection
    _messaging: AgentMessaging

    def __init__(
        self,
        world: World,
        name: str,
        profile: Profile,
        model: NodeModel,
        port: Port,
        *,
        seed: int,
        limits: AgentLimits,
        chunk_bytes: int,
    ) -> None:
        self.world = world
        self.name = name
        self.profile = profile
        """The hardware and links that the node reports to the coordinator."""
        self.model = model
        """The simulated speed of the hardware."""
        self.board = resolve_board(model.board, profile.tier, model.idle_w, model.core_w)
        """The idle and busy power of the hardware."""
        self.port = port
        self.disk = SimDisk()
        self.on_table: Callable[[Placement], None] = lambda table: None
        """Called with every placement table (which part of a job runs where) that a worker here receives."""
        self.workers: dict[str, SimWorker] = {}
        self.alive = False
        self.frozen_until = 0.0
        self._postponed: list[tuple[SimWorker | None, Callable[[], None]]] = []
        """Actions that wait for the end of a freeze, oldest first."""
        self.battery: float | None = None
        """The charge that the agent reports, from 0 to 1. The simulation does not drain it."""
        self.slowness = 1.0
        """The factor by which computations take longer than `model` says."""
        self.op_joules = 0.0
        self.chunk_bytes = chunk_bytes
        self.keys: IdentityKeys | None = None
        """The node's identity, which it has only if the simulated nodes use end-to-end encryption."""
        self._boots = 0
        self._boot_baseline = (0.0, 0.0)
        """The time and the radios' tail energy in joules when the agent started. The tail is the time that a radio
        stays powered after a transfer.
        """
        self._agent_joules = EnergyBreakdown()
        """Joules of the agent's messages."""
        self._worker_joules: dict[tuple[str, int], EnergyBreakdown] = {}
        """The last reported energy of each worker since the agent started, by job and incarnation (restart count)."""
        self._vanished: list[Connection] = []
        """Connections that were lost in a power cut, and that the broker may still consider open."""
        self._limits = limits
        self._wakeup = Wakeup(world.kernel, partial(self.when_awake, None, self._on_timer))
        self._seed = f"{name}-{seed}"

    def _measured_profile(self) -> Profile:
        """Return the profile with the speed and power filled in, as if workers had already measured them.

        `byte_j` is the joules per byte at the network interface. `step_s`, the overhead of each training step within an
        op, is 0 here.
        """
        return replace(
            self.profile,
            step_s=0.0,
            idle_w=self.board.idle_w,
            core_w=self.board.core_w,
            byte_j=self.port.link.facts().byte_j,
            **speed_facts(self.speed_gauges()),
        )

    def speed_gauges(self) -> dict[str, float]:
        """Return the speed gauges that a worker would measure here. A simulated message costs no CPU time."""
        return (
            NodeSpeed(self.model.flops, self.model.op_overhead_s, message_s=0.0, save_s=self.model.save_s)
            .with_cpu_share(1 / self.slowness)
            .gauges()
        )

    def declare_links(self, links: dict[str, Link]) -> None:
        """Tell the coordinator of these direct links to other nodes, if they have changed."""
        if links != self.profile.links:
            self.profile = replace(self.profile, links=links)
            self.when_awake(None, self._announce)

    def _announce(self) -> None:
        rate = self.port.link.up_bytes_s
        self.core.announce_profile(
            replace(self.core.profile, links=self.profile.links, bandwidth_bytes_s=rate), self.world.kernel.now
        )
        self._perform_effects()

    def send_request(self, job: str, request: InferRequest, on_reply: Callable[[InferReply | None], None]) -> None:
        """Deliver an inference request to a job's worker, as if it came over HTTP.

        `on_reply` is called exactly once, from a later kernel event. It receives None if the connection would have been
        closed.
        """
        worker = self.workers.get(job)
        if worker is None or not worker.alive:
            self.world.kernel.after(0.0, partial(on_reply, None))
        else:
            worker.send_request(request, on_reply)

    # -- faults ----------------------------------------------------------------------------

    def boot(self) -> None:
        if self.alive:
            return
        self._boots += 1
        self.alive = True
        self.frozen_until = 0.0
        self._postponed.clear()
        for connection in self._vanished:
            self.world.broker.drop(connection, "its client is back", with_will=True)
        self._vanished.clear()
        now = self.world.kernel.now
        self._boot_baseline = (now, self.port.tail_j(now))
        self._agent_joules = EnergyBreakdown()
        self._worker_joules = {}
        self.core = AgentCore(
            self.name,
            f"{self.name}-{self._boots}",
            self._measured_profile(),
            self._limits,
            self.disk.incarnations,
            self._boot_seed(),
            now,
            self.disk.submitted_at,
            lambda: self.disk.files,
        )
        messaging = self._messaging = AgentMessaging(self.world.fleet, self.core)
        self.connection = Connection(
            self.world.broker,
            self.port,
            partial(self.when_awake, None, self._on_bus_event),
            will=messaging.last_will,
            energy_account=self._agent_joules,
        )
        self.connection.subscribe(*messaging.topic_filters, qos=1)
        stored = StoredAssignments(
            tuple(self.disk.tables.values()), self.disk.job_ends, revoked_operators=self.disk.revoked_operators
        )
        self.core.on_start(stored, now)
        self.connection.start()
        self._perform_effects()

    def _boot_seed(self) -> int:
        """Return the seed for this boot. The generator is recreated each time, because it is too large to keep."""
        rng = random.Random(self._seed)
        return [rng.randrange(1 << 30) for _ in range(self._boots)][-1]

    def power_loss(self, silent: bool = True) -> None:
        """End all processes at once, and keep the disk.

        If `silent` is False, the machine stays up, so its operating system closes the connections and the broker
        notices at once.
        """
        if not self.alive:
            return
        self.alive = False
        self._wakeup.set(None)
        connections = [self.connection, *(worker.connection for worker in self.workers.values())]
        for worker in list(self.workers.values()):
            worker.end()
        self.workers.clear()
        for connection in filter(None, connections):
            if silent:
                connection.vanish()
                self._vanished.append(connection)
            else:
                connection.kill()

    def kill_worker(self) -> None:
        for worker in list(self.workers.values()):
            worker.kill()
            self.on_worker_exited(worker, -9)  # the exit code after SIGKILL

    def freeze(self, seconds: float) -> None:
        """SIGSTOP for a while. The broker drops the connections when their keepalive ends."""
        self.frozen_until = max(self.frozen_until, self.world.kernel.now + seconds)
        if seconds > KEEPALIVE_S:
            for connection in self.world.broker.connections_of(self.port):
                drop = partial(self.world.broker.drop, connection, "keepalive", with_will=True)
                self.world.kernel.after(KEEPALIVE_S, drop)

    def stop(self) -> None:
        """Ask the agent to shut down cleanly, as SIGTERM does."""
        if self.alive:
            self.core.on_stop(self.world.kernel.now)
            self._perform_effects()

    def restart(self) -> None:
        """Restart the agent's service, killing whatever is still running first."""
        self.power_loss(silent=False)
        self.boot()

    # -- time ------------------------------------------------------------------------------

    def when_awake(self, worker: SimWorker | None, action: Callable[..., None], *arguments: Any) -> None:
        """Run an action of a worker, or of the agent if `worker` is None.

        The action is postponed while the node is frozen, and dropped if its process has ended.
        """
        if not (worker or self).alive:
            return
        if self.world.kernel.now >= self.frozen_until:
            action(*arguments)
        else:
            self._postponed.append((worker, partial(action, *arguments)))
            self.world.kernel.at(self.frozen_until, self._thaw)

    def _thaw(self) -> None:
        """Perform the oldest postponed action, unless a further freeze has begun."""
        if self.world.kernel.now < self.frozen_until:
            self.world.kernel.at(self.frozen_until, self._thaw)
        elif self._postponed:
            self.when_awake(*self._postponed.pop(0))

    def schedule(self, seconds: float, worker: SimWorker, action: Callable[[], None]) -> None:
        self.world.kernel.at(self.world.kernel.now + seconds, partial(self.when_awake, worker, action))

    # -- agent -----------------------------------------------------------------------------

    def _on_bus_event(self, event: BusEvent) -> None:
        self._report_link()
        with contextlib.suppress(WireError):
            self._messaging.on_bus_event(self.world.kernel.now, event)
        self._perform_effects()

    def _on_timer(self) -> None:
        self._report_link()
        self.core.on_sample(self._sample())
        self.core.on_timer(self.world.kernel.now)
        self._perform_effects()

    def _report_link(self) -> None:
        if (stats := self.connection.stats) is not None:
            self.core.on_link_stats(stats, TODAY, self.world.kernel.now)

    def _sample(self) -> NodeSample:
        """Sample the energy used since the agent started, by category. Workers count as of their last report."""
        now = self.world.kernel.now
        booted_at, tail_j = self._boot_baseline
        # The energy of the agent's own messages (`work`) is counted as idle energy.
        agent_joules = EnergyBreakdown(
            idle=self.board.idle_w * (now - booted_at) + self._agent_joules.work, tail=self.port.tail_j(now) - tail_j
        )
        total_joules = sum(self._worker_joules.values(), agent_joules)
        gauges = {} if self.battery is None else {"battery_ratio": self.battery}
        counters = {name: joules for use, name in ENERGY_COUNTERS.items() if (joules := getattr(total_joules, use))}
        return NodeSample(gauges=gauges, counters=counters, energy_j={"modelled": total_joules.total})

    def on_worker_state(self, worker: SimWorker, state: WorkerState, urgent: bool) -> None:
        if self.alive:
            self._worker_joules[worker.job, worker.incarnation] = replace(worker.joules)
            self.core.on_worker_state(worker.job, state, urgent, self.world.kernel.now)
            if worker.connection is not None and (stats := worker.connection.stats) is not None:
                active_transfers = worker.core.host.endpoint.transfers() if worker.core.host is not None else []
                transfers = [
                    TransferState(
                        worker.job, transfer.node, transfer.sending, max(0, transfer.done_bytes), transfer.size_bytes
                    )
                    for transfer in active_transfers
                ]
                self.core.on_worker_link_stats(worker.job, stats, transfers, self.world.kernel.now)
            self._perform_effects()

    def on_worker_exited(self, worker: SimWorker, code: int) -> None:
        if self.workers.get(worker.job) is worker:
            del self.workers[worker.job]
        if self.alive:
            self.core.on_worker_exited(worker.job, worker.incarnation, code, self.world.kernel.now)
            self._perform_effects()

    def _perform_effects(self) -> None:
        core, messaging, connection = self.core, self._messaging, self.connection
        for effect in core.take_effects():
            match effect:
                case (
                    agent_effects.SendControl()
                    | agent_effects.PublishPresence()
                    | agent_effects.ProbeLink()
                    | agent_effects.SendFileFrame()
                ):
                    for message in messaging.messages_for(effect):
                        connection.publish(*message)
                case agent_effects.SaveIncarnation(job, incarnation, submitted_at):
                    self.disk.incarnations[job] = incarnation
                    self.disk.submitted_at[job] = submitted_at
                case agent_effects.StoreTable(job, assigned):
                    error = None if self.disk.write_table(job, assigned) else DISK_FULL_ERROR
                    core.on_stored(job, error, self.world.kernel.now)
                case agent_effects.StoreJobEnds(ends):  # the notices of jobs that have ended
                    error = None if self.disk.write_ends(ends) else DISK_FULL_ERROR
                    core.on_stored("", error, self.world.kernel.now)
                case agent_effects.CheckRevocations(revoked) if self.keys is not None:
                    core.revoked_operators.on_checked(is_genuine(revoked, self.keys))
                case agent_effects.StoreRevocations(revoked):
                    self.disk.revoked_operators = revoked
                case agent_effects.StartWorker(job, incarnation):
                    self.workers[job] = SimWorker(self, job, incarnation)
                case agent_effects.AssignWorker(job, desired):
                    if job in self.workers:
                        self.on_table(desired.placement)
                        self.workers[job].assign(desired)
                case agent_effects.StopWorker(job) | agent_effects.KillWorker(job):
                    if job in self.workers:
                        self.world.kernel.after(0.0, partial(_stop_if_alive, self.workers[job]))
                case agent_effects.DeleteJobFiles(job):
                    for by_job in (self.disk.blobs, self.disk.records, self.disk.logs, self.disk.submitted_at):
                        by_job.pop(job, None)
                    self.disk.incarnations = dict(core.incarnations)
                case agent_effects.UnsealChunks(digest) if self.keys is not None:  # decrypt a partly downloaded file
                    core.on_unsealed(
                        digest, open_spool(self.disk.files, digest, ChunkOpener(self.keys)), self.world.kernel.now
                    )
                case agent_effects.SendLog(query):
                    refusal = LogChunk(self.name, query.request_id, refusal="it is simulated")
                    for message in messaging.messages_for(agent_effects.SendControl(refusal)):
                        connection.publish(*message)
                case agent_effects.MeasureDataset(stats_query):
                    core.stats_queries.on_measured(
                        StatsAnswer(self.name, stats_query.request.ticket, refusal="it is simulated")
                    )
                case agent_effects.Log(text, warning):
                    self.world.trace("warning" if warning else "agent", self.name, text)
                case agent_effects.Exit():
                    self.alive = False
                    for worker in list(self.workers.values()):
                        worker.kill()
                    self.workers.clear()
                    connection.close(messaging.last_will)
        if self.alive:
            self._wakeup.set(core.next_timer())


def _stop_if_alive(worker: SimWorker) -> None:
    if worker.alive:
        worker.stop()
