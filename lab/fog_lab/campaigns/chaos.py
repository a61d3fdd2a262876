"""Random fault schedules in virtual time, and what must hold whatever happens. `python -m fog_lab.campaigns.chaos --schedules 5000`.

Ops are exact numbers (fog_lab.campaigns.oracles.base), so that what is counted can be checked, and not only that something comes out:

- the final weights are those of the updates that the history names, round by round; no slot is counted twice;
- an update that a trainer's Save has made durable is counted, where the job takes late ones, unless the job was over before it came;
- a job ends, or says what it waits for when time is up (which is a violation all the same: every fault ends);
- rounds are closed once each, in order; one that was shown as closed stays as it was, unless two nodes were away at once; if every update was counted in every round, the weights are the undisturbed run's, bit for bit;
- nothing piles up: blobs, letters and events that a host holds are looked at every second;
- in a compressed tree, what the root counted + residuals + named losses is what was computed; compressed peers mix with the same public copies;
- the result of gossip is the weighted mean of the last models of the peers that the status names, and the final metrics are its own;
- a row is in the model at most once, and none that arrived is lost;
- a source of one model that has been back for a minute takes part again;
- a trainer that has been back for a minute has the shared rows of all owners that consent to it, if the keeper does too, and of no others;
- with client sampling exactly the slots that the seed chooses train, while no task is given up, and again a minute after the last fault;
- asynchronous rounds count an update once or refuse it as too stale, and the order in the history gives the final weights, bit for bit;
  with compression a trainer's counted updates and its residual add up to what it has computed;
- in a compressed star, what the root counted + residuals + named losses = what was computed, and all train from a model that the root made;
- on a cell with a scheduler only granted nodes train, only their updates without an error count, and the budgets of time and energy hold;
- over the air, the history and the draws of fading and noise give the final weights; silent nodes do not train, and the power limit holds;
- a node's own state has each round at most once, and each of its trainings that counts; held-out nodes never train, and rate the result;
- where nodes exchange outputs, a consensus is the sum that it names, and a node's model has each round once and loses none that counted;
- the models of multi-task learning are those of the duals that the history names, and the dual objective does not fall;
- agents that learn to act draw the same transitions by the same ids, and learn of each round once (fog_lab.campaigns.oracles.teams);
- a cut or centralised model takes each step once, and the nodes evaluate the weights of the right round (fog_lab.campaigns.oracles.split_training);
- a Learner's state has each round at most once and every training that counted, its metrics reach the history, and only its roles run it;
- secure aggregation keeps its four crash rules, and a privacy ledger has every training (fog_lab.campaigns.oracles.privacy);
- among nodes that move, a round of a tree has the update of every trainer that was live, however the tree changes;
- the states of the hosts and of the coordinator break none of their invariants, looked at every second.

Scenarios take turns: a star that drops late updates, one with a quorum that takes them and with a second cloud node, trees over sites with
brokers of their own, once averaged upwards and once from neighbour to neighbour; peers on a ring without a server; sources of one model; rows that move; rows that are shared;
a star and a tree that sample their clients; asynchronous rounds; stars that compress, whose nodes also lose disks; a Learner under each protocol.
Four of these are also paused while the journal is lost (fog_lab.campaigns.pausing). A job that serves takes its turn too (fog_lab.campaigns.serving),
and so does one whose model is split (fog_lab.campaigns.split_serving). Jobs with larger models run behind thin and flapping links, with oracles of their own
(fog_lab.campaigns.bad_links).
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

from msgspec import Struct
from msgspec.structs import replace

from fog_common import buffers
from fog_common.config import read
from fog_common.wire.data.consent import Circle, RowPolicies
from fog_coordinator.state.timeouts import Rules
from fog_lab.campaigns import bad_links, serving, split_serving
from fog_lab.campaigns.inspector import Inspector, Played
from fog_lab.campaigns.oracles.asynchronous_fog import SiteBook
from fog_lab.campaigns.oracles.base import JointBook, RingBook, StarBook, TreeBook, Verdict
from fog_lab.campaigns.oracles.buffered import BufferBook, CodedBufferBook
from fog_lab.campaigns.oracles.compressed_gossip import CopyBook
from fog_lab.campaigns.oracles.compressed_star import CodedBook
from fog_lab.campaigns.oracles.compressed_tree import CarryBook
from fog_lab.campaigns.oracles.distillation import OutputBook
from fog_lab.campaigns.oracles.dual_ascent import DualBook
from fog_lab.campaigns.oracles.granted_uplink import GrantBook
from fog_lab.campaigns.oracles.learners import LearnerBook
from fog_lab.campaigns.oracles.moving_rows import CodedRowBook, RowBook
from fog_lab.campaigns.oracles.over_the_air import AirBook
from fog_lab.campaigns.oracles.personalised import PersonalBook, PersonalBufferBook
from fog_lab.campaigns.oracles.privacy import FewEvaluate, PrivacyBook
from fog_lab.campaigns.oracles.sampling import unlike_the_draw
from fog_lab.campaigns.oracles.shared_rows import SharedBook
from fog_lab.campaigns.oracles.split_training import StepCounter
from fog_lab.campaigns.oracles.teams import TeamBook
from fog_lab.campaigns.pausing import LostPause
from fog_learning.core.backend import Backend
from fog_learning.job.sections import JobFile
from fog_learning.validation.job_reader import job_from
from fog_sim.costs import Costs, nominal_costs
from fog_sim.faults import ON_FLEET, ON_NODES, Kind, Schedule, random_schedule
from fog_sim.links import AirModel, CellModel, Fleet, LinkModel, MobilityModel, NodeModel, SchedulerModel
from fog_sim.shape import Group, NodePlace, places, uniform
from fog_sim.world import Simulation

JOBS: Final = Path(__file__).parent / "jobs"
JOB: Final[dict[str, Any]] = read(JOBS / "star.yaml").root
TREE: Final[dict[str, Any]] = read(JOBS / "tree.yaml").root
RING: Final[dict[str, Any]] = read(JOBS / "ring.yaml").root
JOINED_JOB: Final[dict[str, Any]] = read(JOBS / "joined.yaml").root
MOVING_JOB: Final[dict[str, Any]] = read(JOBS / "moving.yaml").root
MOVING_UP_JOB: Final[dict[str, Any]] = read(JOBS / "moving-up.yaml").root
SHARED_JOB: Final[dict[str, Any]] = read(JOBS / "shared.yaml").root
LARGE_FLEET: Final = Rules(witnesses=0, inline_rows=2)
"""Makes a few nodes fare like thousands: hardly any knows the whole table, and tables travel as deltas."""
LIMIT_S: Final = 900.0
SLOW = Fleet(link=LinkModel(up_bytes_s=1e5, down_bytes_s=1e5, latency_s=0.2), node=NodeModel(op_overhead_s=0.7))
"""A round takes about a second, so that faults hit every part of it."""
STEPPING = Fleet(
    link=LinkModel(up_bytes_s=1e6, down_bytes_s=1e6, latency_s=0.05),
    node=NodeModel(op_overhead_s=0.15),
    cloud=NodeModel(op_overhead_s=0.15),
)
"""A step takes about a second."""
LONG = Fleet(link=SLOW.link, node=NodeModel(op_overhead_s=2.5), cloud=NodeModel(op_overhead_s=0.1))
"""A round takes about three seconds, so that a job of 40 outlives its faults."""
SITES = Fleet(
    link=LinkModel(up_bytes_s=1e6, down_bytes_s=1e6, latency_s=0.005),
    d2d=LinkModel(up_bytes_s=1e6, down_bytes_s=1e6, latency_s=0.005),
    bridge=LinkModel(up_bytes_s=1e5, down_bytes_s=1e5, latency_s=0.1),
    node=NodeModel(op_overhead_s=0.3),
    cloud=NodeModel(op_overhead_s=0.3),
)
MAX_HOST_BYTES: Final = 64_000
"""Of blobs: about thirty models of the stand-in."""
ON_ITS_WAY_S: Final = 30.0
"""An update that was made durable, or whose node was away, so shortly before the job's end need not have come."""
BACK_S: Final = 60.0
"""After the last fault, a source has so long to take part again."""


