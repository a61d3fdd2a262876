"""A fault campaign (many seeded simulations) for training jobs behind links that are slow or flap on and off.

    python -m fog_testkit.campaigns.chaos --only bad-links --schedules 100

A model is sent in many chunks, and on a flapping link that takes several of the periods in which the link is on. The
test oracles (see `fog_testkit.campaigns.oracles.links`) check that:

- the job ends by a deadline that follows from the bytes it needs, the link's rates and the link's uptime;
- no bytes cross a link twice, apart from one chunk for each broken connection;
- every value that a node reads was written by some node, however its chunks were reassembled;
- each round closes once, no backlog builds up, and the coordinator and the hosts keep their invariants (see
  `fog_testkit.campaigns.inspector`). A host is the runtime that executes a job's tasks on one node.

The traffic includes replicas, the copies of a task's checkpoint that go to another node. The root is the server at the
top of a star or tree, and a head is the aggregator of one cluster in a tree.
"""

from __future__ import annotations

import math
import random
import zlib
from collections.abc import Mapping
from typing import Any, Final

import numpy as np
from msgspec import Struct
from msgspec.structs import asdict, replace

from fog_learning.core.arrays import Arrays
from fog_learning.core.backend import Backend
from fog_learning.job.sections import JobFile
from fog_sim.costs import OpCosts, nominal_costs
from fog_sim.faults import Fault
from fog_sim.links import Fleet, LinkModel
from fog_sim.shape import Group, NodeSpec, flat_fleet, nodes_of_groups
from fog_sim.world import Simulation
from fog_testkit.bad_link import BadLink, LinkSchedule, OnOffCycle
from fog_testkit.campaigns.inspector import Inspector, ScheduleOutcome
from fog_testkit.campaigns.oracles.links import RepeatOracle, transfer_deadline
from fog_testkit.campaigns.oracles.split_training import SplitTrainingOracle
from fog_testkit.campaigns.oracles.vectors import BUFFER_NAME, VectorOracle

HEALTHY_FLEET: Final = Fleet(link=LinkModel(up_bytes_s=5e6, down_bytes_s=5e6, latency_s=0.005))
"""The simulated links and hardware of the nodes, before some are given a bad link."""
CYCLES_PER_LINK: Final = 48
"""How many on/off cycles are drawn for each link. After that they repeat."""
MAX_HOST_MODELS: Final = 30
"""The most data that a host may hold, in multiples of the model's size."""
INSPECT_EVERY_S: Final = 10
LONG_TRAINING_S: Final = (120.0, 300.0)
"""Training times for scenarios whose rounds go on without the bad node. They let it reconnect several times."""


class TrafficBound(Struct, frozen=True):
    """The most that a job's start, end or round needs to move over a bad link, in multiples of an update's size."""

    up: float = 0.0
    down: float = 0.0


class LinkScenario(Struct, frozen=True):
    """A job on a fleet in which some nodes have bad links."""

    name: str
    job: dict[str, Any]
    """The content of the job file."""
    nodes: tuple[NodeSpec, ...]
    bad_nodes: tuple[str, ...]
    """The nodes with a bad link."""
    each_round: TrafficBound = TrafficBound(up=1, down=1)
    start: TrafficBound = TrafficBound()
    end: TrafficBound = TrafficBound(down=1)
    compression: int = 1
    """The size of the model divided by the size of an update."""
    train_s: tuple[float, ...] = (1.0, 20.0, 120.0)
    """The possible durations of a training, of which the seed chooses one."""

    @property
    def rounds(self) -> int:
        return int(self.job["train"]["rounds"])


class LinkConditions(Struct, frozen=True):
    """The parameters of a run that its seed determines."""

    update_bytes: int
    train_s: float
    links: dict[str, LinkSchedule]

    def __str__(self) -> str:
        links = (
            f"{node} {schedule.link.up_bytes_s:.0f} B/s up, {schedule.link.down_bytes_s:.0f} B/s down"
            for node, schedule in self.links.items()
        )
        return f"updates of {self.update_bytes} B, training for {self.train_s:g} s; {'; '.join(links)}"


