"""Decomposed training, FCDDT: the front of the model on the nodes that own data, the trunk on one node, usually in the cloud.

The paper's Algorithm 3 cannot be computed as written: the gradient of the local weights needs the local inputs, which never leave
the node. Two exact ways replace it: `cut_gradient` (the trunk returns dl/dz for each node's rows, the node finishes its own backward)
and `frozen_front` (the front does not learn, and no gradient comes back). One step, with p fronts, B_i rows each, N = sum B_i:

    trunk  -> fronts  Step      the front's weights, cast once
    front  -> trunk   Rows      z = front(x) and labels                                                up    B_i l_m
    trunk  -> front   Cut       dl/dz of its rows, l the mean over all N rows                          down  B_i l_m
    front  -> trunk   Local     its gradient of the front's weights                                    up    |w_local|
    trunk             sums, takes the optimiser step of the front, and casts the next Step             cast  |w_local|
    trunk             computes dl/dw of its own weights and steps them, while the fronts forward

This equals one step of the unsplit model on the union batch, for SGD, momentum and Adam. The trunk owns all weights and all optimiser
state: a front holds no state beyond a step, so it may die, return or move at any time, and a trunk that is restored from its checkpoint
casts the step again. If a front leaves before it has sent its gradient, the step is repeated without its rows.

The trunk takes large activations in up to four micro-batches of whole fronts, so that the first Cuts travel while it computes the others.
Each gets total = N, the examples{slot} that its fronts counted, and its share of the fronts, by which its FLOPs count.

sync_every = s > 1: each node takes s - 1 steps of its own between two syncs (Cut names the next step, dl/dz is scaled to the node's
own mean, N / B_i), then the weights are averaged by examples. This is not exact: fronts drift apart between syncs, and their optimiser
state begins anew after each; the trunk's steps stay the same. frozen_front: Step once, then Go; one step ahead is in flight, which is
exact because z does not depend on the trunk. u_shaped: the last `tail` blocks, the labels and the loss stay on the node (Rows
without labels, then Features down and Heads up before Cut); the tail's weights travel with the front's. straggler_rate = a: a step
goes on with the first ceil((1 - a) p) fronts; N counts their rows only. With `participation`, each round calls only the fronts that it
has drawn, and sends Step and Go to each of them in place of a broadcast.

The nodes with data are trusted: false rows of one, or values that are not finite, spoil the model or end the job. Each speaks for its own slot only.

A round is `round_steps` steps; at its end the trunk saves (label = round) and evaluates, or has the fronts do so (`evaluation`).
Inputs and outputs below are refs.

| op             | runs on | inputs                                  | numbers in                    | outputs                      | numbers out    |
|----------------|---------|-----------------------------------------|-------------------------------|------------------------------|----------------|
| split_init     | trunk   |                                         |                               | local, trunk                 |                |
| front_forward  | front   | local                                   | slot, step                    | rows (z, labels unless u_shaped), graph unless frozen | examples |
| trunk_step     | trunk   | trunk, rows{slot} ...                   | step, own, total?, share?     | cut{slot} ... unless frozen, grads | loss     |
| trunk_forward  | trunk   | trunk, rows{slot} ...                   | step                          | features{slot} ..., graph    |                |
| front_head     | front   | local, features                         | slot, step, total, own        | heads, tail                  | loss           |
| trunk_backward | trunk   | graph, heads{slot} ...                  | own, examples{slot} ...       | cut{slot} ..., grads         |                |
| front_backward | front   | graph, cut, tail?                       | slot, step                    | gradient                     |                |
| front_step     | front   | local, opt?, graph, cut, tail?          | slot, step                    | local, opt                   |                |
| split_apply    | trunk   | local, opt?, gradient{slot} ...         |                               | local, opt                   |                |
| trunk_gradients | trunk  | grads{index} ...                        | share                         | grads (their sum)            |                |
| trunk_update   | trunk   | trunk, grads{index} ..., opt?           | share                         | trunk, opt                   |                |
| split_mean     | trunk   | local{slot} ...                         | examples{slot} ...            | local                        |                |
| split_join     | trunk   | local, trunk                            | copy                          | weights (the whole model)    |                |
| evaluate       | trunk   | weights                                 | round                         |                              | metrics, loss, examples |
| front_evaluate | front   | local, features?, outputs?              | slot, batch                   | outputs, and rows until the end | at last metrics, loss, examples |
| trunk_evaluate | trunk   | trunk, rows                             |                               | features                     |                |

Ops read the job (model, cut, wire, optimiser). own = 1: gradients are scaled to each node's own mean. `loss` of front_head is the
sum over its rows divided by total. metrics: those of the job's loss, e.g. accuracy. graph, grads and tail live in one process between two ops; no checkpoint holds them.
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
from fog_learning.models import MODELS, placeholder_spec
from fog_learning.protocols.rounds.sampling import ClientSampler
from fog_learning.research.fcddt.costs import requirements, traffic
from fog_learning.research.fcddt.front import Front
from fog_learning.research.fcddt.messages import (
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
from fog_learning.research.fcddt.op_table import OPS
from fog_learning.research.fcddt.trunk import Trunk
from fog_learning.research.vertical.settings import SPLIT_MODEL_REFUSALS


def build(job: JobFile, plan: Plan, peer: Peer) -> Machine:
    if peer.role == "trunk":
        return Trunk(plan=plan, round_log=round_log_of(job), sampler=ClientSampler.from_job(job) or UNSET)
    return Front(plan=plan, slot=peer.slot)


def check(job: JobFile, plan: Plan) -> None:
    check_cut_codec(plan.wire, "method.wire")
    if plan.round_steps % plan.sync_every:
        raise ConfigError(
            f"method.sync_every must divide method.round_steps ({plan.round_steps}), got {plan.sync_every}"
        )
    if plan.is_front_frozen and plan.sync_every > 1:
        raise ConfigError("method.sync_every: a frozen front has nothing to sync; remove the key")
    if plan.is_front_frozen and plan.u_shaped:
        raise ConfigError(
            "method.u_shaped: the last blocks learn on the nodes, which frozen_front does not allow; set backward: cut_gradient"
        )
    if job.participation is not None and job.participation.rule.needs_measurements:
        raise ConfigError(
            f"participation.by: {job.participation.by} judges a node by its own update, but the fronts of fcddt take every step together, "
            "so that none has an update or a duration of its own; choose random or fair"
        )
    if job.participation is not None and job.participation.grants:
        raise ConfigError(
            "participation.grants: a grant is for one upload in a round, but the fronts of fcddt send in every step; remove the key"
        )
    built_in_model = MODELS.get(str(job.model.get("name")))
    if plan.cut == AUTO and built_in_model is None:
        raise ConfigError(
            "method.cut: auto needs a built-in model; name the last block of your module that runs on the nodes (`fogctl models show`)"
        )
    if built_in_model is not None:  # a custom module is cut on a node, by the preflight
        trunk_block_range(plan if plan.cut != AUTO else replace(plan, cut=1), placeholder_spec(job.model).block_names)


def ineffective_keys(job: JobFile, plan: Plan) -> Iterator[IneffectiveKeys]:
    if not plan.u_shaped:
        yield IneffectiveKeys("method", ("tail",), "the trunk has all blocks behind the cut", "set u_shaped: true")


def cut_points(plan: Plan, blocks: tuple[str, ...]) -> tuple[int, ...]:
    """(first block of the trunk, first block of the tail or the number of blocks). ConfigError for an impossible cut."""
    return trunk_block_range(plan, blocks)


def preflight(model: ModelFacts, plan: Plan) -> list[str]:
    trunk_block_range(plan, model.blocks)
    return []


METHOD = Method(
    name="fcddt",
    title="Decomposed training: front on the nodes, trunk in the cloud",
    source=(
        "Qian and Barzegaran 2021, A Decomposed Deep Training Solution for Fog Computing Platforms, Algorithms 1 to 3, with an exact backward pass"
    ),
    plan=Plan,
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
    root="trunk",
    build=build,
    sections=("data", "train", "participation", "evaluation"),
    headline=(EVALUATION_METRICS, LOSS),
    check=check,
    idle=ineffective_keys,
    preflight=preflight,
    demands=requirements,
    traffic=traffic,
    segments=Segments("cut", cut_points),
    refuses={
        **SPLIT_MODEL_REFUSALS,
        "robust_rule": "computes one gradient on the rows of all nodes together, so the trunk has no updates of nodes to compare",
    },
)
