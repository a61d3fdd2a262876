"""Federated multi-task learning: MOCHA (Smith et al. 2017, Algorithm 1). Messages, quorum and recovery are those of `fog_learning.protocols.star`.

| op              | inputs                          | numbers in                              | outputs                 | numbers out          |
|-----------------|---------------------------------|-----------------------------------------|-------------------------|----------------------|
| first_relation  |                                 | slots, coupling, ridge                  | weights, sums, relation |                      |
| own_calls       | sums, relation                  | coupling, ridge                         | 0, 1 … (calls)          |                      |
| ascend_duals    | weights (a call), own?          | slot, round, steps                      | weights (a sum), own    | examples, loss, gap  |
| rate_last_layer | weights (a call)                | slot                                    |                         | metrics, examples    |
| vet_sum         | add, like (a call)              | n                                       |                         |                      |
| take_sums       | sums, relation, like, addSLOT … | as first_relation, nSLOT, relate, clip? | sums, relation, result  |                      |
| called_model    | weights (a call)                |                                         | own                     |                      |

An update is a node's whole sum of duals, never a difference, and a call names the sum that the server has. So the models are those of feasible
duals whatever is lost or repeated (ADR 46).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.runtime.machine import Machine, Peer, RoundRecord
from fog_common.wire.control.pair_matrix import MOST_PAIRED
from fog_learning.core.costs.demands import STANDARD_BLOCKS, TRAIN, UPDATE_FLOPS, Demands, Phase, role_bytes, value_bytes
from fog_learning.core.costs.traffic import Count
from fog_learning.core.method import LOSS, RATING, Headline, Method, Role, ledger_of
from fog_learning.core.op import Arguments, Op, Work
from fog_learning.core.op_table import OPS
from fog_learning.core.round_settings import StarSettings
from fog_learning.job.ineffective_keys import refuse_idle
from fog_learning.job.sections import Evaluation, JobFile
from fog_learning.models import ModelSpec
from fog_learning.protocols.rounds.quorum_and_deadline import Closing
from fog_learning.protocols.rounds.sampling import ClientSampler
from fog_learning.protocols.rounds.strikes import Strikes
from fog_learning.protocols.star.messages import NoUpdate, RoundCall, Update
from fog_learning.protocols.star.trainer import TrainerOps
from fog_learning.research.fmtl.machines import MultiTaskServer, OwnCalls, SubproblemSolver
from fog_learning.research.fmtl.plan import MultiTaskPlan

SERVER_COPIES: Final = 10
"""Last layers that the server holds for each node: sums, updates, calls, and products in float64."""


def mixing_flops(parameters: int, slots: float) -> float:
    """Of one product of an (n, n) matrix with n models, and of solving for that matrix."""
    return slots * (UPDATE_FLOPS * parameters + 2.0 * slots * (parameters + slots))


def mixing(work: Work, numbers: Arguments) -> float:
    return mixing_flops(work.parameters, float(numbers["slots"]))


def taking(work: Work, numbers: Arguments) -> float:
    return UPDATE_FLOPS * work.parameters * float(numbers["slots"]) + 2.0 * float(numbers["relate"]) * mixing(work, numbers)


def demands(job: JobFile, plan: MultiTaskPlan, spec: ModelSpec, slots: int, test_examples: int) -> tuple[Demands, ...]:
    steps, layer = plan.local_steps, spec.facts()[-1].parameters
    size, chosen = float(layer * value_bytes(job)), None if job.participation is None else job.participation.among(slots)
    trainer = Phase("trainer", TRAIN * spec.flops * job.train.batch_size * steps, to="server", bytes=size, steps=steps / STANDARD_BLOCKS, saves=1)
    server = Phase("server", mixing_flops(layer, slots), (chosen or slots) + 2, to="trainer", bytes=2 * size, saves=1)
    memory = {
        "trainer": role_bytes(job, spec, 4, trains=True),
        "server": role_bytes(job, spec, 2 + SERVER_COPIES * slots * layer / spec.parameters, light=True),
    }
    return (Demands(title="", cycle=(trainer, server), steps=steps, chosen=chosen, waits_for=job.stragglers.quorum, memory=memory),)


def traffic(job: JobFile, plan: MultiTaskPlan, spec: ModelSpec, records: Sequence[RoundRecord], stored: int | None) -> Count | None:
    """The paper sends one layer each way."""
    layers = float(spec.facts()[-1].parameters * value_bytes(job) * sum(record.updates for record in records))
    return Count(plan.local_steps * len(records), 3 * layers, 2 * layers)


GAP: Final = Headline("gap", "duality gap of a row", better="less")
ON_ROWS: Final = "fog_learning.research.fmtl.ops.solver:"
PLAIN: Final = "fog_learning.research.fmtl.ops.relations:"


def build(job: JobFile, plan: MultiTaskPlan, peer: Peer) -> Machine:
    steps = StarSettings(local_steps=plan.local_steps)
    if peer.role == "trainer":
        ops = TrainerOps("ascend_duals", "rate_last_layer", keeps=True)
        return SubproblemSolver(plan=steps, slot=peer.slot, ops=ops, most_steps=plan.local_steps, work_s=plan.work_s)
    ledger, rules = ledger_of(job), job.averaging
    if job.evaluation.where == "none":  # The call that rates the result also brings each node its final model.
        ledger.evaluation = Evaluation(where="federated", every=job.train.rounds)
    return MultiTaskServer(
        plan=steps,
        settings=plan,
        ledger=ledger,
        closing=Closing(job.stragglers),
        rules=replace(rules, rule="clipped"),  # This rule keeps the updates until the round closes.
        clips=rules.rule == "clipped",
        strikes=Strikes(rules.strikes),
        trainers=OwnCalls(ClientSampler.of(job)),
    )


def check(job: JobFile, plan: MultiTaskPlan) -> None:
    if job.evaluation.where == "central":
        raise ConfigError("evaluation.where: method fmtl gives each node a personalised model; use federated or none")
    if (nodes := job.stated_slots) > MOST_PAIRED:
        raise ConfigError(f"nodes: method fmtl relates each pair of nodes, and takes at most {MOST_PAIRED}, not {nodes}; make several jobs")
    if job.train.rounds < 2 * plan.relate_every:
        raise ConfigError(f"method.relate_every: Ω is never learned in fewer than {2 * plan.relate_every} rounds; lower it, or raise train.rounds")
    if job.averaging.rule not in ("mean", "clipped"):
        raise ConfigError(f"aggregation: method fmtl keeps each node's update, and {job.averaging.rule} drops some; use clipped, or remove the key")
    if job.participation is not None and job.participation.rule.weighs:
        raise ConfigError(f"participation.by: {job.participation.by} scales updates, which method fmtl cannot; choose another rule")
    refuse_idle(job.stragglers, "stragglers", ("late",), "in method fmtl the work of a late node counts with its next update")
    refuse_idle(job.evaluation, "evaluation", ("keep_best", "keep_every"), "method fmtl keeps no models of earlier rounds")
    refuse_idle(job.train, "train", ("optimizer", "lr", "momentum", "weight_decay"), "dual ascent finds its own step sizes")


_NO_MEAN: Final = "has no common model and no mean of updates: each node's model follows from the duals of all"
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
        replace(OPS["train"], name="ascend_duals", function=f"{ON_ROWS}ascend_duals", trial=f"{ON_ROWS}try_ascend"),
        replace(OPS["evaluate_local"], name="rate_last_layer", function=f"{ON_ROWS}rate_last_layer"),
        Op(name="first_relation", function=f"{PLAIN}first_relation", family="train", engine="plain"),
        Op(name="own_calls", function=f"{PLAIN}own_calls", family="average", engine="plain", flops=mixing),
        Op(name="vet_sum", function=f"{PLAIN}vet_sum", family="average", engine="plain"),
        Op(name="take_sums", function=f"{PLAIN}take_sums", family="average", engine="plain", flops=taking),
        Op(name="called_model", function=f"{PLAIN}called_model", family="other", engine="plain"),
    ),
    root="server",
    build=build,
    sections=("data", "train", "participation", "stragglers", "aggregation", "evaluation"),
    headline=(RATING, LOSS, GAP),
    check=check,
    demands=demands,
    traffic=traffic,
    gives_model=False,
    own=lambda plan: "held",
    pairs="nodes that are alike (correlations of Ω⁻¹)",
    refuses={
        "learner": "keeps a dual variable for each example, and a Learner does not show its examples",
        "custom_module": "solves a convex problem in a model's last linear layer, and a custom module does not say that its output is such a layer",
        "server_optimizer": _NO_MEAN,
        "strategy": _NO_MEAN,
        "asynchrony": "bounds the nodes' joint step only if all begin at the same duals (method.work_s lets a slow node take fewer steps)",
        "compression": "makes the models from the exact sums of the nodes' duals, and a rounded sum belongs to no feasible duals",
    },
)
