"""Defines the method `fmtl`: federated multi-task learning with MOCHA (Smith et al. 2017, Algorithm 1).

Each node learns a personalised linear last layer by dual ascent. The server couples these models through a learned
matrix Ω, the relation. Messages, quorum and recovery are those of `fog_learning.protocols.star`.

In the table, a call is what the server sends one node: its model and its last sum of duals. `slots` is the number of
slots. `own` is what a node keeps for itself, and `?` marks an optional value. `rate_last_layer` evaluates. `vet_sum`
validates the update `add` over `n` examples against the shapes in `like`. With `relate`, `take_sums` also updates Ω.

| op | inputs | params in  | outputs | metrics out |
|---|---|---|---|---|
| first_relation | | slots, coupling, ridge | weights, sums, relation | |
| own_calls | sums, relation | coupling, ridge | 0, 1 … (calls) | |
| ascend_duals | weights (a call), own? | slot, round, steps | weights (a sum), own | examples, loss, gap |
| rate_last_layer | weights (a call) | slot | | metrics, examples |
| vet_sum | add, like (a call) | n | | |
| take_sums | sums, relation, like, addSLOT … | as first_relation, nSLOT, relate, clip? | sums, relation, result | |
| called_model | weights (a call) | | own | |

An update is a node's full sum of duals, never a difference, and a call includes the sum that the server has. The
models therefore belong to feasible duals, whichever messages are lost or repeated.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.runtime.machine import Machine, Peer, RoundRecord
from fog_common.wire.control.pair_matrix import MAX_PAIRED_SLOTS
from fog_learning.core.costs.demands import (
    BENCHMARK_MODEL_BLOCKS,
    ELEMENTWISE_FLOPS_PER_PARAMETER,
    TRAINING_STEP_COST,
    Phase,
    Requirements,
    role_memory_bytes,
    value_bytes,
)
from fog_learning.core.costs.traffic import TrafficEstimate
from fog_learning.core.method import EVALUATION_METRICS, LOSS, Method, PrimaryMetric, Role, round_log_of
from fog_learning.core.op import Arguments, Workload
from fog_learning.core.op_table import OPS, plain_op
from fog_learning.core.round_settings import StarSettings
from fog_learning.job.ineffective_keys import refuse_ineffective_keys
from fog_learning.job.sections import Evaluation, JobFile
from fog_learning.methods.fmtl.machines import MultiTaskServer, PersonalisedTrainerPool, SubproblemSolver
from fog_learning.methods.fmtl.plan import MultiTaskPlan
from fog_learning.models import ModelSpec
from fog_learning.protocols.rounds.quorum_and_deadline import RoundClosingPolicy
from fog_learning.protocols.rounds.sampling import ClientSampler
from fog_learning.protocols.rounds.strikes import StrikeCounter
from fog_learning.protocols.star.messages import NoUpdate, RoundCall, Update
from fog_learning.protocols.star.trainer import TrainerOps

SERVER_COPIES: Final = 10
"""The number of last layers that the server holds for each node: sums, updates, calls, and products in float64."""


def mixing_flops(parameters: int, slots: float) -> float:
    """Estimate the FLOPs of solving for a (slots, slots) matrix and multiplying it with the nodes' models."""
    return slots * (ELEMENTWISE_FLOPS_PER_PARAMETER * parameters + 2.0 * slots * (parameters + slots))


def calls_op_flops(workload: Workload, params: Arguments) -> float:
    return mixing_flops(workload.parameters, float(params["slots"]))


def take_sums_flops(workload: Workload, params: Arguments) -> float:
    storing_flops = ELEMENTWISE_FLOPS_PER_PARAMETER * workload.parameters * float(params["slots"])
    relation_flops = 2.0 * float(params["relate"]) * calls_op_flops(workload, params)
    return storing_flops + relation_flops


