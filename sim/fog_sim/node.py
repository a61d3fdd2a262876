"""A node in virtual time: the real AgentCore and its workers' cores; processes, disk and ops are modelled (ops compute for real)."""

from __future__ import annotations

import contextlib
import random
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from msgspec.structs import replace

from fog_agent.daemon import effects as agent_effects
from fog_agent.daemon.assignments import Stored
from fog_agent.daemon.core import AgentCore, Sample
from fog_agent.daemon.messaging import AgentExchange
from fog_agent.daemon.supervisor import AgentLimits
from fog_agent.shared.traffic_budget import Date
from fog_common.bus.base import BusEvent
from fog_common.energy.hardware import board_of
from fog_common.energy.model import Parts
from fog_common.errors import WireError
from fog_common.files.sealed_chunks import PieceOpener, open_spool
from fog_common.identity.interfaces import Keys
from fog_common.telemetry.metrics import USES, joules
from fog_common.telemetry.node_speed import Speed, speed_facts
from fog_common.wire.control.link_report import TransferState
from fog_common.wire.control.logs import LogPiece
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
from fog_sim.worker import FULL, SimWorker, World

COUNTERS: Final = {use: joules("modelled", use) for use in USES}
TODAY: Final = Date(2000, 1, 1)
"""The simulation has no calendar."""