class Scenario(Struct, frozen=True):
    """A job on a fleet; schedules hit it."""

    name: str
    job: dict[str, Any]
    nodes: tuple[NodePlace, ...]
    fleet: Fleet
    book: Callable[[JobFile, dict[str, int], int], Any]
    kinds: tuple[Kind, ...] = (*ON_NODES, *ON_FLEET)
    slots: int = 4
    rows: Mapping[str, RowPolicies] = {}
    """Node -> with whom it shares rows, if not with all."""
    max_bytes: int = MAX_HOST_BYTES
    sealed: bool = False
    loses_pause: bool = False
    """The job is paused, and the journal is lost meanwhile."""
    large: bool = False
    """Its small models are treated as large ones are."""

    @property
    def sites(self) -> list[str]:
        return sorted({place.site for place in self.nodes if place.tier == "thing"})


CLOUD_2 = NodePlace("cloud-2", "cloud", "cloud")
CAMPUS = tuple(places([Group("thing", 2, 3), Group("edge", 2, 2)]))
STAR = Scenario("star", JOB, tuple(uniform(4)), SLOW, StarBook)
LATE = Scenario(
    "late",
    {**JOB, "train": {"rounds": 24}, "stragglers": {"quorum": 0.5, "late": "accept", "late_rounds": 24}},
    (*uniform(4), CLOUD_2),
    SLOW,
    StarBook,
    max_bytes=300_000,  # a new server is sent all spools at once: 4 slots, 24 rounds, 2 kB each, and what it has itself
)
AT_SITES: Final[tuple[Kind, ...]] = (*ON_NODES, *ON_FLEET, "cut_site")
UPWARDS = Scenario("upwards", {**TREE, "method": {**TREE["method"], "mode": "vertical"}}, CAMPUS, SITES, TreeBook, AT_SITES, slots=6)
CLOSELY: Final = {"mode": "d2d", "consensus": {"shrink": 1e-9}}
"""A cluster that lost a link needs several turns; their error must be below the book's tolerance."""
SIDEWAYS = replace(UPWARDS, name="sideways", job={**TREE, "method": {**TREE["method"], **CLOSELY}})
FEDERATED: Final = {"evaluation": {"where": "federated"}}
TREE_FEDERATED = replace(SIDEWAYS, name="tree-federated", job={**SIDEWAYS.job, **FEDERATED, "train": {"rounds": 4}})
"""It ends while faults still begin, so that they hit the evaluation of the result."""
AROUND = Scenario("around", RING, tuple(uniform(4)), SLOW, RingBook)
AROUND_BRIEFLY = replace(AROUND, name="around-briefly", job={**RING, "train": {"rounds": 3}}, nodes=(*uniform(4), CLOUD_2))
"""It ends while faults still begin, so that they hit the collection of the result."""
AROUND_CODED = Scenario("around-coded", {**RING, "compression": {"up": {"ternary": 0.1}}}, tuple(uniform(4)), SLOW, CopyBook)
JOINED = Scenario("joined", JOINED_JOB, (*uniform(4), CLOUD_2), STEPPING, JointBook)
ON_THE_NODES: Final = {"name": "chaos", "model": JOINED_JOB["model"], "train": {"rounds": 8}, "evaluation": {"where": "federated"}}
CUT_JOB: Final = {**ON_THE_NODES, "method": {"name": "fcddt", "u_shaped": True, "round_steps": 3}}
COLLECTED_JOB: Final = {**ON_THE_NODES, "method": {"name": "centralized", "round_steps": 3}, "privacy": {"share_samples": True}}
STEP_BY_STEP: Final = tuple(
    Scenario(name, job, (*uniform(4), CLOUD_2), STEPPING, StepCounter)
    for name, job in {
        "cut": CUT_JOB,
        "cut-sampled": {**CUT_JOB, "participation": {"count": 2}},
        "collected": {**COLLECTED_JOB, "train": {"rounds": 60}},
    }.items()
)
MOVING = Scenario("moving", MOVING_JOB, (*uniform(4), CLOUD_2), STEPPING, RowBook, max_bytes=200_000)  # the model grows by every row
MOVING_SAMPLED = replace(MOVING, name="moving-sampled", job={**MOVING_JOB, "participation": {"count": 2}})
FEW_ROWS: Final = {"participation": {"count": 3}, "compression": {"up": {"topk": 0.03}, "down": {"topk": 0.05}}}
MOVING_CODED = replace(MOVING, name="moving-coded", job={**MOVING_JOB, **FEW_ROWS}, book=CodedRowBook)
MOVING_UP = replace(UPWARDS, name="moving-up", job=MOVING_UP_JOB, book=RowBook, max_bytes=400_000)
TO_FEW: Final = RowPolicies(rows_to=Circle(nodes=("cloud-1", "cloud-2", "node-2")))
SHARED = Scenario("shared", SHARED_JOB, (*uniform(4), CLOUD_2), LONG, SharedBook, rows={"node-1": TO_FEW, "node-4": RowPolicies(rows_to=Circle())})
TWO_A_ROUND: Final = {"participation": {"count": 2}, "train": {"rounds": 32}}
SAMPLED = Scenario("sampled", {**JOB, **TWO_A_ROUND}, (*uniform(4), CLOUD_2), LONG, StarBook)
SAMPLED_TREE = replace(SIDEWAYS, name="sampled-tree", job={**SIDEWAYS.job, **TWO_A_ROUND})
UNEQUAL = Fleet(link=SLOW.link, node=NodeModel(op_overhead_s=1.0), cloud=NodeModel(op_overhead_s=0.1), spread=0.5)
BUFFERED = Scenario("buffered", read(JOBS / "buffered.yaml").root, (*uniform(4), CLOUD_2), UNEQUAL, BufferBook)
LEAN: Final = {"compression": {"up": {"ternary": 0.1}, "down": {"quantize": 4}}, "rounds": {"mode": "async", "buffer": 3, "max_staleness": 2}}
"""Two nodes that are away leave too few for a buffer."""
BUFFERED_CODED = replace(BUFFERED, name="buffered-coded", job={**BUFFERED.job, **LEAN}, book=CodedBufferBook)
FEDOPT: Final = {
    "method": {"name": "fedavg", "server_optimizer": "momentum", "beta1": 0.5},
    "participation": {"count": 3},
    "evaluation": {"where": "federated", "every": 3},
}
BUFFERED_SAMPLED = replace(BUFFERED, name="buffered-sampled", job={**BUFFERED.job, **FEDOPT})
BUFFERED_SAMPLED_CODED = replace(BUFFERED_CODED, name="buffered-sampled-coded", job={**BUFFERED_CODED.job, **FEDOPT})
CODED_TREE: Final[dict[str, Any]] = read(JOBS / "coded-tree.yaml").root
UPWARDS_CODED = replace(
    UPWARDS,
    name="upwards-coded",
    job=CODED_TREE,
    nodes=(*CAMPUS, *places([Group("fog", ["hub"], 2)]), CLOUD_2),
    fleet=replace(SITES, spread=0.5),
    book=CarryBook,
    kinds=(*UPWARDS.kinds, "lose_disk"),
)
SIDEWAYS_CODED = replace(
    SIDEWAYS,
    name="sideways-coded",
    job={**CODED_TREE, "method": {**TREE["method"], "mode": "d2d", "compressed": "upper", "period": [2]}},
    book=CarryBook,
)
TREE_AUTO = replace(UPWARDS, name="tree-auto", job={**CODED_TREE, "compression": {"up": "auto", "down": {"quantize": 8}}}, book=CarryBook)
LOSING: Final[tuple[Kind, ...]] = (*ON_NODES, *ON_FLEET, *("lose_disk",) * 6, *("drain",) * 2)
CODED_JOB: Final[dict[str, Any]] = read(JOBS / "coded.yaml").root
CODING = replace(UNEQUAL, node=NodeModel(op_overhead_s=0.4))
CODED = Scenario("coded", CODED_JOB, (*uniform(4), CLOUD_2), CODING, CodedBook, LOSING)
TWO_BITS_LATE: Final = {"compression": {"up": {"quantize": 2}}, "stragglers": {**CODED_JOB["stragglers"], "late": "accept", "late_rounds": 2}}
CODED_LATE = replace(CODED, name="coded-late", job={**CODED_JOB, **TWO_BITS_LATE})
CODED_SAMPLED = replace(CODED, name="coded-sampled", job={**JOB, **TWO_A_ROUND, "compression": {"up": {"tcs": 0.2}, "down": "union"}})
CODED_AUTO = replace(CODED, name="coded-auto", job={**CODED_JOB, "compression": {"up": "auto"}})
"""Nodes that miss rounds get the leanest codec and come back from it, so that most rounds have several."""
TWO_BLOCKS: Final = SchedulerModel(blocks=2, time_s=0.8, energy_j=0.0005, waterfall_db=3.0)
"""Far nodes miss the time, and the energy holds the power down. About every third update is garbled."""
SCHEDULING = Fleet(cell=CellModel(speed_m_s=20.0, latency_s=0.1, scheduler=TWO_BLOCKS), node=NodeModel(op_overhead_s=0.7, core_w=0.0))
SCHEDULED = Scenario("scheduled", {**JOB, "train": {"rounds": 24}}, (*uniform(4), CLOUD_2), SCHEDULING, GrantBook)
FADED = Fleet(cell=CellModel(latency_s=0.1, air=AirModel(cutoff=1.5)), node=NodeModel(op_overhead_s=0.7))
"""About half of the nodes are silent in a round, and sometimes all."""
OVER_AIR = Scenario("air", {**JOB, "train": {"rounds": 24, "dtype": "float64"}}, (*uniform(4), CLOUD_2), FADED, AirBook)
PERSONAL: Final = tuple(
    Scenario(name, read(JOBS / f"{name}.yaml").root, (*uniform(4), CLOUD_2), UNEQUAL, PersonalBook)
    for name in ("own-models", "own-heads", "adapting")
)
PERSONAL_BUFFERED: Final = tuple(
    replace(
        BUFFERED,
        name=f"buffered-{each.name}",
        job=each.job | BUFFERED.job | {"method": each.job["method"], "stragglers": {}},
        book=PersonalBufferBook,
    )
    for each in PERSONAL
)
DISTILLED = Scenario("distilled", read(JOBS / "distilled.yaml").root, (*uniform(4), CLOUD_2), CODING, OutputBook)
DISTILLED_REGRESSION = replace(DISTILLED, name="distilled-regression", job=read(JOBS / "distilled-regression.yaml").root)
RELATED = Scenario("related", read(JOBS / "related.yaml").root, (*uniform(4), CLOUD_2), UNEQUAL, DualBook, LOSING)
QUICK = Fleet(
    link=LinkModel(up_bytes_s=1e6, down_bytes_s=1e6, latency_s=0.02), node=NodeModel(op_overhead_s=0.08), cloud=NodeModel(op_overhead_s=0.04)
)
TEAMS: Final = tuple(
    Scenario(name, read(JOBS / f"{name}.yaml").root, (*uniform(4), CLOUD_2), QUICK, TeamBook, LOSING, slots=3)
    for name in ("team-summed", "team-mixed", "team-sharing")
)
LEARNER_JOB: Final[dict[str, Any]] = read(JOBS / "learner.yaml").root
LEARNER = Scenario("learner", LEARNER_JOB, (*uniform(4), CLOUD_2), SLOW, LearnerBook)
UNEVALUATED: Final = {**LEARNER_JOB, "evaluation": {"where": "none"}}
SPARSE: Final = {"compression": {"up": {"ternary": 0.1}, "down": {"quantize": 4}}}
ANY_TWO: Final = {**UNEVALUATED, "train": {"rounds": 30}, "rounds": {"mode": "async", "buffer": 2}}
IN_A_TREE: Final = {**UNEVALUATED, "method": {"name": "fog", "mode": "vertical"}, "nodes": TREE["nodes"]}
IN_BLOCKS: Final = {"method": {"name": "fog", "period": 2, **CLOSELY}, "train": {"rounds": 6}, "evaluation": {"by": "data_node", "every": 3}}
ON_A_RING: Final = {**UNEVALUATED, "method": {"name": "gossip", "consensus": RING["method"]["consensus"]}, "train": {"rounds": 8}}
TRACED: Final = {"strategy": {"import": "fog_lab.campaigns.oracles.traced_learner:TracedStrategy"}}
LEARNERS: Final = (
    LEARNER,
    replace(LEARNER, name="learner-sampled", job={**LEARNER_JOB, **TWO_A_ROUND, "evaluation": {"every": 8}, "aggregation": "median"}, fleet=LONG),
    replace(LEARNER, name="learner-coded", job={**UNEVALUATED, **SPARSE, "stragglers": CODED_JOB["stragglers"]}, fleet=CODING),
    replace(LEARNER, name="learner-buffered", job=ANY_TWO, fleet=UNEQUAL),
    replace(LEARNER, name="learner-buffered-coded", job={**ANY_TWO, **SPARSE}, fleet=UNEQUAL),
    replace(LEARNER, name="learner-buffered-federated", job={**ANY_TWO, **FEDOPT}, fleet=UNEQUAL),
    replace(UPWARDS, name="learner-tree", job=IN_A_TREE, book=LearnerBook),
    replace(UPWARDS, name="learner-tree-adam", job={**IN_A_TREE, "method": {**IN_A_TREE["method"], "server_optimizer": "adam"}}, book=LearnerBook),
    replace(
        UPWARDS_CODED,
        name="learner-tree-auto",
        job={**IN_A_TREE, "compression": {"up": "auto"}, "stragglers": {"quorum": 0.5}},
        book=LearnerBook,
        kinds=UPWARDS.kinds,
    ),
    replace(UPWARDS, name="learner-blocks", job={**IN_A_TREE, **IN_BLOCKS}, book=LearnerBook),
    replace(
        UPWARDS, name="learner-tree-coded", job={**IN_A_TREE, **SPARSE, "stragglers": {"quorum": 0.5}}, nodes=UPWARDS_CODED.nodes, book=LearnerBook
    ),
    replace(UPWARDS, name="learner-tree-federated", job={**IN_A_TREE, **SPARSE, **FEDERATED, "train": {"rounds": 4}}, book=LearnerBook),
    replace(LEARNER, name="learner-strategy", job={**LEARNER_JOB, **TRACED}),
    replace(LEARNER, name="learner-strategy-coded", job={**UNEVALUATED, **SPARSE, **TRACED, "stragglers": CODED_JOB["stragglers"]}, fleet=CODING),
    replace(UPWARDS, name="learner-strategy-tree", job={**IN_A_TREE, **TRACED}, book=LearnerBook),
    replace(LEARNER, name="learner-ring", job=ON_A_RING),
    replace(LEARNER, name="learner-ring-coded", job={**ON_A_RING, "compression": {"up": {"ternary": 0.1}}}),
    replace(LEARNER, name="learner-ring-federated", job={**ON_A_RING, "train": {"rounds": 3}, "evaluation": {"where": "federated"}}),
)
ANY_TWO_SITES: Final = {**UPWARDS.job, "train": {"rounds": 24}, "rounds": {"mode": "async", "buffer": 2, "server_lr": 0.8}}
ROOT_CODED: Final = {**IN_A_TREE["method"], "compressed": "root"}
LEARNING_SITES: Final = {**IN_A_TREE, "train": {"rounds": 16}, "rounds": ANY_TWO["rounds"]}
THREE_SITES = tuple(places([Group("thing", 3, 2), Group("edge", 3, 1)]))
ASYNC_SITES = replace(UPWARDS, name="sites", job=ANY_TWO_SITES, nodes=(*THREE_SITES, CLOUD_2), fleet=replace(SITES, spread=0.5), book=SiteBook)
SITES_FAMILY: Final = (
    ASYNC_SITES,
    replace(
        ASYNC_SITES,
        name="sites-blocks",
        job={**ANY_TWO_SITES, "method": IN_BLOCKS["method"], "train": {"rounds": 12}, "evaluation": {"where": "federated", "every": 4}},
        kinds=(*UPWARDS.kinds, "lose_disk"),
    ),
    replace(
        ASYNC_SITES,
        name="sites-coded",
        job={**ANY_TWO_SITES, "method": ROOT_CODED, "compression": {"up": {"topk": 0.1}}},
    ),
    replace(ASYNC_SITES, name="sites-learner", job=LEARNING_SITES, book=LearnerBook),
    replace(ASYNC_SITES, name="sites-learner-coded", job={**LEARNING_SITES, **SPARSE, "method": ROOT_CODED}, book=LearnerBook),
)
UNPAUSED: Final[tuple[Kind, ...]] = (*ON_NODES, "kill_coordinator", "restart_broker")
LOST_PAUSES: Final = tuple(
    replace(scenario, name=f"paused-{scenario.name}", kinds=UNPAUSED, loses_pause=True) for scenario in (STAR, UPWARDS, AROUND, JOINED, ASYNC_SITES)
)
LARGE_MODELS: Final = (
    *(replace(each, name=f"large-{each.name}", large=True) for each in (STAR, SAMPLED, UPWARDS)),
    *(replace(each, name=f"seldom-{each.name}", job={**each.job, "checkpoint": {"every_s": 20}}, large=True) for each in (STAR, UPWARDS, BUFFERED)),
)
MASKED: Final = {"privacy": {"secure_aggregation": True}}
BRISK = Fleet(
    link=LinkModel(up_bytes_s=1e5, down_bytes_s=1e5, latency_s=0.1),
    node=NodeModel(op_overhead_s=0.25),
    cloud=NodeModel(op_overhead_s=0.1),
    spread=0.3,
)
SECURE_STAR = Scenario("secure-star", JOB | MASKED, (*uniform(4), CLOUD_2), BRISK, PrivacyBook)
SECURE_TREE = replace(UPWARDS, name="secure-tree", job=TREE | MASKED | FEDERATED, book=PrivacyBook)
HURRIED: Final = {"stragglers": {"quorum": 0.6}, "method": FEDOPT["method"], "compression": {"down": {"quantize": 8}}, **FEDERATED}
SECURE: Final = (
    SECURE_STAR,
    replace(SECURE_STAR, name="secure-quorum", job=SECURE_STAR.job | HURRIED, nodes=(*uniform(7), CLOUD_2), slots=7),
    replace(SECURE_STAR, name="secure-few-evaluate", job=SECURE_STAR.job | HURRIED, nodes=(*uniform(7), CLOUD_2), slots=7, book=FewEvaluate),
    SECURE_TREE,
    replace(
        SECURE_TREE,
        name="secure-tree-coded",
        job=TREE | MASKED | SPARSE | {"method": {"name": "fog", "compressed": "upper"}, "stragglers": {"quorum": 0.5}},
    ),
)
NOISY: Final = {"privacy": {"dp": {"epsilon": 3}}}
PRIVATE_STAR = replace(SECURE_STAR, name="private-star", job=JOB | NOISY, fleet=LONG)
PRIVATE: Final = (
    PRIVATE_STAR,
    replace(PRIVATE_STAR, name="private-paused", kinds=UNPAUSED, loses_pause=True),
    replace(PRIVATE_STAR, name="private-seldom", job=PRIVATE_STAR.job | {"checkpoint": {"every_s": 20}}),
    replace(PRIVATE_STAR, name="private-evaluated", job=PRIVATE_STAR.job | {"evaluation": {"where": "federated"}}),
    replace(PRIVATE_STAR, name="private-nodes", job=JOB | {"privacy": {"dp": {"epsilon": 3, "unit": "node"}}}),
    replace(SECURE_TREE, name="private-tree", job=TREE | {"privacy": {**NOISY["privacy"], **MASKED["privacy"]}}),
)
DRIVING = Fleet(
    cell=CellModel(radius_m=150.0, speed_m_s=10.0, latency_s=0.1),
    d2d=SITES.d2d,
    mobility=MobilityModel(range_m=100.0, report_s=1.0),
    node=SITES.node,
    cloud=SITES.cloud,
)
RESTLESS: Final = {"topology": "auto", "placement": {"objective": "bytes", "margin": 0, "hold_s": 0}, "train": {"rounds": 16}}
"""The tree changes after most rounds, and the root often moves."""
REGROUPED = Scenario("regrouped", TREE | RESTLESS, (*uniform(6, "thing"), NodePlace("edge-1", "edge", "home"), CLOUD_2), DRIVING, TreeBook, slots=6)
NIMBLE = replace(DRIVING, node=QUICK.node, cloud=QUICK.cloud)
MOBILE: Final = (
    REGROUPED,
    replace(REGROUPED, name="regrouped-learner", job=IN_A_TREE | RESTLESS | FEDERATED, book=LearnerBook),
    replace(REGROUPED, name="regrouped-sideways", job=SIDEWAYS.job | RESTLESS | {"train": {"rounds": 10}}, fleet=NIMBLE),
    replace(REGROUPED, name="drifting-apart", job=SIDEWAYS.job | {"topology": {"layers": [{"size": 3}]}}, fleet=NIMBLE),
    replace(AROUND, name="drifting-peers", fleet=DRIVING),
    replace(MOVING, name="drifting-rows", fleet=DRIVING),
)
SCENARIOS: Final = (
    *(STAR, LATE, UPWARDS, SIDEWAYS, AROUND, JOINED, MOVING, MOVING_UP, SHARED, SAMPLED, SAMPLED_TREE),
    *(BUFFERED, BUFFERED_CODED, AROUND_CODED, AROUND_BRIEFLY, UPWARDS_CODED, SIDEWAYS_CODED, CODED, CODED_LATE, CODED_SAMPLED, CODED_AUTO),
    TREE_FEDERATED,
    *(BUFFERED_SAMPLED, BUFFERED_SAMPLED_CODED),
    TREE_AUTO,
    SCHEDULED,
    OVER_AIR,
    *STEP_BY_STEP,
    *PERSONAL,
    *PERSONAL_BUFFERED,
    DISTILLED,
    DISTILLED_REGRESSION,
    MOVING_SAMPLED,
    MOVING_CODED,
    RELATED,
    *TEAMS,
    *LEARNERS,
    *SITES_FAMILY,
    *LOST_PAUSES,
    *LARGE_MODELS,
    *SECURE,
    *PRIVATE,
    *MOBILE,
)
SERVICES: Final[dict[str, tuple[Callable[[int], Schedule], Callable[..., serving.ServingRun]]]] = {
    serving.NAME: (serving.serving_schedule, serving.ServingRun),
    split_serving.NAME: (split_serving.split_schedule, split_serving.SplitRun),
}
"""Name -> (the schedule of a seed, its run), of the jobs that serve."""
FAMILIES: Final[dict[str, tuple[Scenario | bad_links.LinkScenario, ...]]] = {
    "learners": LEARNERS,
    "paused": LOST_PAUSES,
    "sites": SITES_FAMILY,
    "large": LARGE_MODELS,
    "secure": SECURE,
    "private": PRIVATE,
    "mobile": MOBILE,
    "bad-links": tuple(bad_links.SCENARIOS.values()),
}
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
"""Scenarios in which a run that counted every update ends with the weights of the undisturbed run."""
BATCH: Final = 16


