"""The top level of the simulator, which runs a whole fleet in virtual time.

The coordinator, each node's agent and each job's workers run their real logic, their `core`. Machines and links are
modelled.
"""

from __future__ import annotations

import gc
import hashlib
import json
import random
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, Final, TextIO

from msgspec.structs import asdict, replace

from fog_agent.daemon.supervisor import AgentLimits
from fog_common.errors import ConfigError, TimedOut
from fog_common.identity.interfaces import HolderKind, IdentityKeys
from fog_common.ids import CLOUD_SITE, COORDINATOR
from fog_common.runtime.checkpoints.record import CheckpointRecord
from fog_common.wire.api.json_form import reply_to_json
from fog_common.wire.api.requests import ListJobs, ReadJob
from fog_common.wire.api.states import ENDED_STATES, QUEUED, WAITING
from fog_common.wire.control.messages import DesiredJob, Profile
from fog_coordinator.api.job_status import displayed_state
from fog_coordinator.state.credentials import Credentials
from fog_coordinator.state.timeouts import Rules
from fog_learning.validation.job_reader import job_from
from fog_sim.cell import Cell
from fog_sim.coordinator import SimCoordinator
from fog_sim.costs import OpenBackend
from fog_sim.disk import SimDisk
from fog_sim.faults import Fault, Schedule
from fog_sim.interfaces import NetworkInterface, Port
from fog_sim.links import WIRED, CellModel, Fleet, LinkModel, NodeModel, TierModel
from fog_sim.mobility import Mobility
from fog_sim.network import SimBroker
from fog_sim.node import SimNode
from fog_sim.radio.modes import with_link_grants
from fog_sim.radio.report import RadioReport, radio_report
from fog_sim.radio.station import BaseStation
from fog_sim.shape import NodeSpec, flat_fleet
from fog_sim.virtual_time import Kernel
from fog_sim.worker import SharedBackend, all_slots

OBJECTS_PER_NODE: Final = 700
"""The number of new objects that triggers a collection in CPython 3.11, and so in each process of a live fleet."""


NODELESS_FAULTS: Final = {
    "kill_coordinator",
    "restart_broker",
    "cut_site",
    "clock_ahead",
    "clock_behind",
    "join",
    "pause",
}
"""The kinds of faults that do not need an existing node as their target."""
EVENTS_PER_PROGRESS: Final = 64
START_S: Final = 3.0
"""The seconds that nodes get to come online and measure their links. Nodes in one LTE cell may need longer."""


