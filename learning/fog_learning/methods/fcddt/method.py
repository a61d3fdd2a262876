"""Defines the method `fcddt`: Fog Computing-based Decomposed Deep Training (Qian and Barzegaran 2021).

It is a form of split learning. The model, a sequence of blocks of layers, is cut into a front and a trunk. The front
runs on each node that has data, and such a node is known by its slot, the number of its part of the training data. The
trunk runs on one node, usually in the cloud. This file checks a job's `method` section (parsed as a `Plan`), and lists
the method's roles, its messages and its ops, the tensor computations that front and trunk request by name.

The paper's Algorithm 3 cannot be computed as written, because the gradient of the front's weights needs the inputs,
which never leave their node. Two exact variants replace it. With `cut_gradient`, the trunk returns dl/dz for each
node's rows, and the node finishes its backward pass. With `frozen_front`, the front does not learn, and no gradient
comes back.

This is one step with p fronts. Front i has a batch of B_i rows (examples), and N is their sum. z are the activations
at the cut, l_m values for each row. l is the loss, and |w_local| the number of the front's weights:

    trunk -> fronts  StepCall          the front's weights                       broadcast  |w_local|
    front -> trunk   FrontActivations  z = front(x), and the labels              up         B_i l_m
    trunk -> front   CutGradient       dl/dz, where l is the mean over N rows    down       B_i l_m
    front -> trunk   FrontUpdate       its gradient of the front's weights       up         |w_local|
    trunk            sums these, steps the front's weights, and broadcasts the next StepCall
    trunk            computes dl/dw of its own weights and steps them, while the fronts run forward

This equals one step of the uncut model on the union of the batches, for SGD, momentum and Adam. The trunk owns all
weights and all optimiser state. A front holds no state beyond a step, so it may die, return or move at any time, and
a trunk that is restored from its checkpoint broadcasts the step again. If a front leaves before it has sent its
gradient, the step is repeated without its rows.

The trunk divides large activations into up to four micro-batches of whole fronts, so that the first gradients travel
while it computes the others. The op for one micro-batch gets `total` = N, each of its fronts' B_i as `examples{slot}`,
and `share`, the fraction of the fronts that it covers, from which its FLOPs are estimated.

These settings change the step:
- With `sync_every` = s > 1, each node takes s - 1 local steps between two syncs, and the weights are then averaged
  by examples. CutGradient names the next step, and dl/dz is scaled by N / B_i to the node's local mean. This is not
  exact, because the fronts drift apart between syncs and their optimiser state is reset after each. The trunk's
  steps stay the same.
- With `frozen_front`, StepCall is sent once and ContinueSteps after that. The fronts run one step ahead, which is
  exact because z does not depend on the trunk.
- With `u_shaped`, the last `tail` blocks, the labels and the loss stay on the node. TrunkOutputs goes down and
  TailGradient comes up before CutGradient. The tail's weights travel with the front's.
- With `straggler_rate` = a, a step continues with the first ceil((1 - a) p) fronts, and N counts only their rows.
- With `participation`, a round calls only the fronts that it has sampled, one by one instead of by broadcast.

The nodes with data are trusted: false rows or non-finite values from one of them spoil the model or end the job.
Each node can send only for its own slot.

A round is `round_steps` steps. At its end the trunk saves a checkpoint labelled with the round, and evaluates the
model or has the fronts do so (see `evaluation`).

In the table, inputs and outputs are tensors, params are scalars, and `?` marks an optional one. `local` is the front's
weights, `opt` the optimiser state, and `graph` a forward pass's autograd graph. `rows` is a front's activations and
labels, and `cut` is dl/dz. `features` is the trunk's output, and `heads` the gradient of the loss with respect to it.

| op | runs on | inputs | params in  | outputs | metrics out |
|---|---|---|---|---|---|
| split_init | trunk | | | local, trunk | whole_batch? |
| front_forward | front | local | slot, step | rows, graph unless frozen | examples |
| trunk_step | trunk | trunk, rows{slot} ... | step, own, total?, share? | cut{slot} ... unless frozen, grads | loss |
| trunk_forward | trunk | trunk, rows{slot} ... | step | features{slot} ..., graph | |
| front_head | front | local, features | slot, step, total, own | heads, tail | loss |
| trunk_backward | trunk | graph, heads{slot} ... | own, examples{slot} ... | cut{slot} ..., grads | |
| front_backward | front | graph, cut, tail? | slot, step | gradient | |
| front_step | front | local, opt?, graph, cut, tail? | slot, step | local, opt | |
| split_apply | trunk | local, opt?, gradient{slot} ... | | local, opt | |
| trunk_gradients | trunk | grads{index} ... | share | grads (their sum) | |
| trunk_update | trunk | trunk, grads{index} ..., opt? | share | trunk, opt | |
| split_mean | trunk | local{slot} ... | examples{slot} ... | local | |
| split_join | trunk | local, trunk | copy | weights (the whole model) | |
| evaluate | trunk | weights | round | | metrics, loss, examples |
| front_evaluate | front | local, features?, outputs? | slot, batch | outputs, rows? | at last metrics, loss, examples |
| trunk_evaluate | trunk | trunk, rows | | features | |

The ops read the model, cut, codec and optimiser from the job. With `own` = 1, gradients are scaled to each node's
local mean. The `loss` of front_head is the sum over its rows divided by `total`. "metrics" are those of the job's
loss, such as accuracy. graph, grads and tail live in one process between two ops, and no checkpoint holds them. Without
`copy`, the output of split_join shares memory with its inputs.
"""