def play(seed: int, schedule: Schedule, scenario: Scenario = STAR, reference: bytes | None = None) -> tuple[Played, bytes]:
    """(what happened, the final weights). reference: the undisturbed run's weights."""
    usual = buffers.LARGE_BYTES
    buffers.LARGE_BYTES = 0 if scenario.large else usual
    try:
        return _play(seed, schedule, scenario, reference)
    finally:
        buffers.LARGE_BYTES = usual


def _play(seed: int, schedule: Schedule, scenario: Scenario, reference: bytes | None) -> tuple[Played, bytes]:
    books: list[Any] = []

    def backend(file: JobFile, slots: dict[str, int], roster_size: int) -> tuple[Backend, Costs]:
        books.append(scenario.book(file, slots, roster_size))
        if isinstance(books[-1], AirBook):
            books[-1].world = world
        if isinstance(books[-1], PrivacyBook):
            books[-1].watch(world)
        return books[-1], nominal_costs(file, 256)

    world = Simulation(scenario.nodes, scenario.fleet, backend, seed=seed, rules=LARGE_FLEET if seed % 4 else Rules(), sealed=scenario.sealed)
    for node, policies in scenario.rows.items():
        world.nodes[node].profile = replace(world.nodes[node].profile, rows=policies)
    name = world.submit(scenario.job)
    look = Inspector(world, name, scenario.max_bytes)
    if hasattr(scenario.book, "saved"):
        look.on_machine = lambda *save: books[-1].saved(*save)  # noqa: PLW0108 (the first worker opens the book)
    began = world.kernel.now
    world.inject(schedule)
    operator = LostPause(world, name, schedule, look.second) if scenario.loses_pause else None
    status = world.run(name, LIMIT_S, look.second) if operator is None else operator.run(LIMIT_S)
    weights = world.coordinator.results.get(name, b"")
    numbers, rounds = [record["round"] for record in status["history"]], scenario.job["train"]["rounds"]
    violations, whole = [*look.too_much.values(), *look.unsound.values(), *(operator.violations if operator else ())], False
    if _one_at_a_time(schedule):  # else both nodes with the newest Save may be away at once
        violations += look.taken_back.values()
    if status["state"] != "finished":
        violations += [text for book in books for text in book.violations]
        violations.append(f"{status['state']} after {LIMIT_S:g} s: {status['line']}")
    elif numbers != list(range(1, rounds + 1)):
        violations.append(f"closed rounds {numbers}")
    else:
        verdict: Verdict = books[-1].verify(status, weights, range(scenario.slots))
        violations, whole = [*violations, *verdict.violations], verdict.whole
        if scenario.name == LATE.name and not verdict.violations:
            violations += _lost(look.durable, verdict, schedule, began, world.kernel.now, status)
        if scenario.fleet.mobility is not None and scenario.job["method"]["name"] == "fog":
            violations += look.left_out(status["history"])
        settled = _over(schedule, began, world.kernel.now - BACK_S)
        if settled and (lost := {each["node"]: each["lack"] for each in status["own_models"] if each["lack"] not in (None, "untrained")}):
            violations.append(f"the result lacks personalised models, though all faults were over {BACK_S:g} s before the end: {lost}")
        if scenario.name == SHARED.name and settled:
            violations += books[-1].unshared(status, scenario.rows)
        if scenario.name == JOINED.name and status["history"][-1]["absent"] and settled:
            violations.append(f"sources {status['history'][-1]['absent']} take no part, though all faults were over {BACK_S:g} s before the end")
        if "rounds" in scenario.job and (absent := status["history"][-1]["absent"]) and _over(schedule, began, world.kernel.now - ON_ITS_WAY_S):
            violations.append(f"slots {absent} take no part, though all faults were over {ON_ITS_WAY_S:g} s before the end")
        if "participation" in scenario.job and "rounds" not in scenario.job:
            calm = status["history"] if look.all_live else status["history"][-1:] if settled else []
            violations += unlike_the_draw(job_from(scenario.job), scenario.slots, books[-1].trainings, calm)
            whole = look.all_live
        if isinstance(books[-1], GrantBook) and world.station is not None:
            violations += books[-1].against_grants(verdict, world.station.log, TWO_BLOCKS, calm=not schedule.faults)
        if isinstance(books[-1], PersonalBook) and look.all_live:
            violations += books[-1].unadapted(status)
        if whole and reference is not None and weights != reference and not _may_differ(scenario, books[-1], weights, reference):
            violations.append("every update was counted, and the weights differ from the undisturbed run's")
    for book in books:
        if isinstance(book, LearnerBook):
            book.close()
    story = look.story() if violations else ()
    outcome = Played(seed, scenario.name, tuple(schedule.faults), status["state"], status["line"], status["wall_s"], whole, tuple(violations), story)
    return replace(outcome, new_trees=max(0, len(look.trees) - 1)), weights