def requirements(
    job: JobFile, plan: MultiTaskPlan, spec: ModelSpec, slots: int, test_examples: int
) -> tuple[Requirements, ...]:
    """Estimate the FLOPs, bytes, checkpoints (`saves`) and memory of a round, by which the job is placed on nodes."""
    steps = plan.local_steps
    layer_parameters = spec.facts()[-1].parameters
    layer_bytes = float(layer_parameters * value_bytes(job))
    sample_size = job.sample_size(slots)
    trainer_phase = Phase(
        "trainer",
        TRAINING_STEP_COST * spec.flops * job.train.batch_size * steps,
        to="server",
        bytes=layer_bytes,
        # A step's overhead is measured on a benchmark model with this many layers, and only one layer trains here.
        steps=steps / BENCHMARK_MODEL_BLOCKS,
        saves=1,
    )
    server_phase = Phase(
        "server",
        mixing_flops(layer_parameters, slots),
        ops=(sample_size or slots) + 2,  # one check of each update, `take_sums` and `own_calls`
        to="trainer",
        bytes=2 * layer_bytes,
        saves=1,
    )
    server_model_copies = 2 + SERVER_COPIES * slots * layer_parameters / spec.parameters
    memory = {
        "trainer": role_memory_bytes(job, spec, copies=4, trains=True),
        "server": role_memory_bytes(job, spec, copies=server_model_copies, torch_free=True),
    }
    return (
        Requirements(
            title="",
            cycle=(trainer_phase, server_phase),
            steps=steps,
            chosen=sample_size,
            waits_for=job.stragglers.quorum,
            memory=memory,
        ),
    )


def traffic(
    job: JobFile, plan: MultiTaskPlan, spec: ModelSpec, records: Sequence[RoundRecord], stored_value_bytes: int | None
) -> TrafficEstimate | None:
    """Estimate the traffic of the recorded rounds: one layer up and two down. The paper sends one each way."""
    layer_bytes = float(spec.facts()[-1].parameters * value_bytes(job) * sum(record.updates for record in records))
    return TrafficEstimate(plan.local_steps * len(records), formula_bytes=3 * layer_bytes, paper_bytes=2 * layer_bytes)


DUALITY_GAP: Final = PrimaryMetric("gap", "duality gap of a row", better="less")
SOLVER_OPS_PREFIX: Final = "fog_learning.methods.fmtl.ops.solver:"


def build(job: JobFile, plan: MultiTaskPlan, peer: Peer) -> Machine:
    star_settings = StarSettings(local_steps=plan.local_steps)
    if peer.role == "trainer":
        # With `keeps`, the trainer keeps local state between rounds: its duals. `work_s` is how long it should
        # compute in a round.
        ops = TrainerOps("ascend_duals", "rate_last_layer", keeps=True)
        return SubproblemSolver(
            plan=star_settings, slot=peer.slot, ops=ops, max_steps=plan.local_steps, work_s=plan.work_s
        )
    round_log = round_log_of(job)
    aggregation = job.averaging
    if job.evaluation.where == "none":  # The final evaluation's call also brings each node its final model.
        round_log.evaluation = Evaluation(where="federated", every=job.train.rounds)
    return MultiTaskServer(
        plan=star_settings,
        settings=plan,
        round_log=round_log,
        closing_policy=RoundClosingPolicy(job.stragglers),
        aggregation=replace(aggregation, rule="clipped"),  # This rule keeps the updates until the round closes.
        clips_updates=aggregation.rule == "clipped",
        strikes=StrikeCounter(aggregation.strikes),  # excludes a node after this many refused updates
        trainers=PersonalisedTrainerPool(ClientSampler.from_job(job)),
    )


