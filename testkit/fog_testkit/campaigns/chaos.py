"""Tests every kind of job in the simulator under random faults, and checks what must hold whatever happens.

    python -m fog_testkit.campaigns.chaos --schedules 5000

A scenario is a job on a fleet (a set of simulated nodes), and a schedule is a seeded list of faults. `play` runs one
scenario under one schedule. The job's ops (named tensor computations, such as `train`) are run by a test oracle that
uses exact numbers (see `fog_testkit.campaigns.oracles.base`), so the campaign can check which updates were counted and not
merely that the job finished. The history is the job's own report of its rounds. A slot is one node's numbered part of
the training data, and a row is one example. The root is the server at the top of a star or tree. In names, "coded"
means compressed.

For every job:

- The final weights consist of the updates that the history names, round by round, and no slot is counted twice.
- If the job accepts late updates, an update that a trainer's checkpoint has made durable is counted, unless the job
  ended before it arrived.
- The job ends. Every fault is temporary, so a job that is still waiting at the time limit is a violation.
- Rounds close once each, in order. A round that was reported as closed does not change, unless two nodes were down at
  once.
- If every update was counted in every round, the weights equal those of a run without faults, bit for bit.
- A host, which runs a job's tasks (its server, trainers …) on one node, holds a bounded amount of blobs (stored
  tensors), messages and events. The invariants of the hosts and the coordinator hold. Both are checked every second.

For particular kinds of job:

- In a compressed star or tree, all that the trainers computed has been counted by the root, is still in an
  error-feedback residual, or is reported as lost. In the star, all nodes train from a model that the root made.
  Compressed gossip peers agree on their approximations of each other's models.
- The result of gossip is the weighted mean of the last models of the peers that the status names, and the final metrics
  belong to that result.
- When rows move between nodes, each enters the model at most once, and none that arrived is lost.
- In vertical learning, a source (a node with some of the features) that has been back for a minute takes part again.
- With shared rows, a trainer that has been back for a minute has the rows of exactly those owners that consent,
  provided that the task that collects and forwards the rows consents too.
- With client sampling, exactly the slots that the seed chooses train. This holds while the coordinator considers every
  trainer live, and again a minute after the last fault.
- Asynchronous rounds count an update once or refuse it as too stale, and the order in the history gives the final
  weights bit for bit. With compression, a trainer's counted updates and its residual add up to what it computed.
- In a radio cell with a scheduler, only nodes with a grant train, only their error-free updates count, and the budgets
  of time and energy hold.
- With over-the-air aggregation, the history and the draws of fading and noise give the final weights. Silent nodes do
  not train, and the power limit holds.
- A node's personalised state contains each round at most once, and every training that counted. Held-out nodes never
  train, but evaluate the result.
- In distillation, a consensus is the sum of the updates that it names, and a node's model contains each round once and
  loses none that counted.
- In multi-task learning, the models follow from the duals that the history names, and the dual objective never falls.
- In multi-agent reinforcement learning, the agents draw the same transitions for the same ids, and learn from each
  round once (see `fog_testkit.campaigns.oracles.teams`).
- A split or centralised model takes each step once, and the nodes evaluate the weights of the right round (see
  `fog_testkit.campaigns.oracles.split_training`).
- The state of a Learner (a user's training code) contains each round at most once, and every training that counted.
  Its metrics reach the history, and only the intended kinds of task run it.
- No crash makes secure aggregation reuse a mask or reveal too much, and a privacy ledger records every training
  (see `fog_testkit.campaigns.oracles.privacy`).
- With mobile nodes, a round of a tree has the update of every live trainer, however the tree changes. Only a
  consensus may go on without a trainer that has restarted in that round.

The scenarios in `SCENARIOS` take turns. They include stars that drop or accept late updates, trees over sites with
their own brokers (averaged upwards or between neighbours), gossip on a ring, stars that compress while nodes lose their
disks, and a Learner under each protocol. Some are also paused while the coordinator's journal is lost (`pausing.py`).
Serving jobs (`serving.py`, `split_serving.py`) and larger models behind slow or flapping links (`bad_links.py`) take
turns with them, and have their own oracles.
"""

from __future__ import annotations

import argparse
import json
import sys
import time
import traceback
import zlib
from collections.abc import Callable, Mapping
from concurrent.futures import ProcessPoolExecutor
from contextlib import nullcontext
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

from msgspec import Struct
from msgspec.structs import replace

from fog_common import buffers
from fog_common.config import read
from fog_common.runtime.replicas import pacing
from fog_common.wire.data.consent import NodeAllowList, RowPolicies
from fog_coordinator.state.timeouts import Rules
from fog_learning.core.backend import Backend
from fog_learning.core.registry import method_of
from fog_learning.job.sections import JobFile
from fog_learning.validation.job_reader import job_from
from fog_sim.costs import OpCosts, nominal_costs
from fog_sim.faults import FLEET_FAULTS, NODE_FAULTS, FaultKind, Schedule, random_schedule
from fog_sim.links import AirModel, CellModel, Fleet, LinkModel, MobilityModel, NodeModel, SchedulerModel
from fog_sim.shape import Group, NodeSpec, flat_fleet, nodes_of_groups
from fog_sim.world import Simulation
from fog_testkit.campaigns import bad_links, serving, split_serving
from fog_testkit.campaigns.inspector import Inspector, ScheduleOutcome
from fog_testkit.campaigns.oracles.asynchronous_fog import AsyncFogOracle
from fog_testkit.campaigns.oracles.base import MultiSourceOracle, RingOracle, StarOracle, TreeOracle, Verdict
from fog_testkit.campaigns.oracles.buffered import BufferedOracle, CodedBufferedOracle
from fog_testkit.campaigns.oracles.compressed_gossip import CodedGossipOracle
from fog_testkit.campaigns.oracles.compressed_star import CodedStarOracle
from fog_testkit.campaigns.oracles.compressed_tree import CodedTreeOracle
from fog_testkit.campaigns.oracles.distillation import DistillationOracle
from fog_testkit.campaigns.oracles.dual_ascent import DualAscentOracle
from fog_testkit.campaigns.oracles.granted_uplink import GrantedUplinkOracle
from fog_testkit.campaigns.oracles.learners import LearnerOracle
from fog_testkit.campaigns.oracles.moving_rows import CodedMovingRowsOracle, MovingRowsOracle
from fog_testkit.campaigns.oracles.over_the_air import OverTheAirOracle
from fog_testkit.campaigns.oracles.personalised import PersonalisedBufferedOracle, PersonalisedOracle
from fog_testkit.campaigns.oracles.privacy import FewEvaluatorsOracle, PrivacyOracle
from fog_testkit.campaigns.oracles.sampling import sampling_violations
from fog_testkit.campaigns.oracles.shared_rows import SharedRowsOracle
from fog_testkit.campaigns.oracles.split_training import SplitTrainingOracle
from fog_testkit.campaigns.oracles.teams import MarlTeamOracle
from fog_testkit.campaigns.pausing import LostPauseOperator

