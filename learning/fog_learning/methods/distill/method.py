"""Federated distillation: nodes keep their models, which may differ, and exchange outputs.

fd: Jeong et al. 2018, "Communication-efficient on-device machine learning", Algorithm 1. fedmd: Li and Wang 2019, "FedMD", with probabilities in
place of class scores. dsfl: Itahara et al. 2021, "Distillation-based semi-supervised federated learning", section III.

The protocol is that of `fog_learning.protocols.star`. A call brings a consensus in place of weights, and an update holds outputs (`ops.outputs`):

| op                   | inputs               | numbers in                      | outputs      | numbers out             |
|----------------------|----------------------|---------------------------------|--------------|-------------------------|
| first_consensus      |                      |                                 | weights      |                         |
| digest               | weights, own?        | slot, rows, digest_steps        | own          |                         |
| evaluate(_local)     | weights              | slot                            |              | metrics, loss, examples |
| revisit              | model, weights, own? | slot, round, steps, rows, gamma | weights, own | examples, loss          |
| add_outputs          | sum?, add            | slot, rows                      | sum          |                         |
| next_consensus       | sum, before          | rows, temperature               | weights      |                         |

A node's model of round r is the one that has digested the consensus of round r. It is rated with the next call, and the last one is its result.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from msgspec import UNSET, Struct
from msgspec.structs import asdict, replace

from fog_common.errors import ConfigError
from fog_common.runtime.machine import Machine, Peer
from fog_learning.core.method import LOSS, RATING, Method, OwnKind, Role
from fog_learning.core.op import counted_steps
from fog_learning.core.op_table import OPS, Op, rows
from fog_learning.core.round_settings import StarSettings
from fog_learning.job.checks import refuse_idle
from fog_learning.job.idle import Idle
from fog_learning.job.sections import JobFile
from fog_learning.methods.distill import costs
from fog_learning.methods.distill.plan import DistillPlan
from fog_learning.methods.distill.server import ConsensusServer
from fog_learning.methods.distill.student import Student
from fog_learning.protocols.star import descriptor as star
from fog_learning.protocols.star.messages import NoUpdate, RoundCall, Update
from fog_learning.protocols.star.trainer_ops import TrainerOps

_OPS: Final = (
    *(
        Op(name=name, function=f"fog_learning.methods.distill.ops.consensus:{name}", family="average", engine="plain", flops=costs.consensus_flops)
        for name in ("first_consensus", "add_outputs", "next_consensus")
    ),
    Op(name="digest", function="fog_learning.methods.distill.ops.student:digest", family="train", flops=costs.digest_flops, steps=costs.digest_steps),
    Op(
        name="revisit",
        function="fog_learning.methods.distill.ops.student:revisit",
        trial="fog_learning.methods.distill.ops.student:try_revisit",
        family="train",
        flops=costs.revisit_flops,
        steps=counted_steps,
    ),
    replace(OPS["evaluate"], tells="rating"),
    *rows("evaluate_local", "grant"),
)


def build(job: JobFile, plan: Struct, peer: Peer) -> Machine:
    """To the star every rating is federated, since it comes from the nodes."""
    assert isinstance(plan, DistillPlan)
    where, turn_rows = job.evaluation.where, plan.turn_rows(job)
    starred = job if where == "none" else replace(job, evaluation=replace(job.evaluation, where="federated"))
    numbers: dict[str, Any] = {"rows": turn_rows, "gamma": plan.gamma, "digest_steps": 0 if plan.per_label else plan.distill_steps}
    ops = TrainerOps("revisit", "evaluate" if where == "central" else "evaluate_local", numbers, keeps=True)
    fields = asdict(star.build(starred, StarSettings(local_steps=plan.local_steps), peer, ops))
    if peer.role == "server":
        return ConsensusServer(**fields, rows=turn_rows, temperature=plan.temperature if plan.variant == "dsfl" else 0.0)
    return Student(**fields)


def check(job: JobFile, plan: Struct) -> None:
    assert isinstance(plan, DistillPlan)
    _check_variant(job, plan)
    if job.regression:
        raise ConfigError("loss: distill exchanges class probabilities, but mse is for regression; choose another method")
    if not job.averaging.streams:
        raise ConfigError(f"aggregation: distill takes the mean of outputs, each between 0 and 1; {job.averaging.rule} compares models, so use mean")
    if job.stragglers.late == "accept":
        raise ConfigError("stragglers.late: outputs belong to their round; set late: drop, and a late node still keeps what it has learned")
    if job.participation is not None and job.participation.rule.weighs:
        raise ConfigError(f"participation.by: {job.participation.by} scales changes of weights, and distill sends none; choose another rule")
    refuse_idle(job.evaluation, "evaluation", ("keep_best", "keep_every"), "distill has no common model to keep")
    if job.data.local and job.evaluation.where == "central":
        raise ConfigError("evaluation.where: nodes that own their data (data.local: true) have no common test part; use federated or none")


def _check_variant(job: JobFile, plan: DistillPlan) -> None:
    for unread in idle(job, plan):
        refuse_idle(plan, "method", unread.keys, unread.why)
    if plan.per_label:
        refuse_idle(job.data, "data", ("public",), "only method.variant: fedmd or dsfl reads it")
        return
    if job.data.public is UNSET:
        example = "{name: DATA_SET, rows: 1000}" if job.data.local else "{rows: 1000}"
        raise ConfigError(f"data.public: variant {plan.variant} needs rows that all nodes have; set `data: {{public: {example}}}`, or variant: fd")


def idle(job: JobFile, plan: Struct) -> Iterator[Idle]:
    assert isinstance(plan, DistillPlan)
    if plan.variant != "dsfl":
        yield Idle("method", ("temperature",), f"only variant: dsfl reads it, this is {plan.variant}")
    if plan.per_label:
        yield Idle("method", ("public_per_round", "distill_steps"), "only the variants fedmd and dsfl read it")
    else:
        yield Idle("method", ("gamma",), f"only variant: fd reads it, this is {plan.variant}")


def own(plan: Struct) -> OwnKind:
    return "derived"


METHOD = Method(
    name="distill",
    title="Federated distillation (FD, FedMD, DS-FL)",
    source="Jeong et al. 2018, Algorithm 1; Li and Wang 2019; Itahara et al. 2021",
    plan=DistillPlan,
    roles=(replace(star.SERVER, machine=ConsensusServer, talks_to=("trainer",)), Role("trainer", Student, bound="slot", talks_to=("server",))),
    messages=(RoundCall, Update, NoUpdate),
    ops=_OPS,
    root="server",
    build=build,
    sections=("data", "train", "participation", "stragglers", "aggregation", "evaluation"),
    rows=("public",),
    headline=(RATING, LOSS),
    check=check,
    idle=idle,
    demands=costs.demands,
    traffic=costs.traffic,
    gives_model=False,
    own=own,
    models_differ=True,
    rates_at_slots=True,
)