class SimNode:
    """An agent daemon and its workers on one machine."""

    def __init__(
        self, world: World, name: str, profile: Profile, model: NodeModel, port: Port, *, seed: int, limits: AgentLimits, chunk_bytes: int
    ) -> None:
        self.world = world
        self.name = name
        self.profile = profile
        self.model = model
        self.board = board_of(model.board, profile.tier, model.idle_w, model.core_w)
        self.port = port
        self.disk = SimDisk()
        self.on_table: Callable[[Placement], None] = lambda table: None
        """Called for every table that a worker of the node gets."""
        self.workers: dict[str, SimWorker] = {}
        self.alive = False
        self.frozen_until = 0.0
        self._postponed: list[tuple[SimWorker | None, Callable[[], None]]] = []
        """Actions that wait for the end of a freeze, oldest first."""
        self.battery: float | None = None
        """Charge that the agent reports, 0 to 1; nothing uses it up."""
        self.slowness = 1.0
        self.op_joules = 0.0
        self.chunk_bytes = chunk_bytes
        self.keys: Keys | None = None
        """Of a node of a sealed fleet."""
        self.core: AgentCore | None = None
        self.connection: Connection | None = None
        self._boots = 0
        self._booted = (0.0, 0.0)
        """(time, joules of the radios' tails) at the agent's start."""
        self._own = Parts()
        """Joules of the agent's messages."""
        self._reported: dict[tuple[str, int], Parts] = {}
        """(job, incarnation) -> joules of a worker of this agent at its last report."""
        self._exchange: AgentExchange | None = None
        self._vanished: list[Connection] = []
        """Connections that the broker may still believe in."""
        self._limits = limits
        self._alarm = Wakeup(world.kernel, partial(self.when_awake, None, self._timer))
        self._seed = f"{name}-{seed}"

    def _measured(self) -> Profile:
        """The profile of a node on which workers ran before."""
        speed, board = self.speed(), self.board
        watts = {"idle_w": board.idle_w, "core_w": board.core_w, "byte_j": self.port.link.facts().byte_j}
        return replace(self.profile, step_s=0.0, **speed_facts(speed), **watts)

    def speed(self) -> dict[str, float]:
        """Speed that a worker on this node would measure, as gauges. A simulated message costs its link's time only."""
        return Speed(self.model.flops, self.model.op_overhead_s, message_s=0.0, save_s=self.model.save_s).slowed(1 / self.slowness).gauges()

    def declare(self, links: dict[str, Link]) -> None:
        """Announce these direct links, if they are new."""
        if links != self.profile.links:
            self.profile = replace(self.profile, links=links)
            self.when_awake(None, self._announce)

    def _announce(self) -> None:
        assert self.core is not None
        rate = self.port.link.up_bytes_s
        self.core.on_renewed(replace(self.core.profile, links=self.profile.links, bandwidth_bytes_s=rate), self.world.kernel.now)
        self._after()

    def ask(self, job: str, request: InferRequest, on_reply: Callable[[InferReply | None], None]) -> None:
        """A request as over HTTP on this node. on_reply: is called once, by a later event of the kernel; with None for a closed connection."""
        worker = self.workers.get(job)
        if worker is None or not worker.alive:
            self.world.kernel.after(0.0, partial(on_reply, None))
        else:
            worker.ask(request, on_reply)

    # -- faults ----------------------------------------------------------------------------

    def boot(self) -> None:
        if self.alive:
            return
        self._boots += 1
        self.alive, self.frozen_until = True, 0.0
        self._postponed.clear()
        for connection in self._vanished:
            self.world.broker.drop(connection, "its client is back", with_will=True)
        self._vanished.clear()
        nonce = f"{self.name}-{self._boots}"
        now = self.world.kernel.now
        self._booted, self._own, self._reported = (now, self.port.tail_j(now)), Parts(), {}
        self.core = AgentCore(
            self.name,
            nonce,
            self._measured(),
            self._limits,
            self.disk.incarnations,
            self._boot_seed(),
            now,
            self.disk.submitted,
            lambda: self.disk.files,
        )
        exchange = self._exchange = AgentExchange(self.world.fleet, self.core)
        self.connection = Connection(
            self.world.broker, self.port, partial(self.when_awake, None, self._bus_event), will=exchange.farewell, payer=self._own
        )
        self.connection.subscribe(*exchange.filters, qos=1)
        self.core.on_start(Stored(tuple(self.disk.tables.values()), self.disk.ends), now)
        self.connection.start()
        self._after()

    def _boot_seed(self) -> int:
        """The next number of this node's stream, whose generator is too large to be kept."""
        stream = random.Random(self._seed)
        return [stream.randrange(1 << 30) for _ in range(self._boots)][-1]

    def power_loss(self, silent: bool = True) -> None:
        """All processes gone at once; the disk stays. Not silent: the machine goes on, and its kernel tells the broker."""
        if not self.alive:
            return
        self.alive = False
        self._alarm.set(None)
        gone = [self.connection, *(worker.connection for worker in self.workers.values())]
        for worker in list(self.workers.values()):
            worker.end()
        self.workers.clear()
        for connection in [each for each in gone if each is not None]:
            if silent:
                connection.vanish()
                self._vanished.append(connection)
            else:
                connection.kill()

    def kill_worker(self) -> None:
        for worker in list(self.workers.values()):
            worker.kill()
            self.worker_exited(worker, -9)

    def freeze(self, seconds: float) -> None:
        """SIGSTOP for a while. The broker drops the connections when their keepalive ends."""
        self.frozen_until = max(self.frozen_until, self.world.kernel.now + seconds)
        if seconds > KEEPALIVE_S:
            for connection in [c for c in self.world.broker.connections if c.port is self.port]:
                self.world.kernel.after(KEEPALIVE_S, lambda connection=connection: self.world.broker.drop(connection, "keepalive", with_will=True))  # type: ignore[misc]

    def stop(self) -> None:
        """SIGTERM."""
        if self.alive and self.core is not None:
            self.core.on_stop(self.world.kernel.now)
            self._after()

    def restart(self) -> None:
        """Its service starts again; what still runs is ended first."""
        self.power_loss(silent=False)
        self.boot()

    # -- time ------------------------------------------------------------------------------

    def when_awake(self, worker: SimWorker | None, action: Callable[..., None], *arguments: Any) -> None:
        """Let a living worker act, or the agent (None): now, or if the node is frozen, when it wakes."""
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

    def later(self, seconds: float, worker: SimWorker, action: Callable[[], None]) -> None:
        kernel = self.world.kernel
        kernel.at(kernel.now + seconds, partial(self.when_awake, worker, action))

    # -- daemon ----------------------------------------------------------------------------

    def _bus_event(self, event: BusEvent) -> None:
        if self._exchange is not None:
            self._report_link()
            with contextlib.suppress(WireError):
                self._exchange.on_bus(self.world.kernel.now, event)
            self._after()

    def _timer(self) -> None:
        if self.core is not None:
            self._report_link()
            self.core.on_measured(self._sample())
            self.core.on_timer(self.world.kernel.now)
            self._after()

    def _report_link(self) -> None:
        if self.core is not None and self.connection is not None and (stats := self.connection.stats) is not None:
            self.core.on_link(stats, TODAY, self.world.kernel.now)

    def _sample(self) -> Sample:
        """Joules since the agent began, by use; those of workers as far as they have reported."""
        now, (since, tail_j) = self.world.kernel.now, self._booted
        rest = Parts(idle=self.board.idle_w * (now - since) + self._own.work, tail=self.port.tail_j(now) - tail_j)
        used = sum(self._reported.values(), rest)
        gauges = {} if self.battery is None else {"battery_ratio": self.battery}
        return Sample(
            gauges=gauges, counters={name: part for use, name in COUNTERS.items() if (part := getattr(used, use))}, energy_j={"modelled": used.total}
        )

    def worker_state(self, worker: SimWorker, state: WorkerState, urgent: bool) -> None:
        if self.core is not None and self.alive:
            self._reported[worker.job, worker.incarnation] = replace(worker.joules)
            self.core.on_worker_state(worker.job, state, urgent, self.world.kernel.now)
            if worker.connection is not None and (stats := worker.connection.stats) is not None:
                under_way = worker.core.host.endpoint.transfers() if worker.core.host is not None else []
                transfers = [TransferState(worker.job, each.node, each.sending, max(0, each.done_bytes), each.size_bytes) for each in under_way]
                self.core.on_worker_link(worker.job, stats, transfers, self.world.kernel.now)
            self._after()

    def worker_exited(self, worker: SimWorker, code: int) -> None:
        if self.workers.get(worker.job) is worker:
            del self.workers[worker.job]
        if self.core is not None and self.alive:
            self.core.on_worker_exited(worker.job, worker.incarnation, code, self.world.kernel.now)
            self._after()

    def _after(self) -> None:
        core, exchange, connection = self.core, self._exchange, self.connection
        assert core is not None
        assert exchange is not None
        assert connection is not None
        for effect in core.take():
            match effect:
                case agent_effects.Speak() | agent_effects.ShowPresence() | agent_effects.ProbeLink() | agent_effects.SendFileFrame():
                    for message in exchange.messages(effect):
                        connection.publish(*message)
                case agent_effects.SaveIncarnation(job, incarnation, submitted_at):
                    self.disk.incarnations[job], self.disk.submitted[job] = incarnation, submitted_at
                case agent_effects.StoreTable(job, assigned):
                    core.on_stored(job, None if self.disk.write_table(job, assigned) else FULL, self.world.kernel.now)
                case agent_effects.StoreEnds(ends):
                    core.on_stored("", None if self.disk.write_ends(ends) else FULL, self.world.kernel.now)
                case agent_effects.StartWorker(job, incarnation):
                    self.workers[job] = SimWorker(self, job, incarnation)
                case agent_effects.AssignWorker(job, desired):
                    if job in self.workers:
                        self.on_table(desired.placement)
                        self.workers[job].assign(desired)
                case agent_effects.StopWorker(job) | agent_effects.KillWorker(job):
                    if job in self.workers:
                        worker = self.workers[job]
                        self.world.kernel.after(0.0, lambda worker=worker: worker.stop() if worker.alive else None)  # type: ignore[misc]
                case agent_effects.Forget(job):
                    for table in (self.disk.blobs, self.disk.records, self.disk.logs, self.disk.submitted):
                        table.pop(job, None)
                    self.disk.incarnations = dict(core.incarnations)
                case agent_effects.UnsealPieces(digest) if self.keys is not None:
                    core.on_unsealed(digest, open_spool(self.disk.files, digest, PieceOpener(self.keys)), self.world.kernel.now)
                case agent_effects.SendLog(query):
                    for message in exchange.messages(agent_effects.Speak(LogPiece(self.name, query.ticket, refusal="it is simulated"))):
                        connection.publish(*message)
                case agent_effects.MeasureData(asked):
                    core.stats.on_measured(StatsAnswer(self.name, asked.ask.ticket, refusal="it is simulated"))
                case agent_effects.Say(text, warning):
                    self.world.trace("warning" if warning else "agent", self.name, text)
                case agent_effects.Exit():
                    self.alive = False
                    for worker in list(self.workers.values()):
                        worker.kill()
                    self.workers.clear()
                    connection.close(exchange.farewell)
        if self.alive:
            self._alarm.set(core.next_timer())
