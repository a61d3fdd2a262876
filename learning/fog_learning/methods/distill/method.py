"""Federated distillation: the nodes keep their models, which may differ, and exchange outputs instead of weights.

The variants are:
- `fd`: Jeong et al. 2018, "Communication-efficient on-device machine learning", Algorithm 1.
- `fedmd`: Li and Wang 2019, "FedMD", with probabilities instead of class scores.
- `dsfl`: Itahara et al. 2021, "Distillation-based semi-supervised federated learning", section III.

The protocol is the star of `fog_learning.protocols.star`: one server opens each round by sending the trainers a call.
But an update holds a node's outputs, and a call brings their combination, the consensus. As in FedMD, a node first
"digests" the consensus by training on it, and then "revisits" its local data. Public examples are those that all nodes
have.

The star protocol names what travels `weights`, so in the table that is a consensus or a node's outputs. `own` is the
node's personalised model, `before` the previous consensus, `add` an update, and `rows` the number of public examples in
a round. `?` marks an optional value.

| op | inputs | params in  | outputs | metrics out |
|---|---|---|---|---|
| first_consensus | | | weights | |
| digest | weights, own? | slot, rows, digest_steps | own | |
| evaluate(_local) | weights | slot | | metrics, loss, examples |
| revisit | model, weights, own? | slot, round, steps, rows, gamma | weights, own | examples, loss |
| add_outputs | sum?, add | slot, rows, regression? | sum | |
| next_consensus | before, sum or add0… | rows, temperature, rule? … | weights | |

A node's model of round r is the one that has digested the consensus of round r. It is evaluated with the next call,
and the last one is the node's result.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Final, Literal

from msgspec import UNSET
from msgspec.structs import asdict, replace

from fog_common.errors import ConfigError
from fog_common.runtime.machine import Machine, Peer, RoundRecord
from fog_common.wire.types import StrictStruct
from fog_learning.core.costs.demands import (
    BENCHMARK_MODEL_BLOCKS,
    ELEMENTWISE_FLOPS_PER_PARAMETER,
    TRAINING_STEP_COST,
    Phase,
    Requirements,
    role_memory_bytes,
    value_bytes,
)
from fog_learning.core.costs.traffic import TrafficEstimate as Traffic
from fog_learning.core.method import EVALUATION_METRICS, LOSS, Method, Role
from fog_learning.core.op import Arguments, Workload, robust_rule_flops, steps_from_params
from fog_learning.core.op_table import OPS, op_from_function, ops_named, plain_op
from fog_learning.core.round_settings import StarSettings
from fog_learning.job.ineffective_keys import IneffectiveKeys, refuse_ineffective_keys
from fog_learning.job.sections import Count, JobFile, NonNegative, Positive
from fog_learning.methods.distill.machines import ConsensusServer, Student
from fog_learning.models import ModelSpec
from fog_learning.protocols.star import descriptor as star
from fog_learning.protocols.star.messages import NoUpdate, RoundCall, Update
from fog_learning.protocols.star.trainer import MAX_UNDO_ROUNDS, TrainerOps


class DistillPlan(StrictStruct, kw_only=True):
    variant: Literal["fd", "fedmd", "dsfl"] = "fd"
    """With `fd`, the nodes exchange their mean output for each label. With `fedmd`, they exchange their outputs on
    examples from `data.public`, and learn from the mean. `dsfl` is like `fedmd`, but sharpens the mean with
    `temperature`. A regression needs `fedmd`.
    """
    local_steps: Count = 10
    """The number of optimiser steps that a node takes on its own data in each round."""
    gamma: NonNegative = 1.0
    """For `fd`, the weight of the other nodes' mean output in the loss. With 0, each node trains alone."""
    public_per_round: Count = 500
    """For `fedmd` and `dsfl`, the number of public examples that are drawn for each round. It can be at most
    `data.public.rows`.
    """
    distill_steps: Count = 10
    """For `fedmd` and `dsfl`, the number of optimiser steps on the public examples in each round."""
    temperature: Positive = 0.1
    """For `dsfl`, the nodes learn from `softmax(mean / temperature)`. A lower value gives sharper targets."""

    @property
    def per_label(self) -> bool:
        """Whether the nodes send a mean output for each label, in which case the job has no public examples."""
        return self.variant == "fd"

    def public_rows_per_round(self, job: JobFile) -> int:
        """Return the number of public examples in a round, or 0 if the job has none."""
        return 0 if job.data.public is UNSET else min(self.public_per_round, job.data.public.rows)