_DESCRIPTION: Final = (
    "Random fault schedules in virtual time, and what must hold whatever happens. "
    "`python -m fog_testkit.campaigns.chaos --schedules 5000`."
)
JOBS_DIR: Final = Path(__file__).parent / "jobs"
JOB: Final[dict[str, Any]] = read(JOBS_DIR / "star.yaml").root
TREE: Final[dict[str, Any]] = read(JOBS_DIR / "tree.yaml").root
RING_JOB: Final[dict[str, Any]] = read(JOBS_DIR / "ring.yaml").root
MULTI_SOURCE_JOB: Final[dict[str, Any]] = read(JOBS_DIR / "joined.yaml").root
MOVING_ROWS_JOB: Final[dict[str, Any]] = read(JOBS_DIR / "moving.yaml").root
MOVING_ROWS_TREE_JOB: Final[dict[str, Any]] = read(JOBS_DIR / "moving-up.yaml").root
SHARED_ROWS_JOB: Final[dict[str, Any]] = read(JOBS_DIR / "shared.yaml").root
LARGE_FLEET_RULES: Final = Rules(witnesses=0, inline_rows=2)
"""Coordinator settings that make a few nodes behave like thousands.

Only the root's node gets the full table of which task runs where (`witnesses` is the number of other nodes that do),
and tables with more than `inline_rows` entries travel as deltas.
"""
LIMIT_S: Final = 900.0
"""The virtual time within which every job must end."""
SLOW = Fleet(link=LinkModel(up_bytes_s=1e5, down_bytes_s=1e5, latency_s=0.2), node=NodeModel(op_overhead_s=0.7))
"""A round takes about a second, so that faults hit every part of it."""
STEPWISE_FLEET = Fleet(
    link=LinkModel(up_bytes_s=1e6, down_bytes_s=1e6, latency_s=0.05),
    node=NodeModel(op_overhead_s=0.15),
    cloud=NodeModel(op_overhead_s=0.15),
)
"""For methods that exchange messages in every training step. A step takes about a second."""
LONG_ROUNDS_FLEET = Fleet(link=SLOW.link, node=NodeModel(op_overhead_s=2.5), cloud=NodeModel(op_overhead_s=0.1))
"""A round takes about three seconds, so that a job of 40 outlives its faults."""
SITES = Fleet(
    link=LinkModel(up_bytes_s=1e6, down_bytes_s=1e6, latency_s=0.005),
    d2d=LinkModel(up_bytes_s=1e6, down_bytes_s=1e6, latency_s=0.005),
    bridge=LinkModel(up_bytes_s=1e5, down_bytes_s=1e5, latency_s=0.1),
    node=NodeModel(op_overhead_s=0.3),
    cloud=NodeModel(op_overhead_s=0.3),
)
"""Sites (local networks) with fast device-to-device links, whose brokers reach the cloud over a slow bridge."""
MAX_HOST_BYTES: Final = 64_000
"""The most bytes of blobs that a host may hold, which is about thirty stand-in models."""
ON_ITS_WAY_S: Final = 30.0
"""An update may be missing if it became durable, or its node was down, within this time before the job's end."""
REJOIN_LIMIT_S: Final = 60.0
"""How long after the last fault a source may take to rejoin."""


class Scenario(Struct, frozen=True):
    """A job on a simulated fleet, to be run under schedules of faults."""

    name: str
    job: dict[str, Any]
    nodes: tuple[NodeSpec, ...]
    fleet: Fleet
    book: Callable[[JobFile, dict[str, int], int], Any]
    """The class of the test oracle, which runs the job's ops and verifies its result."""
    kinds: tuple[FaultKind, ...] = (*NODE_FAULTS, *FLEET_FAULTS)
    """The kinds of fault to draw from. A kind that is listed several times is drawn more often."""
    slots: int = 4
    rows: Mapping[str, RowPolicies] = {}
    """The sharing policies of the nodes that do not share their rows with everyone."""
    max_bytes: int = MAX_HOST_BYTES
    sealed: bool = False
    """Whether the job's messages are encrypted end to end."""
    loses_pause: bool = False
    """Whether the job is paused, and the coordinator's journal is lost during the pause."""
    large: bool = False
    """Whether the job's small models take the code paths for large ones."""

    @property
    def sites(self) -> list[str]:
        return sorted({node.site for node in self.nodes if node.tier == "thing"})