STAR_JOB: Final = {
    "name": "chaos",
    "method": {"name": "fedavg", "local_steps": 1},
    "model": {"name": "mlp"},
    "train": {"rounds": 2},
    "compression": "none",
}
# "fog" is hierarchical averaging. In its "vertical" mode, the members of a cluster send their models to its head.
TREE_JOB: Final = STAR_JOB | {
    "method": {"name": "fog", "mode": "vertical", "local_steps": 1},
    "nodes": {"select": {"tier": ["thing"]}},
}
GOSSIP_JOB: Final = STAR_JOB | {
    "method": {"name": "gossip", "local_steps": 1, "consensus": {"graph": "ring", "turns": 1}}
}
COMPRESSED_JOB: Final = STAR_JOB | {"compression": {"up": {"quantize": 8}, "down": {"quantize": 8}}}
GATEWAY_ROOT_JOB: Final = STAR_JOB | {
    "nodes": {"select": {"tier": ["edge"]}},
    "placement": {"roles": {"server": {"names": ["gateway"]}}},
}
MOMENTUM_JOB: Final = STAR_JOB | {"method": {"name": "fedavg", "local_steps": 1, "server_optimizer": "momentum"}}
# A round may close with half of the updates, and a late update counts in a later round.
QUORUM_JOB: Final = STAR_JOB | {"train": {"rounds": 5}, "stragglers": {"quorum": 0.5, "late": "accept"}}
# With the front behind the bad link, a step is repeated after each outage. With a stage, all go back to a checkpoint.
CHAIN_JOB: Final = {
    "name": "chaos",
    "method": {"name": "fcddt", "cut": [1, 2, 3], "round_steps": 1, "micro_batches": 2},
    "model": {"name": "mlp", "hidden": [8] * 4},
    "nodes": {"select": {"names": ["node-1"]}},
    "train": {"rounds": 3},
    "evaluation": {"where": "none"},
    "placement": {"roles": {"trunk": {"names": ["cloud-1"]}, "stage": {"names": ["node-2"]}}},
}
ONE_NODE, TWO_NODES, THREE_NODES = (tuple(flat_fleet(count)) for count in (1, 2, 3))
# A site is a local network, here of two small devices (the tier "thing") and one edge server.
ONE_SITE, TWO_SITES = (tuple(nodes_of_groups([Group("thing", sites, 2), Group("edge", sites, 1)])) for sites in (1, 2))
SCENARIOS: Final = {
    scenario.name: scenario
    for scenario in (
        LinkScenario("link-star", STAR_JOB, ONE_NODE, ("node-1",)),
        LinkScenario("link-pair", STAR_JOB, TWO_NODES, ("node-1", "node-2")),
        LinkScenario("link-among-healthy", STAR_JOB, THREE_NODES, ("node-1",), train_s=LONG_TRAINING_S),
        LinkScenario("link-quorum", QUORUM_JOB, THREE_NODES, ("node-1",), train_s=(20.0, 120.0)),
        # the last replica has the whole model
        LinkScenario("link-compressed", COMPRESSED_JOB, ONE_NODE, ("node-1",), end=TrafficBound(down=5), compression=4),
        # the trainer holds the server's replicas, which have the optimiser's state beside the model
        LinkScenario(
            "link-replicas", MOMENTUM_JOB, ONE_NODE, ("node-1",), TrafficBound(up=1, down=2), end=TrafficBound(down=2)
        ),
        # at the end the root sends its last replica, and the result
        LinkScenario(
            "link-root",
            GATEWAY_ROOT_JOB,
            (*ONE_NODE, NodeSpec("gateway", "fog", "far")),
            ("gateway",),
            end=TrafficBound(up=2),
        ),
        # a member of a cluster may hold its head's replica
        LinkScenario("link-tree", TREE_JOB, ONE_SITE, ("thing-1", "thing-2"), TrafficBound(up=1, down=2)),
        # a head sends the model to each member, their mean to the root, and a replica with both
        LinkScenario("link-tree-head", TREE_JOB, TWO_SITES, ("edge-1",), TrafficBound(up=5, down=3)),
        LinkScenario(
            "link-gossip",
            GOSSIP_JOB,
            TWO_NODES,
            ("node-1",),
            start=TrafficBound(down=1),
            end=TrafficBound(up=1),
            train_s=LONG_TRAINING_S,
        ),
        LinkScenario("link-chain-front", CHAIN_JOB, TWO_NODES, ("node-1",), TrafficBound(up=1, down=3)),
        # the stages send their replicas, and at the end their weights
        LinkScenario(
            "link-chain", CHAIN_JOB, TWO_NODES, ("node-2",), TrafficBound(up=3, down=1), end=TrafficBound(up=4)
        ),
    )
}


