"""Defines the method `network_aware` (Tu et al. 2020): federated averaging that moves examples to cheaper nodes.

The examples arrive during the job, and a round is divided into time intervals. A planner, one more participant beside
the server and the trainers, may decide on which node each example is processed. The rounds follow
`fog_learning.protocols.star`, the protocol of one server with many trainers, and the rows move as
`fog_learning.protocols.offload.movement.row_queue` describes.

The setting `theorem3` is the rule of the paper's Theorem 3: each example takes its cheapest option, whatever the
capacities of nodes and links.
"""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import asdict, replace

from fog_common.errors import ConfigError
from fog_common.runtime.machine import Machine, Peer
from fog_learning.compression import descriptor as compression
from fog_learning.core.method import EVALUATION_METRICS, LOSS, Method, Role
from fog_learning.core.round_settings import StarSettings
from fog_learning.features.compression import check_compression
from fog_learning.job.ineffective_keys import IneffectiveKeys, refuse_ineffective_keys
from fog_learning.job.sections import JobFile
from fog_learning.methods.network_aware.machines import OffloadingServer, OffloadingTrainer
from fog_learning.protocols.evaluator import descriptor as evaluator
from fog_learning.protocols.offload.movement.descriptor import (
    COST_METRIC,
    MESSAGES,
    OPS,
    Movement,
    PlanningMethod,
    check_movement,
    example_limit,
)
from fog_learning.protocols.offload.movement.lost_rows import LostTrainers
from fog_learning.protocols.offload.movement.planner import FlowPlanner
from fog_learning.protocols.star import descriptor as star
from fog_learning.protocols.star.server import Server
from fog_learning.protocols.star.trainer import Trainer


class Plan(StarSettings, kw_only=True):
    """The inherited key `local_steps` sets the number of time intervals in a round."""

    movement: PlanningMethod | Movement = "optimal"
    """How the job decides whether an example is processed where it arrives, moved to another node, or discarded. Give
    `none`, `theorem3` or `optimal`, or a section that has one of these as `way`, along with its parameters.
    """

    @property
    def row_movement(self) -> Movement:
        return Movement.from_setting(self.movement)


def build(job: JobFile, plan: Plan, peer: Peer) -> Machine:
    """Build the state machine for a peer's role. `plan.initial_local_steps` is the number of intervals in a round."""
    if peer.role == "planner":
        return plan.row_movement.build_planner(plan.initial_local_steps)
    machine = star.build(job, plan, peer)
    if isinstance(machine, Server):
        # `strikes` counts each trainer's refused updates.
        machine.strikes.example_limit = example_limit(job)
        # `LostTrainers` tracks the trainers that the server has given up on.
        return OffloadingServer(**asdict(machine), lost_trainers=LostTrainers())
    if isinstance(machine, Trainer):
        return OffloadingTrainer(
            **asdict(machine),
            queue=plan.row_movement.build_row_queue(peer.slot, plan.initial_local_steps, job.train.rounds),
        )
    return machine


def planner_count(job: JobFile, plan: Plan) -> int:
    return plan.row_movement.planner_count


def check(job: JobFile, plan: Plan) -> None:
    check_compression(job)
    star.check(job, plan)
    refuse_ineffective_keys(plan, "method", ("layers", "prox_mu"), "moved examples train the whole model")
    check_movement(job, plan.row_movement)
    if job.participation is not None and job.participation.rule.reweights_updates:
        raise ConfigError(
            f"participation.by: {job.participation.by} scales an update up for the rounds that its node skips, but in "
            "method network_aware the examples of those rounds wait and are in the update already; choose another rule"
        )
    # With `grants`, the scheduler of a radio cell decides which nodes may upload in a round.
    if job.participation is not None and job.participation.grants:
        raise ConfigError(
            "participation.grants: method network_aware processes each example once, so an update that the link "
            "garbles would lose its examples; remove the key, or simulate a cell without a scheduler"
        )


def ineffective_keys(job: JobFile, plan: Plan) -> Iterator[IneffectiveKeys]:
    yield from plan.idle_optimizer_keys()
    yield from plan.row_movement.ineffective_keys()


METHOD = Method(
    name="network_aware",
    title="Network-aware learning: examples move to where training costs least",
    source="Tu et al. 2020, Network-Aware Optimization of Distributed Learning for Fog Computing",
    plan=Plan,
    roles=(
        replace(star.SERVER, machine=OffloadingServer),
        Role("trainer", OffloadingTrainer, bound="slot", talks_to=("server", "trainer", "planner")),
        Role("planner", FlowPlanner, bound="free", light=True, count=planner_count, talks_to=("trainer",)),
        evaluator.role("server"),
    ),
    messages=(*star.MESSAGES, *MESSAGES, *star.COMPRESSION_MESSAGES),
    ops=(*star.OPS, *OPS, *compression.OPS),
    root="server",
    build=build,
    sections=("data", "train", "participation", "stragglers", "aggregation", "evaluation", "compression"),
    rows=("arrive",),  # supports the job key `data.arrive`
    headline=(EVALUATION_METRICS, LOSS, COST_METRIC),
    check=check,
    idle=ineffective_keys,
    refuses={
        "learner": "moves single examples between nodes, and a Learner does not show its examples",
        "asynchrony": (
            "plans which node processes an example in which interval, so all nodes must count the same intervals"
        ),
        "anomalies": "trains only on examples with labels",
    },
).with_inferred_support()