CLOUD_2 = NodeSpec("cloud-2", "cloud", "cloud")
"""A second cloud node, to which the root can move."""
CAMPUS = tuple(nodes_of_groups([Group("thing", 2, 3), Group("edge", 2, 2)]))
"""Two sites, each with three small devices (the tier "thing") and two edge servers."""
STAR = Scenario("star", JOB, tuple(flat_fleet(4)), SLOW, StarOracle)
LATE = Scenario(
    "late",
    {**JOB, "train": {"rounds": 24}, "stragglers": {"quorum": 0.5, "late": "accept", "late_rounds": 24}},
    (*flat_fleet(4), CLOUD_2),
    SLOW,
    StarOracle,
    # All trainers resend their stored updates to a new server at once: 4 slots, 24 rounds, 2 kB each, beside its own.
    max_bytes=300_000,
)
SITE_FAULTS: Final[tuple[FaultKind, ...]] = (*NODE_FAULTS, *FLEET_FAULTS, "cut_site")
UPWARDS = Scenario(
    "upwards",
    {**TREE, "method": {**TREE["method"], "mode": "vertical"}},
    CAMPUS,
    SITES,
    TreeOracle,
    SITE_FAULTS,
    slots=6,
)
"""A tree in which each cluster's members send their models up to the cluster's aggregator."""
EXACT_CONSENSUS: Final = {"mode": "d2d", "consensus": {"shrink": 1e-9}}
"""`shrink` is the fraction of the members' disagreement that consensus may leave. It is tiny because a cluster that has
lost a link needs several iterations, whose error must stay below the oracle's tolerance.
"""
SIDEWAYS = replace(UPWARDS, name="sideways", job={**TREE, "method": {**TREE["method"], **EXACT_CONSENSUS}})
"""A tree in which each cluster's members average among themselves, by consensus over device-to-device links."""
FEDERATED_EVALUATION: Final = {"evaluation": {"where": "federated"}}
TREE_FEDERATED = replace(
    SIDEWAYS, name="tree-federated", job={**SIDEWAYS.job, **FEDERATED_EVALUATION, "train": {"rounds": 4}}
)
"""This job ends while faults are still starting, so that they hit the evaluation of the result."""
RING_GOSSIP = Scenario("around", RING_JOB, tuple(flat_fleet(4)), SLOW, RingOracle)
RING_GOSSIP_SHORT = replace(
    RING_GOSSIP, name="around-briefly", job={**RING_JOB, "train": {"rounds": 3}}, nodes=(*flat_fleet(4), CLOUD_2)
)
"""This job ends while faults are still starting, so that they hit the collection of the result."""
RING_GOSSIP_CODED = Scenario(
    "around-coded", {**RING_JOB, "compression": {"up": {"ternary": 0.1}}}, tuple(flat_fleet(4)), SLOW, CodedGossipOracle
)
MULTI_SOURCE = Scenario("joined", MULTI_SOURCE_JOB, (*flat_fleet(4), CLOUD_2), STEPWISE_FLEET, MultiSourceOracle)
MULTI_SOURCE_LARGE = replace(MULTI_SOURCE, name="joined-large", large=True)
"""Only every third checkpoint or so is replicated."""
NODE_EVALUATED_JOB: Final = {
    "name": "chaos",
    "model": MULTI_SOURCE_JOB["model"],
    "train": {"rounds": 8},
    "evaluation": {"where": "federated"},
}
CUT_JOB: Final = {**NODE_EVALUATED_JOB, "method": {"name": "fcddt", "u_shaped": True, "round_steps": 3}}
"""Split learning (Qian and Barzegaran 2021), with the first and last layers on the nodes and the rest in the cloud."""
CENTRALIZED_JOB: Final = {
    **NODE_EVALUATED_JOB,
    "method": {"name": "centralized", "round_steps": 3},
    "privacy": {"share_samples": True},
}
STEPWISE_SCENARIOS: Final = tuple(
    Scenario(name, job, (*flat_fleet(4), CLOUD_2), STEPWISE_FLEET, SplitTrainingOracle)
    for name, job in {
        "cut": CUT_JOB,
        "cut-sampled": {**CUT_JOB, "participation": {"count": 2}},
        "collected": {**CENTRALIZED_JOB, "train": {"rounds": 60}},
    }.items()
)
CHAINS: Final = tuple(
    Scenario(
        f"chain-{name}",
        {
            **NODE_EVALUATED_JOB,
            "model": {"name": "mlp", "hidden": [8] * 6},
            "method": {
                "name": "fcddt",
                "cut": list(range(1, cuts + 1)),
                "round_steps": 3,
                "micro_batches": 3,
                **method,
            },
            "evaluation": {"where": where, "keep_best": where == "federated"},
        },
        (*flat_fleet(fronts), *(replace(CLOUD_2, name=f"cloud-{number}") for number in range(2, cuts + 2))),
        replace(STEPWISE_FLEET, node=NodeModel(op_overhead_s=0.04), cloud=NodeModel(op_overhead_s=0.04)),
        SplitTrainingOracle,
        (*NODE_FAULTS, *FLEET_FAULTS, "lose_disk", "lose_disk"),
        slots=fronts,
        large=name != "small",
    )
    for name, fronts, cuts, where, method in (
        ("five", 3, 5, "central", {}),
        ("small", 3, 2, "federated", {}),
        ("u-shaped", 3, 3, "federated", {"u_shaped": True}),
        ("frozen", 3, 4, "central", {"backward": "frozen_front"}),
        ("one-front", 1, 2, "central", {}),
    )
)
"""Chains of `fcddt`, with a node for each part and one to spare. All but the small one replicate only anchors."""
# The oracle's model grows by every row, so a host needs more bytes.
MOVING_ROWS = Scenario(
    "moving", MOVING_ROWS_JOB, (*flat_fleet(4), CLOUD_2), STEPWISE_FLEET, MovingRowsOracle, max_bytes=200_000
)
MOVING_ROWS_SAMPLED = replace(
    MOVING_ROWS, name="moving-sampled", job={**MOVING_ROWS_JOB, "participation": {"count": 2}}
)
SAMPLED_TOPK: Final = {"participation": {"count": 3}, "compression": {"up": {"topk": 0.03}, "down": {"topk": 0.05}}}
MOVING_ROWS_CODED = replace(
    MOVING_ROWS, name="moving-coded", job={**MOVING_ROWS_JOB, **SAMPLED_TOPK}, book=CodedMovingRowsOracle
)
MOVING_ROWS_TREE = replace(
    UPWARDS, name="moving-up", job=MOVING_ROWS_TREE_JOB, book=MovingRowsOracle, max_bytes=400_000
)
RESTRICTED_ROW_POLICIES: Final = RowPolicies(rows_to=NodeAllowList(nodes=("cloud-1", "cloud-2", "node-2")))
SHARED_ROWS = Scenario(
    "shared",
    SHARED_ROWS_JOB,
    (*flat_fleet(4), CLOUD_2),
    LONG_ROUNDS_FLEET,
    SharedRowsOracle,
    rows={"node-1": RESTRICTED_ROW_POLICIES, "node-4": RowPolicies(rows_to=NodeAllowList())},
)
TWO_SAMPLED_PER_ROUND: Final = {"participation": {"count": 2}, "train": {"rounds": 32}}
SAMPLED = Scenario(
    "sampled", {**JOB, **TWO_SAMPLED_PER_ROUND}, (*flat_fleet(4), CLOUD_2), LONG_ROUNDS_FLEET, StarOracle
)
SAMPLED_TREE = replace(SIDEWAYS, name="sampled-tree", job={**SIDEWAYS.job, **TWO_SAMPLED_PER_ROUND})
HETEROGENEOUS_FLEET = Fleet(
    link=SLOW.link, node=NodeModel(op_overhead_s=1.0), cloud=NodeModel(op_overhead_s=0.1), spread=0.5
)
"""`spread` multiplies each node's speed and link rates by random factors, here between 0.5 and 1.5."""
# Asynchronous rounds: the server aggregates whenever its buffer of updates is full.
BUFFERED = Scenario(
    "buffered", read(JOBS_DIR / "buffered.yaml").root, (*flat_fleet(4), CLOUD_2), HETEROGENEOUS_FLEET, BufferedOracle
)
COMPRESSED_ASYNC: Final = {
    "compression": {"up": {"ternary": 0.1}, "down": {"quantize": 4}},
    "rounds": {"mode": "async", "buffer": 3, "max_staleness": 2},
}
"""With this buffer size, two absent nodes leave too few to fill the buffer."""
BUFFERED_CODED = replace(
    BUFFERED, name="buffered-coded", job={**BUFFERED.job, **COMPRESSED_ASYNC}, book=CodedBufferedOracle
)
FEDOPT: Final = {
    "method": {"name": "fedavg", "server_optimizer": "momentum", "beta1": 0.5},
    "participation": {"count": 3},
    "evaluation": {"where": "federated", "every": 3},
}
BUFFERED_SAMPLED = replace(BUFFERED, name="buffered-sampled", job={**BUFFERED.job, **FEDOPT})
BUFFERED_SAMPLED_CODED = replace(BUFFERED_CODED, name="buffered-sampled-coded", job={**BUFFERED_CODED.job, **FEDOPT})
CODED_TREE_JOB: Final[dict[str, Any]] = read(JOBS_DIR / "coded-tree.yaml").root
UPWARDS_CODED = replace(
    UPWARDS,
    name="upwards-coded",
    job=CODED_TREE_JOB,
    nodes=(*CAMPUS, *nodes_of_groups([Group("fog", ["hub"], 2)]), CLOUD_2),
    fleet=replace(SITES, spread=0.5),
    book=CodedTreeOracle,
    kinds=(*UPWARDS.kinds, "lose_disk"),
)
# "upper" compresses only the links above the lowest layer of clusters. With `period`, a cluster runs that many inner
# rounds in each round of its parent. Scenarios named "blocks" use it too.
SIDEWAYS_CODED = replace(
    SIDEWAYS,
    name="sideways-coded",
    job={**CODED_TREE_JOB, "method": {**TREE["method"], "mode": "d2d", "compressed": "upper", "period": [2]}},
    book=CodedTreeOracle,
)
TREE_AUTO = replace(
    UPWARDS,
    name="tree-auto",
    job={**CODED_TREE_JOB, "compression": {"up": "auto", "down": {"quantize": 8}}},
    book=CodedTreeOracle,
)
# "drain" tells the coordinator to move all work off a node for a while.
DISK_LOSS_FAULTS: Final[tuple[FaultKind, ...]] = (*NODE_FAULTS, *FLEET_FAULTS, *("lose_disk",) * 6, *("drain",) * 2)
CODED_JOB: Final[dict[str, Any]] = read(JOBS_DIR / "coded.yaml").root
FAST_HETEROGENEOUS_FLEET = replace(HETEROGENEOUS_FLEET, node=NodeModel(op_overhead_s=0.4))
CODED = Scenario(
    "coded", CODED_JOB, (*flat_fleet(4), CLOUD_2), FAST_HETEROGENEOUS_FLEET, CodedStarOracle, DISK_LOSS_FAULTS
)
TWO_BITS_LATE: Final = {
    "compression": {"up": {"quantize": 2}},
    "stragglers": {**CODED_JOB["stragglers"], "late": "accept", "late_rounds": 2},
}
CODED_LATE = replace(CODED, name="coded-late", job={**CODED_JOB, **TWO_BITS_LATE})
# The codec "tcs" is time-correlated sparsification, and "union" sends every non-zero value.
CODED_SAMPLED = replace(
    CODED,
    name="coded-sampled",
    job={**JOB, **TWO_SAMPLED_PER_ROUND, "compression": {"up": {"tcs": 0.2}, "down": "union"}},
)
CODED_AUTO = replace(CODED, name="coded-auto", job={**CODED_JOB, "compression": {"up": "auto"}})
"""Nodes that miss rounds drop to the cheapest codec and later recover, so most rounds mix several codecs."""
TWO_BLOCK_SCHEDULER: Final = SchedulerModel(blocks=2, time_s=0.8, energy_j=0.0005, waterfall_db=3.0)
"""A base station that grants two resource blocks in each round.

Distant nodes miss the time budget, and the energy budget limits the power. About every third update is garbled.
"""
SCHEDULED_CELL_FLEET = Fleet(
    cell=CellModel(speed_m_s=20.0, latency_s=0.1, scheduler=TWO_BLOCK_SCHEDULER),
    node=NodeModel(op_overhead_s=0.7, core_w=0.0),
)
SCHEDULED = Scenario(
    "scheduled", {**JOB, "train": {"rounds": 24}}, (*flat_fleet(4), CLOUD_2), SCHEDULED_CELL_FLEET, GrantedUplinkOracle
)
FADING_CELL_FLEET = Fleet(cell=CellModel(latency_s=0.1, air=AirModel(cutoff=1.5)), node=NodeModel(op_overhead_s=0.7))
"""About half of the nodes are silent in a round, and sometimes all."""
OVER_AIR = Scenario(
    "air",
    {**JOB, "train": {"rounds": 24, "dtype": "float64"}},
    (*flat_fleet(4), CLOUD_2),
    FADING_CELL_FLEET,
    OverTheAirOracle,
)
PERSONALISED: Final = tuple(
    Scenario(
        name, read(JOBS_DIR / f"{name}.yaml").root, (*flat_fleet(4), CLOUD_2), HETEROGENEOUS_FLEET, PersonalisedOracle
    )
    for name in ("own-models", "own-heads", "adapting")
)
PERSONALISED_BUFFERED: Final = tuple(
    replace(
        BUFFERED,
        name=f"buffered-{scenario.name}",
        job=scenario.job | BUFFERED.job | {"method": scenario.job["method"], "stragglers": {}},
        book=PersonalisedBufferedOracle,
    )
    for scenario in PERSONALISED
)
DISTILLED = Scenario(
    "distilled",
    read(JOBS_DIR / "distilled.yaml").root,
    (*flat_fleet(4), CLOUD_2),
    FAST_HETEROGENEOUS_FLEET,
    DistillationOracle,
)
DISTILLED_REGRESSION = replace(
    DISTILLED, name="distilled-regression", job=read(JOBS_DIR / "distilled-regression.yaml").root
)
MULTI_TASK = Scenario(
    "related",
    read(JOBS_DIR / "related.yaml").root,
    (*flat_fleet(4), CLOUD_2),
    HETEROGENEOUS_FLEET,
    DualAscentOracle,
    DISK_LOSS_FAULTS,
)
FAST_FLEET = Fleet(
    link=LinkModel(up_bytes_s=1e6, down_bytes_s=1e6, latency_s=0.02),
    node=NodeModel(op_overhead_s=0.08),
    cloud=NodeModel(op_overhead_s=0.04),
)
MARL_TEAMS: Final = tuple(
    Scenario(
        name,
        read(JOBS_DIR / f"{name}.yaml").root,
        (*flat_fleet(4), CLOUD_2),
        FAST_FLEET,
        MarlTeamOracle,
        DISK_LOSS_FAULTS,
        slots=3,
    )
    for name in ("team-summed", "team-mixed", "team-sharing")
)
"""Jobs of multi-agent reinforcement learning."""
LEARNER_JOB: Final[dict[str, Any]] = read(JOBS_DIR / "learner.yaml").root
LEARNER = Scenario("learner", LEARNER_JOB, (*flat_fleet(4), CLOUD_2), SLOW, LearnerOracle)
UNEVALUATED_LEARNER_JOB: Final = {**LEARNER_JOB, "evaluation": {"where": "none"}}
SPARSE_COMPRESSION: Final = {"compression": {"up": {"ternary": 0.1}, "down": {"quantize": 4}}}
BUFFERED_LEARNER_JOB: Final = {
    **UNEVALUATED_LEARNER_JOB,
    "train": {"rounds": 30},
    "rounds": {"mode": "async", "buffer": 2},
}
TREE_LEARNER_JOB: Final = {
    **UNEVALUATED_LEARNER_JOB,
    "method": {"name": "fog", "mode": "vertical"},
    "nodes": TREE["nodes"],
}
PERIODIC_TREE_SECTIONS: Final = {
    "method": {"name": "fog", "period": 2, **EXACT_CONSENSUS},
    "train": {"rounds": 6},
    "evaluation": {"by": "data_node", "every": 3},
}
RING_LEARNER_JOB: Final = {
    **UNEVALUATED_LEARNER_JOB,
    "method": {"name": "gossip", "consensus": RING_JOB["method"]["consensus"]},
    "train": {"rounds": 8},
}
TRACED_STRATEGY: Final = {"strategy": {"import": "fog_testkit.campaigns.oracles.traced_learner:TracedStrategy"}}
LEARNERS: Final = (
    LEARNER,
    replace(
        LEARNER,
        name="learner-sampled",
        job={**LEARNER_JOB, **TWO_SAMPLED_PER_ROUND, "evaluation": {"every": 8}, "aggregation": "median"},
        fleet=LONG_ROUNDS_FLEET,
    ),
    replace(
        LEARNER,
        name="learner-coded",
        job={**UNEVALUATED_LEARNER_JOB, **SPARSE_COMPRESSION, "stragglers": CODED_JOB["stragglers"]},
        fleet=FAST_HETEROGENEOUS_FLEET,
    ),
    replace(LEARNER, name="learner-buffered", job=BUFFERED_LEARNER_JOB, fleet=HETEROGENEOUS_FLEET),
    replace(
        LEARNER,
        name="learner-buffered-coded",
        job={**BUFFERED_LEARNER_JOB, **SPARSE_COMPRESSION},
        fleet=HETEROGENEOUS_FLEET,
    ),
    replace(
        LEARNER, name="learner-buffered-federated", job={**BUFFERED_LEARNER_JOB, **FEDOPT}, fleet=HETEROGENEOUS_FLEET
    ),
    replace(UPWARDS, name="learner-tree", job=TREE_LEARNER_JOB, book=LearnerOracle),
    replace(
        UPWARDS,
        name="learner-tree-adam",
        job={**TREE_LEARNER_JOB, "method": {**TREE_LEARNER_JOB["method"], "server_optimizer": "adam"}},
        book=LearnerOracle,
    ),
    replace(
        UPWARDS_CODED,
        name="learner-tree-auto",
        job={**TREE_LEARNER_JOB, "compression": {"up": "auto"}, "stragglers": {"quorum": 0.5}},
        book=LearnerOracle,
        kinds=UPWARDS.kinds,
    ),
    replace(UPWARDS, name="learner-blocks", job={**TREE_LEARNER_JOB, **PERIODIC_TREE_SECTIONS}, book=LearnerOracle),
    replace(
        UPWARDS,
        name="learner-tree-coded",
        job={**TREE_LEARNER_JOB, **SPARSE_COMPRESSION, "stragglers": {"quorum": 0.5}},
        nodes=UPWARDS_CODED.nodes,
        book=LearnerOracle,
    ),
    replace(
        UPWARDS,
        name="learner-tree-federated",
        job={**TREE_LEARNER_JOB, **SPARSE_COMPRESSION, **FEDERATED_EVALUATION, "train": {"rounds": 4}},
        book=LearnerOracle,
    ),
    replace(LEARNER, name="learner-strategy", job={**LEARNER_JOB, **TRACED_STRATEGY}),
    replace(
        LEARNER,
        name="learner-strategy-coded",
        job={**UNEVALUATED_LEARNER_JOB, **SPARSE_COMPRESSION, **TRACED_STRATEGY, "stragglers": CODED_JOB["stragglers"]},
        fleet=FAST_HETEROGENEOUS_FLEET,
    ),
    replace(UPWARDS, name="learner-strategy-tree", job={**TREE_LEARNER_JOB, **TRACED_STRATEGY}, book=LearnerOracle),
    replace(LEARNER, name="learner-ring", job=RING_LEARNER_JOB),
    replace(LEARNER, name="learner-ring-coded", job={**RING_LEARNER_JOB, "compression": {"up": {"ternary": 0.1}}}),
    replace(
        LEARNER,
        name="learner-ring-federated",
        job={**RING_LEARNER_JOB, "train": {"rounds": 3}, "evaluation": {"where": "federated"}},
    ),
)
# A tree whose root aggregates the results of the sites asynchronously.
ASYNC_SITES_JOB: Final = {
    **UPWARDS.job,
    "train": {"rounds": 24},
    "rounds": {"mode": "async", "buffer": 2, "server_lr": 0.8},
}
ROOT_CODED_METHOD: Final = {**TREE_LEARNER_JOB["method"], "compressed": "root"}
ASYNC_SITES_LEARNER_JOB: Final = {**TREE_LEARNER_JOB, "train": {"rounds": 16}, "rounds": BUFFERED_LEARNER_JOB["rounds"]}
THREE_SITES = tuple(nodes_of_groups([Group("thing", 3, 2), Group("edge", 3, 1)]))
ASYNC_SITES = replace(
    UPWARDS,
    name="sites",
    job=ASYNC_SITES_JOB,
    nodes=(*THREE_SITES, CLOUD_2),
    fleet=replace(SITES, spread=0.5),
    book=AsyncFogOracle,
)
SITES_FAMILY: Final = (
    ASYNC_SITES,
    replace(
        ASYNC_SITES,
        name="sites-blocks",
        job={
            **ASYNC_SITES_JOB,
            "method": PERIODIC_TREE_SECTIONS["method"],
            "train": {"rounds": 12},
            "evaluation": {"where": "federated", "every": 4},
        },
        kinds=(*UPWARDS.kinds, "lose_disk"),
    ),
    replace(
        ASYNC_SITES,
        name="sites-coded",
        job={**ASYNC_SITES_JOB, "method": ROOT_CODED_METHOD, "compression": {"up": {"topk": 0.1}}},
    ),
    replace(ASYNC_SITES, name="sites-learner", job=ASYNC_SITES_LEARNER_JOB, book=LearnerOracle),
    replace(
        ASYNC_SITES,
        name="sites-learner-coded",
        job={**ASYNC_SITES_LEARNER_JOB, **SPARSE_COMPRESSION, "method": ROOT_CODED_METHOD},
        book=LearnerOracle,
    ),
)
FAULTS_WITHOUT_PAUSE: Final[tuple[FaultKind, ...]] = (*NODE_FAULTS, "kill_coordinator", "restart_broker")
LOST_PAUSES: Final = tuple(
    replace(scenario, name=f"paused-{scenario.name}", kinds=FAULTS_WITHOUT_PAUSE, loses_pause=True)
    for scenario in (STAR, UPWARDS, RING_GOSSIP, MULTI_SOURCE, ASYNC_SITES)
)
# In the scenarios named "seldom", checkpoints are at least 20 s apart instead of one in every round.
LARGE_MODELS: Final = (
    *(replace(scenario, name=f"large-{scenario.name}", large=True) for scenario in (STAR, SAMPLED, UPWARDS)),
    *(
        replace(
            scenario, name=f"seldom-{scenario.name}", job={**scenario.job, "checkpoint": {"every_s": 20}}, large=True
        )
        for scenario in (STAR, UPWARDS, BUFFERED)
    ),
)
SECURE_AGGREGATION: Final = {"privacy": {"secure_aggregation": True}}
SECURE_SUM_FLEET = Fleet(
    link=LinkModel(up_bytes_s=1e5, down_bytes_s=1e5, latency_s=0.1),
    node=NodeModel(op_overhead_s=0.25),
    cloud=NodeModel(op_overhead_s=0.1),
    spread=0.3,
)
SECURE_STAR = Scenario(
    "secure-star", JOB | SECURE_AGGREGATION, (*flat_fleet(4), CLOUD_2), SECURE_SUM_FLEET, PrivacyOracle
)
SECURE_TREE = replace(
    UPWARDS, name="secure-tree", job=TREE | SECURE_AGGREGATION | FEDERATED_EVALUATION, book=PrivacyOracle
)
QUORUM_SECTIONS: Final = {
    "stragglers": {"quorum": 0.6},
    "method": FEDOPT["method"],
    "compression": {"down": {"quantize": 8}},
    **FEDERATED_EVALUATION,
}
SECURE: Final = (
    SECURE_STAR,
    replace(
        SECURE_STAR,
        name="secure-quorum",
        job=SECURE_STAR.job | QUORUM_SECTIONS,
        nodes=(*flat_fleet(7), CLOUD_2),
        slots=7,
    ),
    replace(
        SECURE_STAR,
        name="secure-few-evaluate",
        job=SECURE_STAR.job | QUORUM_SECTIONS,
        nodes=(*flat_fleet(7), CLOUD_2),
        slots=7,
        book=FewEvaluatorsOracle,
    ),
    SECURE_TREE,
    replace(
        SECURE_TREE,
        name="secure-tree-coded",
        job=TREE
        | SECURE_AGGREGATION
        | SPARSE_COMPRESSION
        | {"method": {"name": "fog", "compressed": "upper"}, "stragglers": {"quorum": 0.5}},
    ),
)
DIFFERENTIAL_PRIVACY: Final = {"privacy": {"dp": {"epsilon": 3}}}
PRIVATE_STAR = replace(SECURE_STAR, name="private-star", job=JOB | DIFFERENTIAL_PRIVACY, fleet=LONG_ROUNDS_FLEET)
PRIVATE: Final = (
    PRIVATE_STAR,
    replace(PRIVATE_STAR, name="private-paused", kinds=FAULTS_WITHOUT_PAUSE, loses_pause=True),
    replace(PRIVATE_STAR, name="private-seldom", job=PRIVATE_STAR.job | {"checkpoint": {"every_s": 20}}),
    replace(PRIVATE_STAR, name="private-evaluated", job=PRIVATE_STAR.job | {"evaluation": {"where": "federated"}}),
    replace(PRIVATE_STAR, name="private-nodes", job=JOB | {"privacy": {"dp": {"epsilon": 3, "unit": "node"}}}),
    replace(
        SECURE_TREE,
        name="private-tree",
        job=TREE | {"privacy": {**DIFFERENTIAL_PRIVACY["privacy"], **SECURE_AGGREGATION["privacy"]}},
    ),
)
MOBILE_FLEET = Fleet(
    cell=CellModel(radius_m=150.0, speed_m_s=10.0, latency_s=0.1),
    d2d=SITES.d2d,
    mobility=MobilityModel(range_m=100.0, report_s=1.0),
    node=SITES.node,
    cloud=SITES.cloud,
)
AUTO_TOPOLOGY: Final = {
    "topology": "auto",
    "placement": {"objective": "bytes", "margin": 0, "hold_s": 0},
    "train": {"rounds": 16},
}
"""The tree changes after most rounds, and the root often moves."""
CHANGING_TREE = Scenario(
    "regrouped",
    TREE | AUTO_TOPOLOGY,
    (*flat_fleet(6, "thing"), NodeSpec("edge-1", "edge", "home"), CLOUD_2),
    MOBILE_FLEET,
    TreeOracle,
    slots=6,
)
FAST_MOBILE_FLEET = replace(MOBILE_FLEET, node=FAST_FLEET.node, cloud=FAST_FLEET.cloud)
MOBILE: Final = (
    CHANGING_TREE,
    replace(
        CHANGING_TREE,
        name="regrouped-learner",
        job=TREE_LEARNER_JOB | AUTO_TOPOLOGY | FEDERATED_EVALUATION,
        book=LearnerOracle,
    ),
    replace(
        CHANGING_TREE,
        name="regrouped-sideways",
        job=SIDEWAYS.job | AUTO_TOPOLOGY | {"train": {"rounds": 10}},
        fleet=FAST_MOBILE_FLEET,
    ),
    replace(
        CHANGING_TREE,
        name="drifting-apart",
        job=SIDEWAYS.job | {"topology": {"layers": [{"size": 3}]}},
        fleet=FAST_MOBILE_FLEET,
    ),
    replace(RING_GOSSIP, name="drifting-peers", fleet=MOBILE_FLEET),
    replace(MOVING_ROWS, name="drifting-rows", fleet=MOBILE_FLEET),
)
SCENARIOS: Final = (
    STAR,
    LATE,
    UPWARDS,
    SIDEWAYS,
    RING_GOSSIP,
    MULTI_SOURCE,
    MULTI_SOURCE_LARGE,
    MOVING_ROWS,
    MOVING_ROWS_TREE,
    SHARED_ROWS,
    SAMPLED,
    SAMPLED_TREE,
    BUFFERED,
    BUFFERED_CODED,
    RING_GOSSIP_CODED,
    RING_GOSSIP_SHORT,
    UPWARDS_CODED,
    SIDEWAYS_CODED,
    CODED,
    CODED_LATE,
    CODED_SAMPLED,
    CODED_AUTO,
    TREE_FEDERATED,
    BUFFERED_SAMPLED,
    BUFFERED_SAMPLED_CODED,
    TREE_AUTO,
    SCHEDULED,
    OVER_AIR,
    *STEPWISE_SCENARIOS,
    *CHAINS,
    *PERSONALISED,
    *PERSONALISED_BUFFERED,
    DISTILLED,
    DISTILLED_REGRESSION,
    MOVING_ROWS_SAMPLED,
    MOVING_ROWS_CODED,
    MULTI_TASK,
    *MARL_TEAMS,
    *LEARNERS,
    *SITES_FAMILY,
    *LOST_PAUSES,
    *LARGE_MODELS,
    *SECURE,
    *PRIVATE,
    *MOBILE,
)
SERVING_CAMPAIGNS: Final[dict[str, tuple[Callable[[int], Schedule], Callable[..., serving.ServingRun]]]] = {
    serving.NAME: (serving.serving_schedule, serving.ServingRun),
    split_serving.NAME: (split_serving.split_schedule, split_serving.SplitServingRun),
}
"""For each serving campaign, the function that draws a seed's schedule and the class that runs it."""
FAMILIES: Final[dict[str, tuple[Scenario | bad_links.LinkScenario, ...]]] = {
    "chains": CHAINS,
    "learners": LEARNERS,
    "paused": LOST_PAUSES,
    "sites": SITES_FAMILY,
    "large": LARGE_MODELS,
    "secure": SECURE,
    "private": PRIVATE,
    "mobile": MOBILE,
    "bad-links": tuple(bad_links.SCENARIOS.values()),
}
"""The groups of scenarios that `--only` can select."""
REPEATABLE: Final = (
    STAR.name,
    SAMPLED.name,
    LEARNER.name,
    "learner-sampled",
    "learner-strategy",
    "learner-tree",
    "learner-tree-adam",
    "paused-star",
    "large-star",
    "large-sampled",
    "seldom-star",
)
"""The scenarios in which a run that counted every update must end with the weights of a run without faults."""
SCHEDULES_PER_BATCH: Final = 16