class SizedBackend(VectorOracle):
    """Does a job's tensor computations in NumPy on a model of any size, and checks that each value arrives intact.

    `slots` maps the tasks with data to the numbers of their parts of it, and `roster_size` is the number of parts.
    """

    def __init__(self, job: JobFile, slots: Mapping[str, int], roster_size: int, model_bytes: int) -> None:
        self._parameter_count = model_bytes // np.dtype(job.train.dtype).itemsize
        self._written_checksums: set[int] = set()
        super().__init__(job, slots, roster_size)

    def initial_arrays(self) -> Arrays:
        weights = np.random.default_rng(0).normal(0, 0.1, self._parameter_count)
        # BUFFER_NAME is a tensor that is not trained, like the running mean of a batch norm.
        return Arrays({"a.weight": weights.astype(self.dtype), BUFFER_NAME: np.zeros(2, self.dtype)}, frozen=True)

    def encode(self, value: Any) -> bytes:
        content = super().encode(value)
        self._written_checksums.add(zlib.crc32(content))
        return content

    def decode(self, content: Any) -> Arrays:
        if zlib.crc32(content) not in self._written_checksums:
            self.violations.append(f"a node has read a value of {len(content)} B that no node has written")
        return super().decode(content)


def draw_conditions(scenario: LinkScenario, seed: int) -> LinkConditions:
    """Draw the conditions for a seed. Seeds rotate through flapping links, slow links, and slow links that flap."""
    rng = random.Random(f"{scenario.name}-{seed}")
    flaps = seed % 3 != 1
    is_slow = seed % 3 != 0
    update_bytes = rng.randrange(300_000, 500_000) if is_slow else rng.randrange(600_000, 1_500_000)
    links = {}
    for node in scenario.bad_nodes:
        on_s = rng.uniform(25.0, 50.0) if is_slow else rng.uniform(12.0, 30.0)
        slow_bytes_s = rng.uniform(4000.0, 8000.0) if is_slow else update_bytes / (on_s * rng.uniform(2.0, 5.0))
        fast_bytes_s = 250_000.0 if is_slow else 10 * slow_bytes_s
        up, down = rng.choice(
            [
                (slow_bytes_s, fast_bytes_s),
                (slow_bytes_s, fast_bytes_s),
                (fast_bytes_s, slow_bytes_s),
                (slow_bytes_s, slow_bytes_s),
            ]
        )
        link = LinkModel(up_bytes_s=up, down_bytes_s=down, latency_s=0.3 if is_slow else 0.04)
        links[node] = LinkSchedule(link, _draw_cycles(rng, on_s) if flaps else ())
    return LinkConditions(update_bytes, rng.choice(scenario.train_s), links)


def _draw_cycles(rng: random.Random, on_s: float) -> tuple[OnOffCycle, ...]:
    """Draw regular or erratic cycles, whose outages may go unnoticed, break connections or take the node offline."""
    if rng.random() < 0.5:
        off_s = rng.choice([3.0, 12.0, 18.0, 40.0, 40.0, 150.0])
        cycles = [OnOffCycle(on_s, off_s)] * CYCLES_PER_LINK
    else:
        cycles = [
            OnOffCycle(on_s * rng.uniform(0.1, 1.9), math.exp(rng.uniform(math.log(0.5), math.log(200.0))))
            for _ in range(CYCLES_PER_LINK)
        ]
    if rng.random() < 0.2:  # one early outage is longer than any timeout
        cycles[rng.randrange(6)] = OnOffCycle(on_s, rng.choice([700.0, 1500.0, 7500.0]))
    return tuple(cycles)