from __future__ import annotations

from collections.abc import Iterator

from msgspec import UNSET
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.runtime.machine import Machine, Peer
from fog_learning.core.costs.cut_codecs import check_cut_codec
from fog_learning.core.method import AUTO, EVALUATION_METRICS, LOSS, Method, ModelFacts, Role, Segments, round_log_of
from fog_learning.job.ineffective_keys import IneffectiveKeys
from fog_learning.job.sections import JobFile
from fog_learning.methods.fcddt.costs import requirements, traffic
from fog_learning.methods.fcddt.front import Front
from fog_learning.methods.fcddt.messages import (
    ContinueSteps,
    CutGradient,
    FrontActivations,
    FrontEvaluationRequest,
    FrontEvaluationResult,
    FrontStepFailed,
    FrontUpdate,
    HeldOutActivations,
    HeldOutOutputs,
    Plan,
    StepCall,
    TailGradient,
    TrunkOutputs,
    trunk_block_range,
)
from fog_learning.methods.fcddt.op_table import OPS
from fog_learning.methods.fcddt.trunk import Trunk
from fog_learning.methods.vertical.settings import SPLIT_MODEL_REFUSALS
from fog_learning.models import MODELS, placeholder_spec
from fog_learning.protocols.rounds.sampling import ClientSampler


def build(job: JobFile, plan: Plan, peer: Peer) -> Machine:
    """Return the event handler that plays the role of `peer`, one participant of the job."""
    if peer.role == "trunk":
        return Trunk(plan=plan, round_log=round_log_of(job), sampler=ClientSampler.from_job(job) or UNSET)
    return Front(plan=plan, slot=peer.slot)