def play(
    seed: int, schedule: Schedule, scenario: Scenario = STAR, reference: bytes | None = None
) -> tuple[ScheduleOutcome, bytes]:
    """Run a scenario under a schedule, and return the outcome and the final weights.

    `reference` holds the final weights of a run without faults, to compare with.
    """
    if not scenario.large:
        return _run_schedule(seed, schedule, scenario, reference)
    with patch.object(buffers, "LARGE_BYTES", 0), patch.object(pacing, "SMALL_REPLICA_BYTES", 0):
        return _run_schedule(seed, schedule, scenario, reference)


def _run_schedule(
    seed: int, schedule: Schedule, scenario: Scenario, reference: bytes | None
) -> tuple[ScheduleOutcome, bytes]:
    oracles: list[Any] = []

    def open_oracle(job_file: JobFile, slots: dict[str, int], roster_size: int) -> tuple[Backend, OpCosts]:
        oracles.append(scenario.book(job_file, slots, roster_size))
        if isinstance(oracles[-1], OverTheAirOracle):
            oracles[-1].world = world
        if isinstance(oracles[-1], PrivacyOracle):
            oracles[-1].watch_checkpoints(world)
        return oracles[-1], nominal_costs(job_file, 256)  # the costs of a model with 256 parameters

    world = Simulation(
        scenario.nodes,
        scenario.fleet,
        open_oracle,
        seed=seed,
        rules=LARGE_FLEET_RULES if seed % 4 else Rules(),
        sealed=scenario.sealed,
    )
    for node, policies in scenario.rows.items():
        world.nodes[node].profile = replace(world.nodes[node].profile, rows=policies)
    name = world.submit(scenario.job)
    inspector = Inspector(world, name, scenario.max_bytes)
    if hasattr(scenario.book, "on_checkpoint"):
        # The oracle is looked up late, because it does not exist until the first worker starts.
        inspector.on_machine = lambda *checkpoint: oracles[-1].on_checkpoint(*checkpoint)  # noqa: PLW0108
    started_at = world.kernel.now
    world.inject(schedule)
    operator = LostPauseOperator(world, name, schedule, inspector.inspect) if scenario.loses_pause else None
    status = world.run(name, LIMIT_S, inspector.inspect) if operator is None else operator.run(LIMIT_S)
    weights = world.coordinator.results.get(name, b"")
    closed_rounds = [record["round"] for record in status["history"]]
    rounds = scenario.job["train"]["rounds"]
    violations = [
        *inspector.host_violations.values(),
        *inspector.coordinator_violations.values(),
        *(operator.violations if operator else ()),
    ]
    all_counted = False
    # Otherwise both holders of the newest checkpoint may be down at once, or it may have had no replica.
    if _faults_are_disjoint(schedule) and not (scenario.large and method_of(job_from(scenario.job)).lockstep):
        violations += inspector.changed_rounds.values()
    if status["state"] != "finished":
        violations += [text for oracle in oracles for text in oracle.violations]
        violations.append(f"{status['state']} after {LIMIT_S:g} s: {status['line']}")
    elif closed_rounds != list(range(1, rounds + 1)):
        violations.append(f"closed rounds {closed_rounds}")
    else:
        verdict: Verdict = oracles[-1].verify(status, weights, range(scenario.slots))
        violations = [*violations, *verdict.violations]
        all_counted = verdict.all_counted
        if scenario.name == LATE.name and not verdict.violations:
            violations += _lost_update_violations(
                inspector.durable_at, verdict, schedule, started_at, world.kernel.now, status
            )
        if scenario.fleet.mobility is not None and scenario.job["method"]["name"] == "fog":
            by_consensus = scenario.job["method"].get("mode") == "d2d"
            violations += inspector.missing_update_violations(status["history"], by_consensus)
        faults_ended = _faults_ended_by(schedule, started_at, world.kernel.now - REJOIN_LIMIT_S)
        if faults_ended:
            # `own_models` lists the personalised models, and `lack` is the reason why one is missing from the result.
            missing_models = {
                model["node"]: model["lack"]
                for model in status["own_models"]
                if model["lack"] not in (None, "untrained")
            }
            if missing_models:
                violations.append(
                    "the result lacks personalised models, "
                    f"though all faults were over {REJOIN_LIMIT_S:g} s before the end: {missing_models}"
                )
        if scenario.name == SHARED_ROWS.name and faults_ended:
            violations += oracles[-1].sharing_violations(status, scenario.rows)
        if scenario.book is MultiSourceOracle and status["history"][-1]["absent"] and faults_ended:
            violations.append(
                f"sources {status['history'][-1]['absent']} take no part, "
                f"though all faults were over {REJOIN_LIMIT_S:g} s before the end"
            )
        is_asynchronous = "rounds" in scenario.job
        if is_asynchronous:
            absent = status["history"][-1]["absent"]
            if absent and _faults_ended_by(schedule, started_at, world.kernel.now - ON_ITS_WAY_S):
                violations.append(
                    f"slots {absent} take no part, though all faults were over {ON_ITS_WAY_S:g} s before the end"
                )
        if "participation" in scenario.job and not is_asynchronous:
            if inspector.all_live:
                all_live_records = status["history"]
            elif faults_ended:
                all_live_records = status["history"][-1:]
            else:
                all_live_records = []
            violations += sampling_violations(
                job_from(scenario.job), scenario.slots, oracles[-1].trainings, all_live_records
            )
            all_counted = inspector.all_live
        if isinstance(oracles[-1], GrantedUplinkOracle) and world.station is not None:
            violations += oracles[-1].grant_violations(
                verdict, world.station.log, TWO_BLOCK_SCHEDULER, fault_free=not schedule.faults
            )
        if isinstance(oracles[-1], PersonalisedOracle) and inspector.all_live:
            violations += oracles[-1].adaptation_violations(status)
        if (
            all_counted
            and reference is not None
            and weights != reference
            and not _may_differ(scenario, oracles[-1], weights, reference)
        ):
            violations.append("every update was counted, and the weights differ from the undisturbed run's")
    for oracle in oracles:
        if isinstance(oracle, LearnerOracle):
            oracle.close()
    debug_trace = inspector.debug_trace() if violations else ()
    outcome = ScheduleOutcome(
        seed,
        scenario.name,
        tuple(schedule.faults),
        status["state"],
        status["line"],
        status["wall_s"],
        all_counted,
        tuple(violations),
        debug_trace,
    )
    return replace(outcome, new_trees=max(0, len(inspector.trees) - 1)), weights


