"""A model that is split over four devices at two sites and their helpers, under the faults and rollouts of fog_lab.campaigns.serving.

The seed chooses the cut, `fallback` and the exits. Beside the faults, links change, a battery runs low, a helper is removed, loses its right or
changes its tier, a device becomes a helper for a time, and the journal is lost or replaced by an older one. Beyond the books of serving:

- with `fallback`, only a fault of its own device costs a request, once that has all blocks. Without, none is lost to a drain while a spare
  helper is left, to a restart of the coordinator, a re-cut or a rollout: the faults of each third schedule are only such;
- neither inputs nor activations of a device are in a message to a node that its policy excludes;
- the letters that a host keeps are bounded;
- in the end each entry takes its chosen chain, no node has blocks or chains beside these, and each segment is the helper of an entry.
"""

from __future__ import annotations

import copy
import random
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

from msgspec.structs import replace

from fog_common.config import read
from fog_common.runtime.host.host import Host
from fog_common.wire import topics
from fog_common.wire.api.requests import ReadJob
from fog_common.wire.api.states import RUNNING
from fog_common.wire.data.consent import Circle, RowPolicies
from fog_common.wire.serving.deployment import Deployment
from fog_common.wire.serving.split import SegmentChain
from fog_coordinator.state.serving.served import Serving
from fog_lab.campaigns import serving
from fog_lab.campaigns.serving import HORIZON_S, STORM, ServingRun
from fog_lab.campaigns.serving_clients import BACK_S, ClientBook
from fog_lab.campaigns.split_model import BLOCK_BYTES, BORDERS, EXITS, INPUT, OUTPUT, StandinBlocks
from fog_learning.serving.inference.messages import InferRequest, InferTensor, InferTensors
from fog_learning.serving.inference.split_messages import FLIGHTS
from fog_sim.costs import standin_backend
from fog_sim.faults import Fault, Kind, Schedule, random_schedule
from fog_sim.links import NodeModel, Station
from fog_sim.shape import Group, places
from fog_sim.world import Simulation

NAME: Final = "split-serving"
JOB: Final[dict[str, Any]] = read(Path(__file__).parent / "jobs" / f"{NAME}.yaml").root
NODES: Final = tuple(places([Group("thing", 2, 2), Group("edge", 2, 1), Group("fog", ["hub"]), Group("cloud", ["cloud"])]))
ENTRIES: Final = tuple(place.name for place in NODES if place.tier == "thing")
HELPERS: Final = ("cloud-1", *(place.name for place in NODES if place.tier != "thing"))
FLEET: Final = replace(
    serving.FLEET,
    node=NodeModel(flops=1e8),
    cloud=NodeModel(flops=1e9),
    tiers={"thing": Station(node=NodeModel(flops=5e6)), "edge": Station(node=NodeModel(flops=2e7))},
)
"""A row takes 0.2 s on a device and 0.05 s at its site; the way to the cloud and back takes 0.2 s."""
PRIVATE: Final = ENTRIES[-1]
POLICY: Final = RowPolicies(rows_to=Circle(sites=("site-2",)), activations_to=Circle(sites=("site-2", "hub"), nodes=("cloud-2",)))
"""Of PRIVATE. It leaves no spare helper for the first and for the longest chains."""
CUTS: Final = ("auto", "b2", "input,b2", "auto", "b1,b2,b3", "input", "b1,b3")
POOL: Final = 6
"""Rows from which the requests to one device are drawn."""
MARK_BYTES: Final = 16
"""The beginning of a row or of its activations, by which it is found in a message."""
MOST_LETTERS: Final = 8 * FLIGHTS


def is_gentle(seed: int) -> bool:
    return seed % 3 == 0