def digest_steps(params: Arguments) -> float:
    return float(params["digest_steps"])


def digest_flops(workload: Workload, params: Arguments) -> float:
    return (
        TRAINING_STEP_COST * workload.batch * digest_steps(params)
        + ELEMENTWISE_FLOPS_PER_PARAMETER * workload.parameters
    )


def revisit_flops(workload: Workload, params: Arguments) -> float:
    """Estimate the FLOPs of `revisit`: its training steps, and the forward passes that compute the outputs.

    With outputs per label, the node is assumed to have as many examples as its steps use.
    """
    steps = steps_from_params(params)
    predicted_examples = float(params["rows"]) or steps * workload.batch_size
    return TRAINING_STEP_COST * workload.batch * steps + workload.forward * predicted_examples


def consensus_flops(workload: Workload, params: Arguments) -> float:
    """Estimate the FLOPs of a consensus op, assuming 100 outputs in a row, and 10 rows if they are per label."""
    return ELEMENTWISE_FLOPS_PER_PARAMETER * 100 * float(params.get("rows") or 10)


def outputs_bytes(job: JobFile, plan: DistillPlan, spec: ModelSpec) -> int:
    """Return the size of an update, which is also that of a consensus."""
    return (plan.public_rows_per_round(job) or spec.classes) * spec.classes * value_bytes(job)


def requirements(
    job: JobFile, plan: DistillPlan, spec: ModelSpec, slots: int, test_examples: int
) -> tuple[Requirements, ...]:
    """Return the compute, traffic and memory that the job needs with `slots` trainers, for the choice of its nodes.

    A round is one cycle of two phases, in each of which one side computes and then sends. The result has one entry,
    because there is only one way to run the job.
    """
    batch = job.train.batch_size
    message_bytes = outputs_bytes(job, plan, spec)
    steps = plan.local_steps + (0 if plan.per_label else plan.distill_steps)
    evaluated_examples = test_examples / job.evaluation.every if job.evaluation.where == "central" else 0.0
    step_flops = TRAINING_STEP_COST * spec.flops * batch + ELEMENTWISE_FLOPS_PER_PARAMETER * spec.parameters
    predicted_examples = plan.public_rows_per_round(job) or steps * batch
    flops = step_flops * steps + spec.flops * (predicted_examples + evaluated_examples)
    sample_size = job.sample_size(slots)
    updates = sample_size or slots
    trainer_phase = Phase(
        "trainer",
        flops,
        ops=2,
        to="server",
        bytes=message_bytes,
        # A step's overhead grows with the model's blocks of layers, of which `facts()` has one entry each. It is
        # counted in steps of the model that nodes use as their benchmark.
        steps=steps * (len(spec.facts()) + 1) / BENCHMARK_MODEL_BLOCKS,
        saves=1,
    )
    held_updates = 0 if job.averaging.sums_updates_on_arrival else updates  # a median, say, needs all updates at once
    value_count = message_bytes // value_bytes(job)
    rule_flops = robust_rule_flops(value_count, held_updates, job.averaging.rule) if held_updates else 0.0
    aggregation_flops = ELEMENTWISE_FLOPS_PER_PARAMETER * value_count * updates + rule_flops
    server_phase = Phase(
        "server",
        aggregation_flops,
        ops=updates + 1,
        to="trainer",
        bytes=message_bytes,
        cast=sample_size is None,
        saves=1,
    )
    # `copies` counts the full models in memory. The server holds none, but only arrays of the size of a message.
    memory = {
        # A trainer also keeps its models of the last rounds, in case the server calls one of those rounds again.
        "trainer": role_memory_bytes(job, spec, copies=6 + MAX_UNDO_ROUNDS, trains=True),
        "server": role_memory_bytes(job, spec, copies=0, torch_free=True) + (8 + 3 * held_updates) * message_bytes,
    }
    return (
        Requirements(
            title="",
            cycle=(trainer_phase, server_phase),
            steps=steps,
            chosen=sample_size,  # None if all trainers take part
            waits_for=job.stragglers.quorum,  # a fraction of those that take part
            memory=memory,
        ),
    )