def _may_differ(scenario: Scenario, oracle: Any, weights: bytes, reference: bytes) -> bool:
    """Whether a run that counted every update may end with other weights than the run without faults."""
    if scenario.name == "learner-tree":  # faults change the shape of the tree, and with it the rounding
        return bool(oracle.distance(weights, reference) <= 1e-5)
    return scenario.name not in REPEATABLE


def _faults_ended_by(schedule: Schedule, started_at: float, deadline: float) -> bool:
    """Whether all faults have ended by `deadline`."""
    return all(started_at + fault.at + fault.seconds < deadline for fault in schedule.faults)


def _faults_are_disjoint(schedule: Schedule) -> bool:
    """Whether no two nodes are down at the same time, or shortly after each other."""
    spans = [(fault.at, fault.at + fault.seconds + ON_ITS_WAY_S, fault.node) for fault in schedule.faults]
    return not any(
        node != other_node and start < other_end and other_start < end
        for start, end, node in spans
        for other_start, other_end, other_node in spans
    )


def _lost_update_violations(
    durable: dict[tuple[int, int], float],
    verdict: Verdict,
    schedule: Schedule,
    started_at: float,
    ended_at: float,
    status: dict[str, Any],
) -> list[str]:
    """Report the updates that were durable but are in no round, although they had time to arrive.

    `durable` maps (slot, round) to the time at which the trainer's checkpoint first held that update.
    """
    absent_nodes = {
        fault.node for fault in schedule.faults if started_at + fault.at + fault.seconds + ON_ITS_WAY_S > ended_at
    }
    nodes = {task["slot"]: task["node"] for task in status["tasks"] if task["slot"] >= 0}
    return [
        (
            f"the update of slot {slot} in round {round_number} was durable at {durable_at - started_at:.1f} "
            "s and is in no round"
        )
        for (slot, round_number), durable_at in sorted(durable.items())
        if (slot, round_number) in verdict.trained - verdict.counted
        and durable_at + ON_ITS_WAY_S < ended_at
        and nodes[slot] not in absent_nodes
        and round_number <= status["round"]
    ]