def _may_differ(scenario: Scenario, book: Any, weights: bytes, reference: bytes) -> bool:
    """Whether a run that counted every update may end with these weights in place of the undisturbed run's."""
    if scenario.name == "learner-tree":  # faults change the shape of the tree, and with it the rounding
        return bool(book.distance(weights, reference) <= 1e-5)
    return scenario.name not in REPEATABLE


def _over(schedule: Schedule, began: float, by: float) -> bool:
    """Whether all faults have ended by that time."""
    return all(began + fault.at + fault.seconds < by for fault in schedule.faults)


def _one_at_a_time(schedule: Schedule) -> bool:
    """No two nodes are away at the same time, nor just after each other."""
    spans = [(fault.at, fault.at + fault.seconds + ON_ITS_WAY_S, fault.node) for fault in schedule.faults]
    return not any(a[2] != b[2] and a[0] < b[1] and b[0] < a[1] for a in spans for b in spans)


def _lost(
    durable: dict[tuple[int, int], float], verdict: Verdict, schedule: Schedule, began: float, ended: float, status: dict[str, Any]
) -> list[str]:
    """Updates that were on a disk and are in no round, though there was time for them to come."""
    away = {fault.node for fault in schedule.faults if began + fault.at + fault.seconds + ON_ITS_WAY_S > ended}
    nodes = {task["slot"]: task["node"] for task in status["tasks"] if task["slot"] >= 0}
    return [
        f"the update of slot {slot} in round {number} was durable at {at - began:.1f} s and is in no round"
        for (slot, number), at in sorted(durable.items())
        if (slot, number) in verdict.trained - verdict.counted and at + ON_ITS_WAY_S < ended and nodes[slot] not in away and number <= status["round"]
    ]