def traffic(
    job: JobFile, plan: DistillPlan, spec: ModelSpec, records: Sequence[RoundRecord], stored_value_bytes: int | None
) -> Traffic:
    """Estimate the traffic of the recorded rounds.

    `formula_bytes` is what this implementation should send. `paper_bytes` follows the papers, which count an update and
    a consensus for each node.
    """
    message_bytes = outputs_bytes(job, plan, spec)
    updates = sum(record.updates for record in records)
    # Sampled nodes get the consensus one by one. Otherwise it is broadcast once in each round.
    consensus_messages = updates if job.participation else len(records)
    return Traffic(
        steps=plan.local_steps * len(records),
        formula_bytes=message_bytes * (updates + consensus_messages),
        paper_bytes=2.0 * message_bytes * updates,
    )


_OPS: Final = (
    *(
        plain_op(f"methods.distill.ops.consensus:{name}", "average", flops=consensus_flops)
        for name in ("first_consensus", "add_outputs", "next_consensus")
    ),
    op_from_function("methods.distill.ops.student:digest", "train", flops=digest_flops, steps=digest_steps),
    op_from_function(
        "methods.distill.ops.student:revisit",
        "train",
        dry_run="try_revisit",
        flops=revisit_flops,
        steps=steps_from_params,
    ),
    # Here the nodes run `evaluate`, so it is marked as revealing evaluation results, which a node may withhold.
    replace(OPS["evaluate"], tells="rating"),
    # If the nodes share a radio channel, the server runs `grant` to learn which of them may send in a round.
    *ops_named("evaluate_local", "grant"),
)


def build(job: JobFile, plan: DistillPlan, peer: Peer) -> Machine:
    """Build the state machine for the server or trainer that `peer` describes.

    The star treats any evaluation as federated, because the nodes run it.
    """
    where = job.evaluation.where
    public_rows = plan.public_rows_per_round(job)
    star_job = job if where == "none" else replace(job, evaluation=replace(job.evaluation, where="federated"))
    params: dict[str, Any] = {
        "rows": public_rows,
        "gamma": plan.gamma,
        "digest_steps": 0 if plan.per_label else plan.distill_steps,
    }
    # `keeps` says that the training op returns a local state, which is the node's model.
    ops = TrainerOps("revisit", "evaluate" if where == "central" else "evaluate_local", params, keeps=True)
    fields = asdict(star.build(star_job, StarSettings(local_steps=plan.local_steps), peer, ops))
    if peer.role == "server":
        temperature = plan.temperature if plan.variant == "dsfl" else 0.0
        return ConsensusServer(
            **fields, public_rows=public_rows, temperature=temperature, regression=job.regression or UNSET
        )
    return Student(**fields)