def draw_schedule(scenario: Scenario, seed: int, kinds: tuple[FaultKind, ...] = ()) -> Schedule:
    """Draw one to four faults.

    They depend only on the seed and this scenario, so adding other scenarios does not change a seed's schedule.
    """
    nodes = ["cloud-1", *(node.name for node in scenario.nodes)]
    scenario_seed = seed + (zlib.crc32(scenario.name.encode()) << 32)
    faults = 1 + seed // 4 % 4  # seed % 4 chooses the coordinator's rules
    return random_schedule(
        scenario_seed,
        nodes,
        horizon_s=30.0,
        faults=faults,
        max_duration_s=25.0,
        kinds=kinds or scenario.kinds,
        sites=scenario.sites,
    )


def campaign(
    first: int, count: int, *, kinds: tuple[FaultKind, ...] = (), scenarios: tuple[Scenario, ...] = SCENARIOS
) -> list[ScheduleOutcome]:
    """Run `count` schedules. Every scenario plays the seed `first`, then every scenario the next seed, and so on."""
    outcomes = []
    references: dict[str, bytes] = {}
    for index in range(count):
        scenario = scenarios[index % len(scenarios)]
        seed = first + index // len(scenarios)
        schedule = draw_schedule(scenario, seed, kinds)
        try:
            if scenario.name in REPEATABLE and scenario.name not in references:
                _, references[scenario.name] = play(first, Schedule(), replace(scenario, loses_pause=False))
            outcome, _ = play(seed, schedule, scenario, references.get(scenario.name))
            outcomes.append(outcome)
        except Exception as error:
            outcomes.append(_crash_outcome(seed, scenario.name, schedule, error))
    return outcomes