def check(job: JobFile, plan: Plan) -> None:
    check_cut_codec(plan.wire, "method.wire")  # the codec for the activations and their gradients
    if plan.round_steps % plan.sync_every:
        raise ConfigError(
            f"method.sync_every must divide method.round_steps ({plan.round_steps}), got {plan.sync_every}"
        )
    if plan.is_front_frozen and plan.sync_every > 1:
        raise ConfigError("method.sync_every: a frozen front has nothing to sync; remove the key")
    if plan.is_front_frozen and plan.u_shaped:
        raise ConfigError(
            "method.u_shaped: the last blocks learn on the nodes, which frozen_front does not allow; "
            "set backward: cut_gradient"
        )
    if job.participation is not None and job.participation.rule.needs_measurements:
        raise ConfigError(
            f"participation.by: {job.participation.by} judges a node by its own update, but the fronts of fcddt take "
            "every step together, so that none has an update or a duration of its own; choose random or fair"
        )
    # With `grants`, the scheduler of a radio cell decides which of the sampled nodes may send.
    if job.participation is not None and job.participation.grants:
        raise ConfigError(
            "participation.grants: a grant is for one upload in a round, "
            "but the fronts of fcddt send in every step; remove the key"
        )
    built_in_model = MODELS.get(str(job.model.get("name")))
    if plan.cut == AUTO and built_in_model is None:
        raise ConfigError(
            "method.cut: auto needs a built-in model; "
            "name the last block of your module that runs on the nodes (`fogctl architectures show`)"
        )
    if built_in_model is not None:  # a custom module's blocks are known only on a node, where `preflight` checks them
        # The names of the blocks do not depend on the data, so a spec for a placeholder input will do.
        plan_with_cut = replace(plan, cut=1) if plan.cut == AUTO else plan
        trunk_block_range(plan_with_cut, placeholder_spec(job.model).block_names)


def ineffective_keys(job: JobFile, plan: Plan) -> Iterator[IneffectiveKeys]:
    if not plan.u_shaped:
        yield IneffectiveKeys("method", ("tail",), "the trunk has all blocks behind the cut", "set u_shaped: true")


def cut_points(plan: Plan, blocks: tuple[str, ...]) -> tuple[int, ...]:
    """Return the first block of the trunk and the first block after it. Raise ConfigError for an impossible cut."""
    return trunk_block_range(plan, blocks)


def blocks_trained_on_nodes(plan: Plan, blocks: tuple[str, ...]) -> list[int]:
    trunk_start, trunk_end = trunk_block_range(plan, blocks)
    return [] if plan.is_front_frozen else [*range(trunk_start), *range(trunk_end, len(blocks))]


def preflight(model: ModelFacts, plan: Plan) -> list[str]:
    """Check the cut against the model as a node has built it, before the job starts. Raise ConfigError if it fails."""
    trunk_block_range(plan, model.blocks)
    return []


METHOD = Method(
    name="fcddt",
    title="Decomposed training: front on the nodes, trunk in the cloud",
    source=(
        "Qian and Barzegaran 2021, A Decomposed Deep Training Solution for Fog Computing Platforms, "
        "Algorithms 1 to 3, with an exact backward pass"
    ),
    plan=Plan,
    # A "slot" role runs on every node with data, and a "free" role wherever the coordinator places it.
    # `insight` marks a role that sees other nodes' activations or labels, and `casts_to` lists whom it broadcasts to.
    # The checkpoints of a `stateful` role are replicated to another node.
    roles=(
        Role("front", Front, bound="slot", talks_to=("trunk",)),
        Role("trunk", Trunk, bound="free", stateful=True, insight=True, talks_to=("front",), casts_to=("front",)),
    ),
    messages=(
        StepCall,
        ContinueSteps,
        FrontActivations,
        TrunkOutputs,
        TailGradient,
        CutGradient,
        FrontUpdate,
        FrontStepFailed,
        FrontEvaluationRequest,
        HeldOutActivations,
        HeldOutOutputs,
        FrontEvaluationResult,
    ),
    ops=OPS,
    root="trunk",  # the role whose checkpoints make a round final
    build=build,
    sections=("data", "train", "participation", "evaluation"),
    headline=(EVALUATION_METRICS, LOSS),  # the primary metrics, which users follow
    check=check,
    idle=ineffective_keys,  # finds keys of the job file that have no effect
    preflight=preflight,
    demands=requirements,
    traffic=traffic,
    segments=Segments("cut", cut_points, partial_batches=blocks_trained_on_nodes),
    # Each unsupported feature has a reason, which completes a sentence that begins with "method fcddt".
    refuses={
        **SPLIT_MODEL_REFUSALS,
        "robust_rule": (
            "computes one gradient on the rows of all nodes together, so the trunk has no updates of nodes to compare"
        ),
    },
)