def split_schedule(seed: int) -> Schedule:
    """Gentle: the drain of a helper, and restarts of the coordinator. Otherwise 1 to 4 faults or a storm of them."""
    if is_gentle(seed):
        drains = random_schedule(seed, HELPERS, horizon_s=HORIZON_S, faults=1, longest_s=40.0, kinds=("drain",))
        return Schedule([*drains.faults, *random_schedule(-seed, (), horizon_s=HORIZON_S, faults=seed // 3 % 2, kinds=("kill_coordinator",)).faults])
    nodes, sites = (*ENTRIES, *HELPERS, *HELPERS), ("site-1", "site-2", "hub")
    return random_schedule(seed, nodes, horizon_s=HORIZON_S, faults=seed % 5 or STORM, longest_s=25.0, kinds=serving.KINDS, sites=sites)


def split_keys(seed: int) -> dict[str, Any]:
    """The job's `method`."""
    keys = {"cut": CUTS[seed % len(CUTS)], "fallback": seed % 2 == 0, "exits": "all" if seed // 2 % 2 else "none"}
    return {**JOB["method"], **keys}


class SplitClients(ClientBook):
    clients, deadline_s = 5, JOB["method"]["deadline_s"]

    def __init__(self, world: Simulation, job: str, versions: Sequence[StandinBlocks], sound: Mapping[int, bytes], faults: Sequence[Fault]) -> None:
        """faults: those of the schedule, and what the operator does that amounts to one; the list grows."""
        draw, keys = random.Random(f"rows-{world.seed}"), split_keys(world.seed)
        exits, self._fallback = EXITS if keys["exits"] == "all" else (), keys["fallback"]
        self._rows = {node: [draw.randbytes(4 * INPUT.shape[1]).translate(bytes(range(64)) * 4) for _ in range(POOL)] for node in ENTRIES}
        """Small bytes make finite numbers."""
        rows = [row for pool in self._rows.values() for row in pool]
        self._traces = {version: {row: versions[version - 1].trace(row, exits) for row in rows} for version in sound}
        inputs = [row[:MARK_BYTES] for row in self._rows[PRIVATE]]
        activations = [each[:MARK_BYTES] for traces in self._traces.values() for row in self._rows[PRIVATE] for each in traces[row][:-1]]
        self._secrets = {
            name: [
                mark
                for circle, marks in ((POLICY.rows_to, inputs), (POLICY.activations_to, activations))
                if circle is not None and not circle.holds(name, node.profile.site)
                for mark in marks
            ]
            for name, node in world.nodes.items()
        }
        self.fetching_at: dict[str, float] = {}
        """Node -> time at which it last lacked a block of its active version, and so its fallback."""
        super().__init__(world, job, ENTRIES, sound, faults)

    def overhear(self, topic: str, payload: bytes) -> None:
        node = topics.parse(topic).target
        if len(payload) < BLOCK_BYTES and any(mark in payload for mark in self._secrets.get(node, ())):
            self._note(f"rows of {PRIVATE} against its policy", node, topic)

    def _draw(self, rows: int) -> tuple[str, InferTensor, str]:
        node = self._random.choice(ENTRIES)
        data = b"".join(self._random.choices(self._rows[node], k=rows))
        return node, InferTensor(INPUT.name, "FP32", (rows, *INPUT.shape[1:]), data), self._random.choice(("", f"r{self.asked}"))

    def _right(self, version: int, request: InferRequest) -> InferTensors:
        (tensor,), size = request.inputs, 4 * INPUT.shape[1]
        scores = b"".join(self._traces[version][bytes(tensor.data[at : at + size])][-1] for at in range(0, len(tensor.data), size))
        return (InferTensor(OUTPUT.name, "FP32", (tensor.shape[0], *OUTPUT.shape[1:]), scores),)

    def _is_excused(self, node: str) -> bool:
        if self._fallback and self._world.kernel.now > self.fetching_at.get(node, -BACK_S) + self.deadline_s + 1.0:
            return super()._is_excused(node)
        age_s = self._world.kernel.now - self._began
        begun = [fault for fault in self._faults if fault.at <= age_s + 1e-6]
        harmful = [fault for fault in begun if fault.kind != "kill_coordinator" and (fault.node not in ENTRIES or fault.node == node)]
        if len(harmful) == 1 and harmful[0].kind == "drain" and node not in (PRIVATE, harmful[0].node):
            return False
        return bool(harmful) and any(age_s < fault.at + fault.seconds + BACK_S for fault in begun)


class SplitRun(ServingRun):
    name = NAME
    flaws = ("broken", "damaged")
    rotting = (*ENTRIES, *HELPERS)

    def __init__(self, seed: int, schedule: Schedule, sealed: bool = False) -> None:
        self._keys, self._draw = split_keys(seed), random.Random(f"split-{seed}")
        self._versions: list[StandinBlocks] = []
        self._due = 0
        """Events that are still to come."""
        policy = {"canary": 0.5 * self._keys["fallback"], "min_requests": 8, "min_agreement": 0.0, "load_timeout_s": 90.0}
        super().__init__(seed, Schedule(list(schedule.faults)), {**JOB, "method": self._keys}, policy, sealed)
        self._older = copy.deepcopy(self.world.coordinator.rows)
        self._unsure_until_s = 0.0
        """A rollout that began before this age may be forgotten with the journal."""
        events: list[Callable[[], None]] = [self._change_link, self._change_link, self._drain_battery, self._lose_journal]
        events += [] if is_gentle(seed) else [self._remove_helper, self._take_right, self._swap_role]
        for event in self._draw.sample(events, self._draw.randrange(4)):
            self._later(self._draw.uniform(10.0, HORIZON_S), event)
        self._later(self._draw.uniform(0.0, 10.0), self._copy_journal)
        self._look_at_hosts()

    def _new_world(self, seed: int, sealed: bool) -> Simulation:
        world = Simulation(NODES, FLEET, standin_backend, seed=seed, sealed=sealed)
        world.nodes[PRIVATE].profile = replace(world.nodes[PRIVATE].profile, rows=POLICY)
        return world

    def _new_clients(self, sound: Mapping[int, bytes]) -> ClientBook:
        self._book = SplitClients(self.world, self._job, self._versions, sound, self._faults)
        return self._book

    def _add_version(self, flaw: str) -> bytes:
        flawed = self._random.choice(("b1", "b3", "head"))
        self._versions.append(blocks := StandinBlocks(self._random, flawed, flaw))
        self.world.coordinator.add_export("m", blocks.export, blocks.contents)
        if flaw == "damaged":
            self.world.coordinator.files.contents[blocks.export.blocks[flawed].digest] = b"?" + blocks.blocks[flawed][1:]
        return blocks.whole

    def _on_message(self, topic: str, payload: bytes) -> None:
        self._book.overhear(topic, payload)

    # -- events beside the faults --------------------------------------------------------------

    def _later(self, seconds: float, event: Callable[[], object]) -> None:
        """An event waits for a coordinator that has heard its nodes."""

        def happen() -> None:
            self._due -= 1
            core = self.world.coordinator.core
            if self.world.coordinator.alive and core is not None and self._job in core.book:
                event()
            else:
                self._later(1.0, event)

        self._due += 1
        self.world.kernel.after(seconds, happen)

    def _note(self, kind: Kind, node: str, seconds: float) -> None:
        """An event counts as this fault."""
        self._faults.append(Fault(self._age_s, kind, node, seconds))

    def _change_link(self) -> None:
        bridge = self.world.broker.bridges[self._draw.choice(("site-1", "site-2"))]
        bridge.link = bridge.usual = replace(bridge.link, latency_s=self._draw.choice((0.002, 0.25)))

    def _drain_battery(self) -> None:
        self.world.nodes[self._draw.choice((*ENTRIES, "edge-1"))].battery = 0.1

    def _copy_journal(self) -> None:
        """Not with a drain or a pause in it, which nothing would undo a second time."""
        if not any(fault.kind in ("drain", "pause") and fault.at <= self._age_s for fault in self._faults):
            self._older = copy.deepcopy(self.world.coordinator.rows)

    def _lose_journal(self) -> None:
        """The versions are in the registry again at once. It waits while the job is paused, which nothing here would resume."""
        if self.world.status(self._job)["state"] != RUNNING or not any(self._workers()):
            self._later(5.0, self._lose_journal)
            return
        coordinator, self._unsure_until_s = self.world.coordinator, self._age_s + BACK_S
        coordinator.kill()
        lost = self._draw.random() < 0.5
        coordinator.rows = {} if lost else copy.deepcopy(self._older)
        coordinator.boot()
        self._note("kill_coordinator", "", 0.0)
        for version, blocks in enumerate(self._versions if lost else (), 1):
            coordinator.add_export("m", blocks.export, [blocks.whole] if self._flaws[version] == "damaged" else blocks.contents)

    def _remove_helper(self) -> None:
        node = self.world.nodes[self._draw.choice(HELPERS)]
        node.power_loss(silent=False)
        self._note("kill_agent", node.name, 15.0)
        self._later(5.0, partial(self.world.coordinator.request, "node.rm", node=node.name))
        self._later(15.0, node.boot)

    def _take_right(self) -> None:
        self._set_for_a_time(self._draw.choice(HELPERS), {"rights": ["aggregate"], "without": ["see_samples"]})

    def _swap_role(self) -> None:
        """A device becomes an edge node, or the other way round."""
        name = self._draw.choice((ENTRIES[0], "edge-1"))
        self._set_for_a_time(name, {"tier": "edge" if name in ENTRIES else "thing"})

    def _set_for_a_time(self, name: str, change: dict[str, Any]) -> None:
        profile, seconds = self.world.nodes[name].profile, self._draw.uniform(1.0, 25.0)
        record = {"node": name, "tier": profile.tier, "site": profile.site, "rights": ["aggregate", "see_samples"]}
        self._note("stop", name, seconds + 5.0)
        self.world.coordinator.request("node.set", **record | change)
        self._later(seconds, lambda: self._until_done("node.set", record))

    def _until_done(self, verb: str, arguments: dict[str, Any]) -> None:
        if self.world.coordinator.request(verb, **arguments).exit_code:
            self._later(1.0, lambda: self._until_done(verb, arguments))

    # -- the operator --------------------------------------------------------------------------

    def _operate(self) -> Iterator[str]:
        for awaited in super()._operate():
            yield awaited
            while (core := self.world.coordinator.core) is None or self._job not in core.book:
                yield "the job is not taken over"

    def _roll_out(self, version: int) -> Iterator[str]:
        began_s, before = self._age_s, len(self.violations)
        yield from super()._roll_out(version)
        if began_s < self._unsure_until_s:
            del self.violations[before:]

    def _do(self, verb: str, **arguments: Any) -> Iterator[str]:
        for awaited in super()._do(verb, **arguments):
            yield awaited
            if self._unsure_until_s and verb == "rollout.steer":
                return

    def _serving(self) -> Serving:
        core = self.world.coordinator.core
        state = core.book[self._job].job.serving if core is not None else None
        assert state is not None
        return state

    # -- the books -----------------------------------------------------------------------------

    def _workers(self) -> Iterator[tuple[str, Host, Deployment]]:
        for name, node in self.world.nodes.items():
            core = node.workers[self._job].core if self._job in node.workers else None
            if core is not None and core.host is not None and core.desired is not None and core.desired.deployment is not None:
                yield name, core.host, core.desired.deployment

    def _look_at_hosts(self) -> None:
        """Every second, also while the operator waits for the coordinator."""
        self.world.kernel.after(1.0, self._look_at_hosts)
        for name, host, deployment in self._workers():
            if (letters := len(host.mail.sends())) > MOST_LETTERS:
                self._book.violations.setdefault("letters", f"{name} keeps {letters} messages")
            if (part := deployment.active.split) is not None and len(part.present) < len(part.blocks):
                self._book.fetching_at[name] = self.world.kernel.now

    def _astray(self) -> str | None:
        if self._due:
            return "an event is still to come"
        stable, cutting = self._stable(), self._serving().cutting
        shown = self.world.coordinator.ask(ReadJob(self._job)).serving
        assert cutting is not None and shown is not None
        servers = {server.node: server for server in shown.nodes}
        for name in ENTRIES:
            server = servers.get(name)
            if server is None or server.cut is None or not server.cut.settled or {server.version, self.clients.versions.get(name)} != {stable}:
                return f"{name} has not settled on version {stable}: {server}"
        choices = [cuts.versions for cuts in cutting.entries.values()]
        if any(list(each) != [stable] or each[stable].older for each in choices):
            return f"old chains stay: {choices}"
        chosen = [chain for each in choices for chain in each[stable].chains]
        for name, host, deployment in self._workers():
            if deployment.segment and deployment.task not in cutting.index.partners:
                return f"{name} helps no entry"
            if why := _leftovers(host, deployment, chosen, cutting.plan.fallback):
                return f"{name} {why}"
        return None


def _leftovers(host: Host, deployment: Deployment, chosen: Sequence[SegmentChain], fallback: bool) -> str | None:
    """The surplus of a node beside its part in the chosen chains."""
    task, version = deployment.task, chosen[0].version
    own = {chain for chain in chosen if task in chain.tasks} | ({SegmentChain(task, version)} if fallback and not deployment.segment else set())
    told = {release.version: set(release.split.chains) for release in deployment.releases if release.split is not None}
    if told != {version: own}:
        return f"is told {told}, not {own}"
    sessions = len({chain.blocks_of(task, len(BORDERS)) for chain in own}) + 1  # one block stays, to be timed again
    return f"has loaded {len(host.refs)} sessions, and needs {sessions}" if len(host.refs) > sessions else None