def serving_campaign(first: int, count: int, name: str = serving.NAME, sealed: bool = False) -> list[ScheduleOutcome]:
    """Run `count` seeded schedules against a serving job."""
    outcomes = []
    draw_serving_schedule, run_class = SERVING_CAMPAIGNS[name]
    for seed in range(first, first + count):
        schedule = draw_serving_schedule(seed)
        try:
            outcomes.append(run_class(seed, schedule, sealed=sealed).run())
        except Exception as error:
            outcomes.append(_crash_outcome(seed, name, schedule, error))
    return outcomes


def link_campaign(first: int, count: int, name: str, sealed: bool = False) -> list[ScheduleOutcome]:
    """Run `count` seeded schedules of bad links against one of `bad_links.SCENARIOS`."""
    outcomes = []
    scenario = bad_links.SCENARIOS[name]
    for seed in range(first, first + count):
        try:
            outcomes.append(bad_links.run_scenario(seed, scenario, bad_links.draw_conditions(scenario, seed), sealed))
        except Exception as error:
            outcomes.append(_crash_outcome(seed, name, Schedule(), error))
    return outcomes


def _crash_outcome(seed: int, scenario: str, schedule: Schedule, error: Exception) -> ScheduleOutcome:
    """Report an exception as a violation, since it would have killed a real worker. The campaign continues."""
    frame = traceback.extract_tb(error.__traceback__)[-1]
    violation = f"{type(error).__name__}: {error} ({Path(frame.filename).name}:{frame.lineno})"
    return ScheduleOutcome(seed, scenario, tuple(schedule.faults), "crashed", "", 0.0, False, (violation,))