class Simulation:
    """A discrete-event simulation of a fleet, which owns the clock, the brokers, the coordinator and the nodes.

    It is used in these phases:

    1. The constructor boots the coordinator, and schedules each node to boot within the first half second.
    2. `start` advances the clock until all nodes are online.
    3. `submit` submits a job, and `inject` schedules faults.
    4. `run` advances the clock until the job has ended or a time limit is reached.

    All times are virtual seconds, and all events run on the caller's thread. The same inputs and seed give the same
    sequence of events, which `digest` summarises. All workers of a job share one backend. A fault that kills a process
    loses its memory but keeps its simulated disk, except for `lose_disk`, so recovery goes through the real code.
    """

    def __init__(
        self,
        nodes: int | Sequence[NodeSpec],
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
        """Build the fleet.

        Args:
            nodes: The number of nodes, or the name, tier and site of each. The node cloud-1 is always added.
            fleet: The models of the links and machines, from a `--links` file. They are stored as `links`.
            backend: Opens the backend that runs a job's ops.
            seed: The seed for the differences between nodes, jitter and loss.
            chunk_bytes: The chunk size of the workers' transfers.
            trace: Receives the event log as JSON lines.
            heartbeat_s: The agents' heartbeat interval.
            tiers: Returns the tier and the site for a node's index, if `nodes` is a number.
            rules: The coordinator's timeouts and limits.
            sealed: Whether the nodes and the coordinator get (fake) keys, so that jobs are encrypted end to end. The
                CPU time of the encryption is not modelled.
        """
        self.kernel = Kernel()
        self.fleet = "sim"  # the name of the fleet
        self.links = fleet
        self.broker = SimBroker(self.kernel, seed)
        self.seed = seed
        self._cell = Cell(fleet.cell or CellModel(), seed)
        self.digest = hashlib.blake2b(digest_size=16)
        """Digest of the whole event log, equal for two runs with the same seed."""
        self._trace = trace
        self.broker.on_message = self._trace_message
        self.on_checkpoint: Callable[[str, CheckpointRecord, bool], None] = lambda node, record, replica: None
        """Called for every checkpoint that reaches a disk, with the node, the record and whether it is a replica."""
        self._backend = backend
        self._shared_backends: dict[str, SharedBackend] = {}
        self._specs: dict[str, tuple[dict[str, Any], float]] = {}
        """The job file and submission time for which each shared backend was opened."""
        self._sealed = sealed
        self.coordinator = SimCoordinator(self, rules, Credentials(self._keys(COORDINATOR, "coordinator")))
        rng = random.Random(f"fleet-{seed}")
        self.nodes: dict[str, SimNode] = {}
        self.station = BaseStation.of(self._cell, self.kernel, self.nodes)
        """The base station, or None unless the cell schedules the nodes' updates or sums them over the air."""
        self._limits = AgentLimits(heartbeat_s=heartbeat_s, probe_bytes=16 * 1024)
        self._chunk_bytes = chunk_bytes
        cloud = Profile(tier="cloud", site="cloud", cores=8, memory_bytes=16 << 30)
        self._add_node("cloud-1", cloud, fleet.cloud, Port(fleet.cloud_link or WIRED))
        if isinstance(nodes, int):
            nodes = [NodeSpec(node_spec.name, *tiers(index)) for index, node_spec in enumerate(flat_fleet(nodes))]
        if fleet.mobility is not None:
            mobile_nodes = [node_spec.name for node_spec in nodes if node_spec.tier in ("thing", "edge")]
            self.broker.mobility = Mobility(fleet.mobility, mobile_nodes)
            self.kernel.at(0.0, partial(self._report_links, self.broker.mobility))
        with scaled_gc_threshold(len(nodes)):
            for node_spec in nodes:
                self._add_modelled_node(node_spec, rng)
        self.coordinator.boot()
        for node in self.nodes.values():
            self.kernel.at(rng.uniform(0.0, 0.5), node.boot)

    def _add_modelled_node(self, node_spec: NodeSpec, rng: random.Random) -> None:
        """Add a node whose speed and link rates vary randomly around the fleet's models, by up to `spread`."""
        fleet = self.links
        rate_factor = 1.0 + fleet.spread * rng.uniform(-1.0, 1.0)
        tier_model = fleet.tiers.get(node_spec.tier, TierModel())  # type: ignore[call-overload]
        link = tier_model.link or fleet.link
        d2d = tier_model.d2d or fleet.d2d
        site_link = _scale_link(d2d, rate_factor) if d2d is not None and node_spec.site != CLOUD_SITE else None
        mobility = self.broker.mobility
        track = mobility.tracks.get(node_spec.name) if mobility is not None else None
        # A node without a link of its own joins the cell, in which it follows its `track` (path) if it has one.
        uplink = _scale_link(link, rate_factor) if link is not None else self._cell.terminal(node_spec.name, track)
        # The port is the node's network interface.
        port = Port(uplink, site_link, node_spec.site)
        if mobility is not None and site_link is not None:
            mobility.add(node_spec.name, port.terminal, site_link)
        profile = Profile(
            tier=node_spec.tier,
            site=node_spec.site,
            cores=4,
            memory_bytes=4 << 30,
            **asdict(port.link.facts()),
        )
        # A bridge is the link between a site's broker and the cloud's, which the whole site shares.
        if site_link is not None and fleet.bridge is not None and node_spec.site not in self.broker.bridges:
            self.broker.bridges[node_spec.site] = NetworkInterface(fleet.bridge)
        self._add_node(node_spec.name, profile, tier_model.node or fleet.node, port)
        self.nodes[node_spec.name].slowness = 1.0 / (1.0 + fleet.spread * rng.uniform(-1.0, 1.0))

    def _add_node(self, name: str, profile: Profile, model: NodeModel, port: Port) -> None:
        if (keys := self._keys(name, "node")) is not None:
            # `aes` says that the processor has AES instructions.
            profile = replace(profile, certificate=keys.certificate, aes=profile.tier != "thing")
        self.nodes[name] = SimNode(
            self,
            name,
            replace(profile, memory_free_bytes=profile.memory_bytes, torch=True, onnx=True, privacy="simulated"),
            model,
            port,
            seed=self.seed,
            limits=self._limits,
            chunk_bytes=self._chunk_bytes,
        )
        self.nodes[name].keys = keys

    def _report_links(self, mobility: Mobility) -> None:
        for name, node in self.nodes.items():
            node.declare_links(mobility.links(name, self.kernel.now))
        self.kernel.after(mobility.model.report_s, partial(self._report_links, mobility))

    def _keys(self, name: str, kind: HolderKind) -> IdentityKeys | None:
        if not self._sealed:
            return None
        from fog_sim.identities import SimKeys

        return SimKeys(name, kind, self.seed)

    # -- for nodes -------------------------------------------------------------------------

    def prepare_backend(self, desired: DesiredJob) -> SharedBackend:
        # Reopen the backend if the job has changed, as when the coordinator splits the model at another layer.
        if self._specs.get(desired.job) != (desired.spec, desired.submitted_at):
            job = job_from(desired.spec, f"job {desired.job}")
            self._shared_backends[desired.job] = SharedBackend(job, *self._backend(job, *all_slots(job, desired)))
            self._specs[desired.job] = (desired.spec, desired.submitted_at)
        return self._shared_backends[desired.job]

    def shared_backend(self, job: str) -> SharedBackend:
        """Return the backend of a job. At least one worker must have prepared the job already."""
        return self._shared_backends[job]

    def on_checkpoint_written(self, node: str, record: CheckpointRecord, replica: bool) -> None:
        self.trace(
            "copy" if replica else "save", node, f"{record.task} {record.label} {zlib.crc32(record.machine):08x}"
        )
        self.on_checkpoint(node, record, replica)

    def _trace_message(self, topic: str, payload: bytes) -> None:
        self.trace("message", topic, f"{len(payload)} B {zlib.crc32(payload):08x}")

    def trace(self, kind: str, node: str, text: str) -> None:
        self.digest.update(f"{self.kernel.now:.6f} {kind} {node} {text}\n".encode(errors="backslashreplace"))
        if self._trace is not None:
            self._trace.write(
                json.dumps({"t": round(self.kernel.now, 6), "what": kind, "node": node, "text": text}) + "\n"
            )

    # -- for callers -----------------------------------------------------------------------

    def start(self, limit_s: float) -> None:
        """Run until all nodes are online, which takes long for many nodes in a cell.

        Raises TimedOut if they are not online after `limit_s` virtual seconds.
        """
        with scaled_gc_threshold(len(self.nodes)):
            self.kernel.run(START_S)
            while (online := sum(node.online for node in self.coordinator.core.node_table)) < len(self.nodes):
                if self.kernel.now >= limit_s:
                    raise TimedOut(
                        f"only {online} of {len(self.nodes)} nodes are online after {limit_s:g} simulated seconds; "
                        "give them faster links"
                    )
                self.kernel.run(self.kernel.now + 1.0)

    def submit(self, spec: dict[str, Any], after_s: float = START_S) -> str:
        """Advance the clock by `after_s`, submit a job file, and return the job's id.

        Raises ConfigError with the coordinator's answer if the job is refused.
        """
        if self.links.mobility is not None and spec["method"].get("name") == "gossip":
            if spec.get("compression") not in (None, "none"):
                raise ConfigError(
                    "compression: compressed gossip needs the same neighbours in every round; "
                    "remove the section, or `mobility` from the links"
                )
            spec = {**spec, "compression": "none"}
        with scaled_gc_threshold(len(self.nodes)):
            self.kernel.run(self.kernel.now + after_s)
            if self.station is not None:
                # Make the server ask the base station, in each round, which nodes may send.
                spec = with_link_grants(spec, self._cell.model)
            reply = self.coordinator.request("job.submit", spec=spec)
        if reply.exit_code:
            raise ConfigError(reply.error)
        return str(reply.body["job"])

    def require_placed(self, job: str) -> None:
        """Raise ConfigError if a job that was just submitted waits for nodes, which will not come by themselves."""
        core = self.coordinator.core
        record = core.job_table[job].job
        if record.state in (WAITING, QUEUED) and sum(node.online for node in core.node_table) == len(self.nodes):
            is_too_large = " MB" in record.reason
            remedy = (
                "use a smaller model or batch, or cut it with `fcddt`"
                if is_too_large
                else "change --nodes or --topology"
            )
            raise ConfigError(f"{job} cannot run on the simulated nodes: {record.reason}; {remedy}")

    def inject(self, schedule: Schedule) -> None:
        """Schedule the faults relative to now. Raise ConfigError for a node that neither exists nor joins."""
        node_names = {*self.nodes, *(fault.node for fault in schedule.faults if fault.kind == "join")}
        for fault in schedule.faults:
            if fault.kind not in NODELESS_FAULTS and fault.node not in node_names:
                raise ConfigError(
                    f"fault {fault.kind} at {fault.at:g} s: no node {fault.node!r}; "
                    f"there are {', '.join(sorted(node_names))}"
                )
            self.kernel.after(fault.at, partial(self._apply_fault, fault))

    def _apply_fault(self, fault: Fault) -> None:
        """Start a fault, and schedule its end. `fog_sim.faults.FaultKind` describes each kind."""
        self.trace("fault", fault.node, f"{fault.kind} {fault.seconds:g}")
        node = self.nodes.get(fault.node)
        schedule_after = self.kernel.after
        match fault.kind:
            case "kill_coordinator":
                self.coordinator.kill()
                schedule_after(fault.seconds, self._boot_coordinator_if_down)
            case "restart_broker":
                self.broker.restart(fault.seconds)
            case "cut_site":
                if fault.node not in {other.port.site for other in self.nodes.values() if other.port.site}:
                    raise ConfigError(
                        f"fault cut_site at {fault.at:g} s: "
                        f"no site {fault.node!r} with a broker of its own; links need `d2d`"
                    )
                self.broker.sever(fault.node, fault.seconds)
            case "clock_ahead" | "clock_behind":
                pass  # the simulation has no wall clock
            case "pause":
                self._hold(fault.seconds, self._pause_jobs)
            case "join":
                self._join(fault.node)
            case _ if node is None:
                raise ConfigError(
                    f"fault {fault.kind} at {fault.at:g} s: no node {fault.node!r}; there are {', '.join(self.nodes)}"
                )
            case "kill_worker":
                node.kill_worker()
            case "kill_agent" | "power_loss":
                node.power_loss(silent=fault.kind == "power_loss")
                schedule_after(fault.seconds, node.boot)
            case "lose_disk":
                node.power_loss()
                node.disk = SimDisk()
                schedule_after(fault.seconds, node.boot)
            case "stop":
                node.stop()
                schedule_after(fault.seconds, node.restart)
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
                self._hold(
                    fault.seconds, lambda undo: self.coordinator.request("node.drain", node=fault.node, undo=undo)
                )
            case "disk_full":
                node.disk.full = True
                schedule_after(fault.seconds, lambda: setattr(node.disk, "full", False))

    def _boot_coordinator_if_down(self) -> None:
        if not self.coordinator.alive:
            self.coordinator.boot()

    def _join(self, name: str) -> None:
        if name not in self.nodes:
            self._add_modelled_node(NodeSpec(name, "edge", "home"), random.Random(f"{name}-{self.seed}"))
        self.nodes[name].boot()

    def _hold(self, seconds: float, request: Callable[[bool], object], undo: bool = False) -> None:
        """Make a request as soon as the coordinator is alive, and make it with `undo` set `seconds` later."""
        if not self.coordinator.alive:
            self.kernel.after(1.0, partial(self._hold, seconds, request, undo))
            return
        request(undo)
        if not undo:
            self.kernel.after(seconds, partial(self._hold, seconds, request, undo=True))

    def _pause_jobs(self, undo: bool) -> None:
        for job in self.coordinator.ask(ListJobs(active=True)).jobs:
            self.coordinator.request("job.resume" if undo else "job.pause", job=job.job)

    def status(self, job: str) -> dict[str, Any]:
        """Return the job's status as the JSON that the command-line client prints."""
        return reply_to_json(self.coordinator.ask(ReadJob(job)))

    def radio_report(self, job: str) -> RadioReport | None:
        """Return the radio metrics of the job's closed rounds, or None if there is no base `station`."""
        if self.station is None:
            return None
        rounds = self.coordinator.core.job_table[job].history.rounds
        return radio_report(self.station.log, [rounds[number].record for number in sorted(rounds)], self.station.air)

    def run(
        self,
        job: str,
        limit_s: float,
        look: Callable[[], None] = lambda: None,
        on_progress: Callable[[int, int], None] | None = None,
    ) -> dict[str, Any]:
        """Run until the job has ended or `limit_s` virtual seconds have passed, and return the job's status.

        `look` is called every virtual second. `on_progress` is called every few events, because a virtual second can
        take minutes of real time. It receives the number of closed rounds and the total, and does not affect the run.
        """

        def report() -> bool:
            if on_progress and self.kernel.events % EVENTS_PER_PROGRESS == 0 and (rounds := self._round_progress(job)):
                on_progress(*rounds)
            return False  # the kernel asks whether to stop

        until = self.kernel.now + limit_s
        with scaled_gc_threshold(len(self.nodes)):
            while self.kernel.now < until:
                self.kernel.run(min(until, self.kernel.now + 1.0), report if on_progress else None)
                look()
                if self.kernel.now < until and not self.kernel.pending:
                    break
                if self.coordinator.alive and self._has_ended(job):
                    break
            return self.status(job)

    def _round_progress(self, job: str) -> tuple[int, int] | None:
        """Return the number of closed rounds and the total, or None if the coordinator does not know the job.

        This reads the state of the root directly, because the coordinator learns of a closed round only later.
        """
        entry = self.coordinator.core.job_table.get(job)
        if entry is None:
            return None
        root = entry.job.assignment_of(entry.job.root)
        worker = self.nodes[root.node].workers.get(job) if root is not None and root.node in self.nodes else None
        current_round = 0
        if worker is not None and worker.core.host is not None:
            current_round = worker.core.host.rounds().get(entry.job.root, 0)
        return max(entry.history.newest_round, current_round - 1), entry.job.rounds

    def _has_ended(self, job: str) -> bool:
        core = self.coordinator.core
        return displayed_state(core, core.job_table[job].job) in ENDED_STATES


def _scale_link(link: LinkModel, factor: float) -> LinkModel:
    return replace(link, up_bytes_s=link.up_bytes_s * factor, down_bytes_s=link.down_bytes_s * factor)


@contextmanager
def scaled_gc_threshold(nodes: int) -> Iterator[None]:
    """Raise the collection threshold in proportion to the number of nodes.

    With the default threshold, the collector keeps traversing all nodes and finds nothing, because events leave no
    reference cycles behind.
    """
    old_threshold = gc.get_threshold()
    gc.set_threshold(max(old_threshold[0], OBJECTS_PER_NODE * nodes), *old_threshold[1:])
    try:
        yield
    finally:
        gc.set_threshold(*old_threshold)