def deadline_s(scenario: LinkScenario, conditions: LinkConditions) -> float:
    """Return how many seconds after its submission the job must end, if each step waits for the slowest link."""

    def transfer_end(start: float, traffic: TrafficBound) -> float:
        size = conditions.update_bytes
        return max(
            transfer_deadline(link, start, traffic.up * size, traffic.down * size) for link in conditions.links.values()
        )

    now = transfer_end(0.0, scenario.start)
    for _ in range(scenario.rounds):
        now = transfer_end(now, replace(scenario.each_round, up=0)) + conditions.train_s
        now = transfer_end(now, replace(scenario.each_round, down=0))
    return transfer_end(now, scenario.end)


def run_scenario(
    seed: int, scenario: LinkScenario, conditions: LinkConditions, sealed: bool = False
) -> ScheduleOutcome:
    """Run the job until it ends or its deadline passes, and apply the oracles.

    With `sealed`, the job's messages are encrypted end to end.
    """
    backends: list[SizedBackend | SplitTrainingOracle] = []
    model_bytes = conditions.update_bytes * scenario.compression

    def open_backend(job_file: JobFile, slots: dict[str, int], roster_size: int) -> tuple[Backend, OpCosts]:
        backend_type = SplitTrainingOracle if scenario.job is CHAIN_JOB else SizedBackend
        backends.append(backend_type(job_file, slots, roster_size, model_bytes))
        train_flops = {"train": conditions.train_s * HEALTHY_FLEET.node.flops}
        float32_count = model_bytes // 4
        # The FLOPs of "train" are per example, so the data is given a single one (`rows`).
        costs = replace(nominal_costs(job_file, float32_count), measured_flops=train_flops, rows={0: 1})
        return backends[-1], costs

    world = Simulation(scenario.nodes, HEALTHY_FLEET, open_backend, seed=seed, sealed=sealed)
    links = {node: _install_bad_link(world, node, schedule) for node, schedule in conditions.links.items()}
    repeat_oracles = [RepeatOracle(node, link) for node, link in links.items()]
    world.start(limit_s=60.0)
    job = world.submit(scenario.job)
    inspector = Inspector(world, job, MAX_HOST_MODELS * model_bytes)
    started_at = world.kernel.now
    limit_s = deadline_s(scenario, conditions)
    for link in links.values():
        link.start_flapping()

    def inspect_periodically() -> None:
        if int(world.kernel.now) % INSPECT_EVERY_S == 0:
            inspector.inspect()

    status = world.run(job, limit_s, inspect_periodically)

    violations = []
    rounds = [record["round"] for record in status["history"]]
    if status["state"] != "finished":
        violations.append(
            f"no progress: {status['state']} after {world.kernel.now - started_at:.0f} s, "
            f"and the links allow an end by {limit_s:.0f} s"
        )
    elif rounds != list(range(1, scenario.rounds + 1)):
        violations.append(f"closed rounds {rounds}")
    violations += [text for oracle in repeat_oracles for text in oracle.violations()]
    violations += [text for backend in backends for text in backend.violations]
    violations += [*inspector.host_violations.values(), *inspector.coordinator_violations.values()]
    # A black hole is a dead link that neither end notices.
    outages = tuple(
        Fault(start - started_at, "black_hole", node, end - start)
        for node, link in links.items()
        for start, end in link.outages
    )
    # Each trainer has a slot, the number of its part of the data. A tree's rounds count "slots", a star's "updates".
    trainers = sum(task["slot"] >= 0 for task in status["tasks"])
    all_counted = len(rounds) == scenario.rounds and all(
        (record.get("slots") or record["updates"]) == trainers for record in status["history"]
    )
    debug_trace = (str(conditions), *inspector.debug_trace()) if violations else ()
    return ScheduleOutcome(
        seed,
        scenario.name,
        outages,
        status["state"],
        status["line"],  # the one-line summary of the job
        world.kernel.now - started_at,
        all_counted,
        tuple(violations),
        debug_trace,
    )


def _install_bad_link(world: Simulation, name: str, schedule: LinkSchedule) -> BadLink:
    """Put a node behind a bad link, before it boots."""
    node = world.nodes[name]
    link = BadLink(world.broker, schedule)
    world.broker.carriers[node.port] = link  # replaces the usual link model of the node's network interface
    node.port.link = node.port.normal_link = schedule.link
    node.profile = replace(node.profile, **asdict(schedule.link.facts()))  # as if the node had measured the link
    return link