def check(job: JobFile, plan: DistillPlan) -> None:
    if job.regression and plan.variant != "fedmd":
        variant_behaviour = "averages outputs for each class" if plan.per_label else "sharpens class probabilities"
        raise ConfigError(
            f"method.variant: {plan.variant} {variant_behaviour}, and a regression (loss: "
            "mse) has no classes; set variant: fedmd"
        )
    _check_variant(job, plan)
    if job.averaging.rule == "clipped":
        raise ConfigError(
            "aggregation: clipped limits the distance from the round's weights, "
            "and method distill has no common weights; use median or trimmed_mean"
        )
    if plan.per_label and not job.averaging.sums_updates_on_arrival:
        raise ConfigError(
            "aggregation: with variant fd each node takes its own outputs out of the sum of all, "
            f"which {job.averaging.rule} does not form; use mean, or variant: fedmd"
        )
    if job.stragglers.late == "accept":
        raise ConfigError(
            "stragglers.late: outputs belong to their round; set late: "
            "drop, and a late node still keeps what it has learned"
        )
    if job.participation is not None and job.participation.rule.reweights_updates:
        raise ConfigError(
            f"participation.by: {job.participation.by} scales changes of weights, "
            "and distill sends none; choose another rule"
        )
    refuse_ineffective_keys(
        job.evaluation, "evaluation", ("keep_best", "keep_every"), "distill has no common model to keep"
    )
    if job.data.local and job.evaluation.where == "central":
        raise ConfigError(
            "evaluation.where: nodes that own their data (data.local: true) have no common test part; "
            "use federated or none"
        )


def _check_variant(job: JobFile, plan: DistillPlan) -> None:
    for ineffective in ineffective_keys(job, plan):
        refuse_ineffective_keys(plan, "method", ineffective.keys, ineffective.why)
    if plan.per_label:
        refuse_ineffective_keys(job.data, "data", ("public",), "only method.variant: fedmd or dsfl reads it")
        return
    if job.data.public is UNSET:
        example = "{name: DATA_SET, rows: 1000}" if job.data.local else "{rows: 1000}"
        raise ConfigError(
            f"data.public: variant {plan.variant} needs rows that all nodes have; set `data: {{public: "
            f"{example}}}`, or variant: fd"
        )


def ineffective_keys(job: JobFile, plan: DistillPlan) -> Iterator[IneffectiveKeys]:
    """Yield the keys of the job file that have no effect with this variant, each with the reason."""
    if plan.variant != "dsfl":
        yield IneffectiveKeys("method", ("temperature",), f"only variant: dsfl reads it, this is {plan.variant}")
    if plan.per_label:
        yield IneffectiveKeys(
            "method", ("public_per_round", "distill_steps"), "only the variants fedmd and dsfl read it"
        )
    else:
        yield IneffectiveKeys("method", ("gamma",), f"only variant: fd reads it, this is {plan.variant}")


_NO_COMMON_MODEL_REASON: Final = (
    "has no common model that a server could step: each round's consensus replaces the one before"
)
METHOD = Method(
    name="distill",
    title="Federated distillation (FD, FedMD, DS-FL)",
    source="Jeong et al. 2018, Algorithm 1; Li and Wang 2019; Itahara et al. 2021",
    plan=DistillPlan,
    roles=(
        replace(star.SERVER, machine=ConsensusServer, talks_to=("trainer",)),
        Role("trainer", Student, bound="slot", talks_to=("server",)),  # one on the node of each slot
    ),
    messages=(RoundCall, Update, NoUpdate),
    ops=_OPS,
    root="server",
    build=build,
    sections=("data", "train", "participation", "stragglers", "aggregation", "evaluation"),
    rows=("public",),  # it reads the examples in `data.public`
    headline=(EVALUATION_METRICS, LOSS),
    check=check,
    idle=ineffective_keys,
    demands=requirements,
    traffic=traffic,
    gives_model=False,  # the job ends without a common model
    own=lambda plan: "derived",  # each node derives its personalised model from the last consensus
    models_differ=True,
    rates_at_slots=True,  # even central evaluation runs on the nodes with data
    refuses={
        "learner": (
            "needs a model's outputs on public examples and trains it towards other outputs, "
            "and a Learner offers neither"
        ),
        "server_optimizer": _NO_COMMON_MODEL_REASON,
        "strategy": _NO_COMMON_MODEL_REASON,
        "asynchrony": (
            "averages outputs on the examples of one round, "
            "and a stale update holds those on other examples or of an older consensus"
        ),
        "compression": "sends outputs, which are no change of a common model that a codec could encode",
    },
)