def check(job: JobFile, plan: MultiTaskPlan) -> None:
    if job.evaluation.where == "central":
        raise ConfigError("evaluation.where: method fmtl gives each node a personalised model; use federated or none")
    node_count = job.stated_data_node_count  # 0 if the job file leaves it open
    if node_count > MAX_PAIRED_SLOTS:
        raise ConfigError(
            f"nodes: method fmtl relates each pair of nodes, and takes at most {MAX_PAIRED_SLOTS}, "
            f"not {node_count}; make several jobs"
        )
    if job.train.rounds < 2 * plan.relate_every:
        raise ConfigError(
            f"method.relate_every: Ω is never learned in fewer than {2 * plan.relate_every} rounds; "
            "lower it, or raise train.rounds"
        )
    if job.averaging.rule not in ("mean", "clipped"):
        raise ConfigError(
            f"aggregation: method fmtl keeps each node's update, and {job.averaging.rule} drops some; "
            "use clipped, or remove the key"
        )
    if job.participation is not None and job.participation.rule.reweights_updates:
        raise ConfigError(
            f"participation.by: {job.participation.by} scales updates, which method fmtl cannot; choose another rule"
        )
    refuse_ineffective_keys(
        job.stragglers, "stragglers", ("late",), "in method fmtl the work of a late node counts with its next update"
    )
    refuse_ineffective_keys(
        job.evaluation, "evaluation", ("keep_best", "keep_every"), "method fmtl keeps no models of earlier rounds"
    )
    refuse_ineffective_keys(
        job.train, "train", ("optimizer", "lr", "momentum", "weight_decay"), "dual ascent finds its own step sizes"
    )


_NO_MEAN_REASON: Final = "has no common model and no mean of updates: each node's model follows from the duals of all"
METHOD = Method(
    name="fmtl",
    title="Federated multi-task learning (MOCHA)",
    source="Smith et al. 2017, Algorithm 1",
    plan=MultiTaskPlan,
    roles=(
        Role("server", MultiTaskServer, bound="free", light=True, stateful=True, talks_to=("trainer",)),
        Role("trainer", SubproblemSolver, bound="slot", talks_to=("server",)),
    ),
    messages=(RoundCall, Update, NoUpdate),
    ops=(
        replace(
            OPS["train"],
            name="ascend_duals",
            function=f"{SOLVER_OPS_PREFIX}ascend_duals",
            trial=f"{SOLVER_OPS_PREFIX}try_ascend",
        ),
        replace(OPS["evaluate_local"], name="rate_last_layer", function=f"{SOLVER_OPS_PREFIX}rate_last_layer"),
        plain_op("methods.fmtl.ops.relations:first_relation", "train"),
        plain_op("methods.fmtl.ops.relations:own_calls", "average", flops=calls_op_flops),
        plain_op("methods.fmtl.ops.relations:vet_sum", "average"),
        plain_op("methods.fmtl.ops.relations:take_sums", "average", flops=take_sums_flops),
        plain_op("methods.fmtl.ops.relations:called_model", "other"),
    ),
    root="server",
    build=build,
    sections=("data", "train", "participation", "stragglers", "aggregation", "evaluation"),
    headline=(EVALUATION_METRICS, LOSS, DUALITY_GAP),
    check=check,
    demands=requirements,
    traffic=traffic,
    gives_model=False,  # the result is not one global model
    own=lambda plan: "held",  # each trainer ends with a personalised model
    pairs="nodes that are alike (correlations of Ω⁻¹)",  # the title of the heat map of node pairs
    refuses={
        "learner": "keeps a dual variable for each example, and a Learner does not show its examples",
        "custom_module": (
            "solves a convex problem in a model's last linear layer, "
            "and a custom module does not say that its output is such a layer"
        ),
        "server_optimizer": _NO_MEAN_REASON,
        "strategy": _NO_MEAN_REASON,
        "asynchrony": (
            "bounds the nodes' joint step only if all begin at the same duals (method.work_s lets a slow "
            "node take fewer steps)"
        ),
        "compression": (
            "makes the models from the exact sums of the nodes' duals, and a rounded sum belongs to no feasible duals"
        ),
    },
)