def schedule_of(scenario: Scenario, seed: int, kinds: tuple[Kind, ...] = ()) -> Schedule:
    """One to four faults. They follow from the seed and this scenario alone, so a seed names the same schedule whatever other scenarios there are."""
    nodes = ["cloud-1", *(place.name for place in scenario.nodes)]
    drawn_by = seed + (zlib.crc32(scenario.name.encode()) << 32)
    faults = 1 + seed // 4 % 4  # seed % 4 chooses the coordinator's rules
    return random_schedule(drawn_by, nodes, horizon_s=30.0, faults=faults, longest_s=25.0, kinds=kinds or scenario.kinds, sites=scenario.sites)


def campaign(first: int, count: int, *, kinds: tuple[Kind, ...] = (), scenarios: tuple[Scenario, ...] = SCENARIOS) -> list[Played]:
    """`count` schedules: every scenario plays the seed `first`, then every one the next seed, and so on."""
    outcomes, references = [], dict[str, bytes]()
    for turn in range(count):
        scenario, seed = scenarios[turn % len(scenarios)], first + turn // len(scenarios)
        schedule = schedule_of(scenario, seed, kinds)
        try:
            if scenario.name in REPEATABLE and scenario.name not in references:
                references[scenario.name] = play(first, Schedule(), replace(scenario, loses_pause=False))[1]
            outcomes.append(play(seed, schedule, scenario, references.get(scenario.name))[0])
        except Exception as error:
            outcomes.append(_crashed(seed, scenario.name, schedule, error))
    return outcomes