def _run_batch(name: str, first: int, count: int, sealed: bool) -> list[ScheduleOutcome]:
    """Run a batch of one scenario's schedules. This is the unit of work of a process."""
    if name in SERVING_CAMPAIGNS:
        return serving_campaign(first, count, name, sealed)
    if name in bad_links.SCENARIOS:
        return link_campaign(first, count, name, sealed)
    return campaign(
        first,
        count,
        scenarios=tuple(replace(scenario, sealed=sealed) for scenario in SCENARIOS if scenario.name == name),
    )


def _format_violation(outcome: ScheduleOutcome, sealed: bool) -> str:
    sealed_option = " --sealed" if sealed else ""
    return json.dumps(
        {
            "seed": outcome.seed,
            "scenario": outcome.scenario,
            "replay": f"--only {outcome.scenario} --first {outcome.seed} --schedules 1{sealed_option}",
            "violations": outcome.violations,
            "line": outcome.line,  # the job's last status line
            "faults": [f"{fault.at:g} {fault.kind} {fault.node} {fault.seconds:g}" for fault in outcome.faults],
            "story": outcome.story,  # the last events of the coordinator and the hosts
        }
    )


def _format_summary(name: str, outcomes: list[ScheduleOutcome]) -> str:
    faults = sum(len(outcome.faults) for outcome in outcomes)
    violating_count = sum(bool(outcome.violations) for outcome in outcomes)
    prefix = f"{name}: {len(outcomes)} schedules, {faults} faults, {violating_count} with violations"
    if name in SERVING_CAMPAIGNS:
        request_counts = [outcome.requests for outcome in outcomes]
        sent_count = sum(sent for sent, _ in request_counts)
        answered_count = sum(answered for _, answered in request_counts)
        return f"{prefix}; {sent_count} requests, {answered_count} answered"
    wall_times = sorted(outcome.wall_s for outcome in outcomes)
    fully_counted = sum(outcome.whole for outcome in outcomes)  # `whole`: every round counted every update
    return (
        f"{prefix}, {fully_counted} with every update in every round; "
        f"job time median {wall_times[len(wall_times) // 2]:.1f} s, worst {wall_times[-1]:.1f} s (simulated)"
    )


def main(arguments: list[str] | None = None) -> int:
    """Print a JSON line for each failing schedule, then a summary per scenario. Return 1 if there was a violation.

    The progress goes to standard error.
    """
    names = [*(scenario.name for scenario in SCENARIOS), *SERVING_CAMPAIGNS, *bad_links.SCENARIOS]
    parser = argparse.ArgumentParser(prog="fog_testkit.campaigns.chaos", description=_DESCRIPTION)
    parser.add_argument(
        "--schedules", type=int, default=5000, help="number of schedules, shared equally by the scenarios"
    )
    parser.add_argument("--first", type=int, default=0, help="seed of each scenario's first schedule")
    parser.add_argument("--only", choices=[*names, *FAMILIES], help="one kind of job, or a family of them")
    parser.add_argument("--sealed", action="store_true", help="all jobs are sealed")
    parser.add_argument("--processes", type=int, default=1, help="number of processes that play schedules at once")
    options = parser.parse_args(arguments)
    started_at = time.perf_counter()
    if options.only in FAMILIES:
        names = [scenario.name for scenario in FAMILIES[options.only]]
    elif options.only:
        names = [options.only]
    counts = {name: len(range(index, options.schedules, len(names))) for index, name in enumerate(names)}
    batches = [
        (name, options.first + offset, min(SCHEDULES_PER_BATCH, count - offset), options.sealed)
        for offset in range(0, max(counts.values()), SCHEDULES_PER_BATCH)
        for name, count in counts.items()
        if offset < count
    ]
    outcomes: dict[str, list[ScheduleOutcome]] = {}
    with ProcessPoolExecutor(options.processes) if options.processes > 1 else nullcontext() as pool:
        map_batches = pool.map if pool else map
        batch_results = map_batches(_run_batch, *zip(*batches, strict=True)) if batches else ()
        for results in batch_results:
            for outcome in results:
                outcomes.setdefault(outcome.scenario, []).append(outcome)
                if outcome.violations:
                    print(_format_violation(outcome, options.sealed), flush=True)  # noqa: T201
            played_count = sum(map(len, outcomes.values()))
            sys.stderr.write(
                f"{played_count} of {options.schedules} schedules after {time.perf_counter() - started_at:.0f} s\n"
            )
    for name, results in outcomes.items():
        print(_format_summary(name, results))  # noqa: T201
    violating_count = sum(bool(outcome.violations) for results in outcomes.values() for outcome in results)
    print(  # noqa: T201
        f"{sum(counts.values())} schedules: {violating_count} with violations; "
        f"{time.perf_counter() - started_at:.0f} s real"
    )
    return 1 if violating_count else 0


if __name__ == "__main__":
    sys.exit(main())
