"""A whole fleet in virtual time: the real cores of agents, coordinator and workers; modelled machines and links."""

from __future__ import annotations

import hashlib
import json
import random
import zlib
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, TextIO

import msgspec
from msgspec.structs import asdict, replace

from fog_agent.daemon.supervisor import AgentLimits
from fog_common.errors import ConfigError, TimedOut
from fog_common.identity.interfaces import HolderKind, Keys
from fog_common.ids import CLOUD_SITE, COORDINATOR
from fog_common.runtime.checkpoints.record import Record
from fog_common.wire.api.json_form import shown
from fog_common.wire.api.requests import ListJobs, ReadJob
from fog_common.wire.api.states import ENDED
from fog_common.wire.control.messages import DesiredJob, Profile
from fog_coordinator.api.job_status import shown_state
from fog_coordinator.state.credentials import Credentials
from fog_coordinator.state.timeouts import Rules
from fog_learning.validation.job_reader import job_from
from fog_sim.cell import Cell
from fog_sim.coordinator import SimCoordinator
from fog_sim.costs import OpenBackend
from fog_sim.disk import SimDisk
from fog_sim.faults import Fault, Schedule
from fog_sim.garbage_collector import rare_collections
from fog_sim.interfaces import Lane, Port
from fog_sim.links import WIRED, CellModel, Fleet, LinkModel, NodeModel, Station
from fog_sim.mobility import Mobility
from fog_sim.network import SimBroker
from fog_sim.node import SimNode
from fog_sim.radio.modes import asking
from fog_sim.radio.report import RadioReport, radio_report
from fog_sim.radio.station import BaseStation
from fog_sim.shape import NodePlace, uniform
from fog_sim.virtual_time import Kernel
from fog_sim.worker import SharedBackend, all_slots

NO_NODE: Final = {"kill_coordinator", "restart_broker", "cut_site", "clock_ahead", "clock_behind", "join", "pause"}
"""Kinds of faults without a node of the simulation."""
PROGRESS_EVENTS: Final = 64
START_S: Final = 3.0
"""Seconds in which nodes with links of their own come online and measure them."""