def serving_campaign(first: int, count: int, name: str = serving.NAME, sealed: bool = False) -> list[Played]:
    """`count` seeded schedules against a job that serves."""
    outcomes, (draw, run) = [], SERVICES[name]
    for seed in range(first, first + count):
        schedule = draw(seed)
        try:
            outcomes.append(run(seed, schedule, sealed=sealed).play())
        except Exception as error:
            outcomes.append(_crashed(seed, name, schedule, error))
    return outcomes


def link_campaign(first: int, count: int, name: str, sealed: bool = False) -> list[Played]:
    """`count` seeded schedules of bad links against one of `bad_links.SCENARIOS`."""
    outcomes, scenario = [], bad_links.SCENARIOS[name]
    for seed in range(first, first + count):
        try:
            outcomes.append(bad_links.play(seed, scenario, bad_links.conditions_of(scenario, seed), sealed))
        except Exception as error:
            outcomes.append(_crashed(seed, name, Schedule(), error))
    return outcomes


def _crashed(seed: int, scenario: str, schedule: Schedule, error: Exception) -> Played:
    """A machine or host that raises would end its worker: the worst of violations, and no reason to stop."""
    where = traceback.extract_tb(error.__traceback__)[-1]
    found = f"{type(error).__name__}: {error} ({Path(where.filename).name}:{where.lineno})"
    return Played(seed, scenario, tuple(schedule.faults), "crashed", "", 0.0, False, (found,))


def _batch(name: str, first: int, count: int, sealed: bool) -> list[Played]:
    """What one process plays at a time."""
    if name in SERVICES:
        return serving_campaign(first, count, name, sealed)
    if name in bad_links.SCENARIOS:
        return link_campaign(first, count, name, sealed)
    return campaign(first, count, scenarios=tuple(replace(scenario, sealed=sealed) for scenario in SCENARIOS if scenario.name == name))


def _violation(outcome: Played, sealed: bool) -> str:
    return json.dumps(
        {
            "seed": outcome.seed,
            "scenario": outcome.scenario,
            "replay": f"--only {outcome.scenario} --first {outcome.seed} --schedules 1{' --sealed' * sealed}",
            "violations": outcome.violations,
            "line": outcome.line,
            "faults": [f"{fault.at:g} {fault.kind} {fault.node} {fault.seconds:g}" for fault in outcome.faults],
            "story": outcome.story,
        }
    )


def _summary(name: str, outcomes: list[Played]) -> str:
    faults, bad = sum(len(outcome.faults) for outcome in outcomes), sum(bool(outcome.violations) for outcome in outcomes)
    start = f"{name}: {len(outcomes)} schedules, {faults} faults, {bad} with violations"
    if name in SERVICES:
        return f"{start}; {sum(outcome.requests[0] for outcome in outcomes)} requests, {sum(outcome.requests[1] for outcome in outcomes)} answered"
    walls = sorted(outcome.wall_s for outcome in outcomes)
    return (
        f"{start}, {sum(outcome.whole for outcome in outcomes)} with every update in every round; "
        f"job time median {walls[len(walls) // 2]:.1f} s, worst {walls[-1]:.1f} s (simulated)"
    )