class Simulation:
    """See the module text. All times are virtual seconds."""

    def __init__(
        self,
        nodes: int | Sequence[NodePlace],
        fleet: Fleet,
        backend: OpenBackend,
        *,
        seed: int = 0,
        chunk_bytes: int = 256 * 1024,
        trace: TextIO | None = None,
        heartbeat_s: float = 5.0,
        tiers: Callable[[int], tuple[str, str]] = lambda index: ("edge", "home"),
        rules: Rules = Rules(),
        sealed: bool = False,
    ) -> None:
        """nodes: their number, or the place of each; cloud-1 is always added. backend: opens the op backend of a job. trace: gets the event
        log as JSON lines. tiers: (tier, site) of each node, if nodes is a number. rules: of the coordinator.
        sealed: all have identities (fog_sim.identities); the processor time of sealing is not modelled."""
        self.kernel = Kernel()
        self.fleet = "sim"
        self.links = fleet
        self.broker = SimBroker(self.kernel, seed)
        self.seed = seed
        self._cell = Cell(fleet.cell or CellModel(), seed)
        self.digest = hashlib.blake2b(digest_size=16)
        """Digest of the whole event log, equal for two runs with the same seed."""
        self._trace = trace
        self.broker.on_message = self._message
        self.on_saved: Callable[[str, Record, bool], None] = lambda node, record, replica: None
        """Called for every Save on a disk: (node, record, whether it is a copy)."""
        self._backend = backend
        self._prepared: dict[str, SharedBackend] = {}
        self._specs: dict[str, tuple[dict[str, Any], float]] = {}
        self._sealed = sealed
        self.coordinator = SimCoordinator(self, rules, Credentials(self._keys(COORDINATOR, "coordinator")))
        rng = random.Random(f"fleet-{seed}")
        self.nodes: dict[str, SimNode] = {}
        self.station = BaseStation.of(self._cell, self.kernel, self.nodes)
        self._limits = AgentLimits(heartbeat_s=heartbeat_s, probe_bytes=16 * 1024)
        self._chunk_bytes = chunk_bytes
        cloud = Profile(tier="cloud", site="cloud", cores=8, memory_bytes=16 << 30, memory_free_bytes=16 << 30, torch=True, onnx=True)
        self._add("cloud-1", cloud, fleet.cloud, Port(fleet.cloud_link or WIRED))
        where = [NodePlace(place.name, *tiers(index)) for index, place in enumerate(uniform(nodes))] if isinstance(nodes, int) else nodes
        if fleet.mobility is not None:
            self.broker.mobility = Mobility(fleet.mobility, [place.name for place in where if place.tier in ("thing", "edge")])
            self.kernel.at(0.0, partial(self._report_links, self.broker.mobility))
        with rare_collections(len(where)):
            for place in where:
                self._place(place, rng)
        self.coordinator.boot()
        for node in self.nodes.values():
            self.kernel.at(rng.uniform(0.0, 0.5), node.boot)

    def _place(self, place: NodePlace, rng: random.Random) -> None:
        """Add a node with the fleet's models, drawn from their spread."""
        fleet = self.links
        drawn = 1.0 + fleet.spread * rng.uniform(-1.0, 1.0)
        own = fleet.tiers.get(place.tier, Station())  # type: ignore[call-overload]
        link, d2d = own.link or fleet.link, own.d2d or fleet.d2d
        local = _scaled(d2d, drawn) if d2d is not None and place.site != CLOUD_SITE else None
        mobility = self.broker.mobility
        track = mobility.tracks.get(place.name) if mobility is not None else None
        port = Port(_scaled(link, drawn) if link is not None else self._cell.terminal(place.name, track), local, place.site)
        if mobility is not None and local is not None:
            mobility.add(place.name, port.terminal, local)
        profile = Profile(
            tier=place.tier,
            site=place.site,
            cores=4,
            memory_bytes=4 << 30,
            memory_free_bytes=4 << 30,
            torch=True,
            onnx=True,
            **asdict(port.link.facts()),
        )
        if local is not None and fleet.bridge is not None and place.site not in self.broker.bridges:
            self.broker.bridges[place.site] = Lane(fleet.bridge)
        self._add(place.name, profile, own.node or fleet.node, port)
        self.nodes[place.name].slowness = 1.0 / (1.0 + fleet.spread * rng.uniform(-1.0, 1.0))

    def _add(self, name: str, profile: Profile, model: NodeModel, port: Port) -> None:
        if (keys := self._keys(name, "node")) is not None:
            profile = msgspec.structs.replace(profile, certificate=keys.certificate, aes=profile.tier != "thing")
        self.nodes[name] = SimNode(
            self, name, replace(profile, privacy="simulated"), model, port, seed=self.seed, limits=self._limits, chunk_bytes=self._chunk_bytes
        )
        self.nodes[name].keys = keys

    def _report_links(self, mobility: Mobility) -> None:
        for name, node in self.nodes.items():
            node.declare(mobility.links(name, self.kernel.now))
        self.kernel.after(mobility.model.report_s, partial(self._report_links, mobility))

    def _keys(self, name: str, kind: HolderKind) -> Keys | None:
        if not self._sealed:
            return None
        from fog_sim.identities import SimKeys

        return SimKeys(name, kind, self.seed)

    # -- for nodes -------------------------------------------------------------------------

    def prepared(self, desired: DesiredJob) -> SharedBackend:
        if self._specs.get(desired.job) != (desired.spec, desired.submitted_at):  # placement may have chosen another cut
            job = job_from(desired.spec, f"job {desired.job}")
            self._prepared[desired.job] = SharedBackend(job, *self._backend(job, *all_slots(job, desired)))
            self._specs[desired.job] = (desired.spec, desired.submitted_at)
        return self._prepared[desired.job]

    def shared(self, job: str) -> SharedBackend:
        """Of a job for which a worker has prepared."""
        return self._prepared[job]

    def saved(self, node: str, record: Record, replica: bool) -> None:
        self.trace("copy" if replica else "save", node, f"{record.task} {record.label} {zlib.crc32(record.machine):08x}")
        self.on_saved(node, record, replica)

    def _message(self, topic: str, payload: bytes) -> None:
        self.trace("message", topic, f"{len(payload)} B {zlib.crc32(payload):08x}")

    def trace(self, what: str, node: str, text: str) -> None:
        self.digest.update(f"{self.kernel.now:.6f} {what} {node} {text}\n".encode(errors="backslashreplace"))
        if self._trace is not None:
            self._trace.write(json.dumps({"t": round(self.kernel.now, 6), "what": what, "node": node, "text": text}) + "\n")

    # -- for people ------------------------------------------------------------------------

    def start(self, limit_s: float) -> None:
        """Run until all nodes are online, which takes long for many nodes in a cell. TimedOut after limit_s virtual seconds."""
        assert self.coordinator.core is not None
        with rare_collections(len(self.nodes)):
            self.kernel.run(START_S)
            while (online := sum(node.online for node in self.coordinator.core.registry)) < len(self.nodes):
                if self.kernel.now >= limit_s:
                    raise TimedOut(f"only {online} of {len(self.nodes)} nodes are online after {limit_s:g} simulated seconds; give them faster links")
                self.kernel.run(self.kernel.now + 1.0)

    def submit(self, spec: dict[str, Any], after_s: float = START_S) -> str:
        """Wait for after_s, then submit a job file; returns the job's id. ConfigError with the coordinator's answer."""
        if self.links.mobility is not None and spec.get("compression") and spec["method"].get("name") == "gossip":
            raise ConfigError(
                "compression: compressed gossip needs the same neighbours in every round; remove the section, or `mobility` from the links"
            )
        with rare_collections(len(self.nodes)):
            self.kernel.run(self.kernel.now + after_s)
            reply = self.coordinator.request("job.submit", spec=spec if self.station is None else asking(spec, self._cell.model))
        if reply.exit_code:
            raise ConfigError(reply.error)
        return str(reply.body["job"])

    def inject(self, schedule: Schedule) -> None:
        """Plan the faults, counted from now. ConfigError for a node that neither exists nor joins."""
        known = {*self.nodes, *(fault.node for fault in schedule.faults if fault.kind == "join")}
        for fault in schedule.faults:
            if fault.kind not in NO_NODE and fault.node not in known:
                raise ConfigError(f"fault {fault.kind} at {fault.at:g} s: no node {fault.node!r}; there are {', '.join(sorted(known))}")
            self.kernel.after(fault.at, lambda fault=fault: self._fault(fault))  # type: ignore[misc]

    def _fault(self, fault: Fault) -> None:
        self.trace("fault", fault.node, f"{fault.kind} {fault.seconds:g}")
        node = self.nodes.get(fault.node)
        back = self.kernel.after
        match fault.kind:
            case "kill_coordinator":
                self.coordinator.kill()
                back(fault.seconds, lambda: None if self.coordinator.alive else self.coordinator.boot())
            case "restart_broker":
                self.broker.restart(fault.seconds)
            case "cut_site":
                if fault.node not in {each.port.site for each in self.nodes.values() if each.port.site}:
                    raise ConfigError(f"fault cut_site at {fault.at:g} s: no site {fault.node!r} with a broker of its own; links need `d2d`")
                self.broker.sever(fault.node, fault.seconds)
            case "clock_ahead" | "clock_behind":
                pass  # the simulation has no wall clock
            case "pause":
                self._pause(fault.seconds)
            case "join":
                self._join(fault.node)
            case _ if node is None:
                raise ConfigError(f"fault {fault.kind} at {fault.at:g} s: no node {fault.node!r}; there are {', '.join(self.nodes)}")
            case "kill_worker":
                node.kill_worker()
            case "kill_agent" | "power_loss":
                node.power_loss(silent=fault.kind == "power_loss")
                back(fault.seconds, node.boot)
            case "lose_disk":
                node.power_loss()
                node.disk = SimDisk()
                back(fault.seconds, node.boot)
            case "stop":
                node.stop()
                back(fault.seconds, node.restart)
            case "leave":
                node.stop()
            case "freeze":
                node.freeze(fault.seconds)
            case "cut":
                self.broker.cut(node.port, fault.seconds)
            case "black_hole":
                self.broker.black_hole(node.port, fault.seconds)
            case "half_open":
                self.broker.half_open(node.port, fault.seconds)
            case "reset":
                self.broker.reset(node.port)
            case "slow":
                self.broker.slow(node.port, fault.seconds)
            case "drain":
                self._drain(fault.node, fault.seconds)
            case "disk_full":
                node.disk.full = True
                back(fault.seconds, lambda: setattr(node.disk, "full", False))

    def _join(self, name: str) -> None:
        if name not in self.nodes:
            self._place(NodePlace(name, "edge", "home"), random.Random(f"{name}-{self.seed}"))
        self.nodes[name].boot()

    def _drain(self, node: str, seconds: float, undo: bool = False) -> None:
        """Drain a node as soon as the coordinator is alive, and undo it `seconds` later."""
        if not self.coordinator.alive:
            self.kernel.after(1.0, lambda: self._drain(node, seconds, undo))
            return
        self.coordinator.request("node.drain", node=node, undo=undo)
        if not undo:
            self.kernel.after(seconds, lambda: self._drain(node, seconds, undo=True))

    def _pause(self, seconds: float, undo: bool = False) -> None:
        """Pause all jobs as soon as the coordinator is alive, and resume them `seconds` later."""
        if not self.coordinator.alive:
            self.kernel.after(1.0, lambda: self._pause(seconds, undo))
            return
        for job in self.coordinator.ask(ListJobs(active=True)).jobs:
            self.coordinator.request("job.resume" if undo else "job.pause", job=job.job)
        if not undo:
            self.kernel.after(seconds, lambda: self._pause(seconds, undo=True))

    def status(self, job: str) -> dict[str, Any]:
        """The job's STATUS as fogctl prints it."""
        return shown(self.coordinator.ask(ReadJob(job)))

    def radio_report(self, job: str) -> RadioReport | None:
        """The job's closed rounds on the cell's uplink; None without a link mode."""
        if self.station is None:
            return None
        assert self.coordinator.core is not None
        rounds = self.coordinator.core.book[job].history.rounds
        return radio_report(self.station.log, [rounds[number].record for number in sorted(rounds)], self.station.air)

    def run(
        self, job: str, limit_s: float, look: Callable[[], None] = lambda: None, on_progress: Callable[[int, int], None] | None = None
    ) -> dict[str, Any]:
        """Run until the job has ended, or limit_s virtual seconds have passed; returns its STATUS. look: called every virtual second.
        on_progress: gets (closed rounds, all rounds) every few events, because a virtual second may take minutes; the run is the same with it."""

        def report() -> bool:
            if on_progress is not None and self.kernel.events % PROGRESS_EVENTS == 0 and (rounds := self._rounds(job)) is not None:
                on_progress(*rounds)
            return False

        until = self.kernel.now + limit_s
        with rare_collections(len(self.nodes)):
            while self.kernel.now < until:
                self.kernel.run(min(until, self.kernel.now + 1.0), report if on_progress is not None else None)
                look()
                if self.kernel.now < until and not self.kernel.pending:
                    break
                if self.coordinator.alive and self._ended(job):
                    break
            return self.status(job)

    def _rounds(self, job: str) -> tuple[int, int] | None:
        """(closed rounds, all rounds) by the job's root, which the coordinator hears later; None while the coordinator is down."""
        entry = self.coordinator.core.book.get(job) if self.coordinator.core is not None else None
        if entry is None:
            return None
        root = entry.job.seat(entry.job.root)
        worker = self.nodes[root.node].workers.get(job) if root is not None and root.node in self.nodes else None
        present = worker.core.host.rounds().get(entry.job.root, 0) if worker is not None and worker.core.host is not None else 0
        return max(entry.history.newest, present - 1), entry.job.rounds

    def _ended(self, job: str) -> bool:
        core = self.coordinator.core
        return core is not None and shown_state(core, core.book[job].job) in ENDED


def _scaled(link: LinkModel, factor: float) -> LinkModel:
    return msgspec.structs.replace(link, up_bytes_s=link.up_bytes_s * factor, down_bytes_s=link.down_bytes_s * factor)