def main(arguments: list[str] | None = None) -> int:
    """Print one JSON line per violation as it is found, then a line per scenario; 1 if there was a violation."""
    names = [*(scenario.name for scenario in SCENARIOS), *SERVICES, *bad_links.SCENARIOS]
    parser = argparse.ArgumentParser(prog="fog_lab.campaigns.chaos", description=str(__doc__).splitlines()[0])
    parser.add_argument("--schedules", type=int, default=5000, help="number of schedules, shared equally by the scenarios")
    parser.add_argument("--first", type=int, default=0, help="seed of each scenario's first schedule")
    parser.add_argument("--only", choices=[*names, *FAMILIES], help="one kind of job, or a family of them")
    parser.add_argument("--sealed", action="store_true", help="all jobs are sealed")
    parser.add_argument("--processes", type=int, default=1, help="number of processes that play schedules at once")
    options = parser.parse_args(arguments)
    began = time.perf_counter()
    names = [scenario.name for scenario in FAMILIES[options.only]] if options.only in FAMILIES else [options.only] if options.only else names
    counts = {name: len(range(turn, options.schedules, len(names))) for turn, name in enumerate(names)}
    batches = [
        (name, options.first + done, min(BATCH, count - done), options.sealed)
        for done in range(0, max(counts.values()), BATCH)
        for name, count in counts.items()
        if done < count
    ]
    outcomes: dict[str, list[Played]] = {}
    with ProcessPoolExecutor(options.processes) if options.processes > 1 else nullcontext() as pool:
        for played in (pool.map if pool else map)(_batch, *zip(*batches, strict=True)) if batches else ():
            for outcome in played:
                outcomes.setdefault(outcome.scenario, []).append(outcome)
                if outcome.violations:
                    print(_violation(outcome, options.sealed), flush=True)  # noqa: T201
    for name, played in outcomes.items():
        print(_summary(name, played))  # noqa: T201
    bad = sum(bool(outcome.violations) for played in outcomes.values() for outcome in played)
    print(f"{sum(counts.values())} schedules: {bad} with violations; {time.perf_counter() - began:.0f} s real")  # noqa: T201
    return 1 if bad else 0


if __name__ == "__main__":
    sys.exit(main())
