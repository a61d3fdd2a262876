"""Defines the method `fcddt`: Fog Computing-based Decomposed Deep Training (Qian and Barzegaran 2021).

A model's blocks are cut into a front on each node with data, a trunk, and any number of stages. The paper's Algorithm 3
cannot be computed as written, because the gradient of the front's weights needs the inputs, which never leave their
node. So the trunk returns the gradient at the cut, and the node finishes its backward pass. This is one step:

    trunk -> fronts   StepCall          the front's weights
    trunk -> stages   Loan              the weights that a stage shares with another part, if any
    for each micro-batch, several of which are under way at once (`Plan.window`):
        front -> trunk    FrontActivations  those of one piece of its batch, and the labels
        stage -> next     Forward           the activations of all fronts' pieces; the trunk is the first to send
        trunk -> last     Backward          the labels
        stage -> before   Backward          the gradient of its input, and the loss
        trunk -> front    CutGradient       the gradient of its piece
    stage -> trunk    Loan              the gradient of the shared weights
    front -> trunk    FrontUpdate       the gradient of the front's weights
    trunk -> stages   Commit            each part takes one optimiser step

Each label that counts has the same weight in the loss, so this equals one step of the uncut model on the union of the
batches. A front holds no state beyond a step, so it may die, return or move at any time. If it leaves before it has
sent its gradient, the step is repeated without its rows.

These settings change the step:
- With `sync_every` = s > 1, each node takes s - 1 local steps between two syncs, on the mean loss over its own batch.
  The weights are then averaged by examples, and the fronts' optimiser state is reset.
- The only front of a chain takes local steps for a whole round, and keeps its optimiser state, which is exact.
- With `frozen_front`, no gradient comes back. StepCall is sent once and ContinueSteps after that, and the fronts run
  one step ahead.
- With `u_shaped`, the last `tail` blocks, the labels and the loss stay on the node. The last stage's outputs go through
  the trunk to the fronts (TrunkOutputs), and their gradient comes back the same way (TailGradient).
- With `straggler_rate` = a, a step continues with the first ceil((1 - a) p) of p fronts.
- With `participation`, a round calls only the fronts that it has sampled, one by one instead of by broadcast.

The nodes with data are trusted: false rows or non-finite values from one of them spoil the model or end the job.
Each node can send only for its own slot.
"""

from __future__ import annotations

from collections.abc import Iterator

from msgspec import UNSET, Struct
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.runtime.machine import Machine, Peer
from fog_learning.core.costs.cut_codecs import check_cut_codec
from fog_learning.core.method import AUTO, EVALUATION_METRICS, LOSS, Method, ModelFacts, Role, Segments, round_log_of
from fog_learning.job.ineffective_keys import IneffectiveKeys
from fog_learning.job.sections import JobFile
from fog_learning.methods.fcddt import messages
from fog_learning.methods.fcddt.chain import Chain
from fog_learning.methods.fcddt.costs import CutCosts, requirements, traffic
from fog_learning.methods.fcddt.front import Front
from fog_learning.methods.fcddt.op_table import OPS
from fog_learning.methods.fcddt.plan import Plan, cut_points
from fog_learning.methods.fcddt.stage import Stage
from fog_learning.methods.fcddt.trunk import Trunk
from fog_learning.methods.vertical.settings import SPLIT_MODEL_REFUSALS
from fog_learning.models import MODELS, placeholder_spec
from fog_learning.protocols.rounds.sampling import ClientSampler


def build(job: JobFile, plan: Plan, peer: Peer) -> Machine:
    if peer.role == "trunk":
        sampler, chain = (
            ClientSampler.from_job(job) or UNSET,
            Chain(plan.stage_tasks, anchors=() if job.checkpoint is UNSET else None),
        )
        return Trunk(plan=plan, round_log=round_log_of(job), sampler=sampler, chain=chain)
    if peer.role == "stage":
        return Stage(plan=plan, part=2 + plan.stage_tasks.index(peer.task))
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
    if str(job.model.get("name")) in MODELS:  # a custom module's blocks are known only on a node, in `preflight`
        # The names of the blocks do not depend on the data, so a spec for a placeholder input will do.
        cut_points(replace(plan, cut=1) if plan.cut == AUTO else plan, placeholder_spec(job.model).block_names)


def ineffective_keys(job: JobFile, plan: Plan) -> Iterator[IneffectiveKeys]:
    if not plan.u_shaped:
        yield IneffectiveKeys("method", ("tail",), "the trunk has all blocks behind the cut", "set u_shaped: true")


def preflight(model: ModelFacts, plan: Plan) -> list[str]:
    """Check the cut against the model as a node has built it, before the job starts. Raise ConfigError if it fails."""
    cut_points(plan, model.blocks)
    return []


METHOD: Method = Method(
    name="fcddt",
    title="Decomposed training: front on the nodes, trunk in the cloud",
    source=(
        "Qian and Barzegaran 2021, A Decomposed Deep Training Solution for Fog Computing Platforms, "
        "Algorithms 1 to 3, with an exact backward pass"
    ),
    plan=Plan,
    roles=(
        Role("front", Front, bound="slot", talks_to=("trunk",)),
        Role("trunk", Trunk, bound="free", stateful=True, insight=True, talks_to=("front",), casts_to=("front",)),
    ),
    messages=tuple(each for each in vars(messages).values() if isinstance(each, type) and Struct in each.__bases__),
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
    segments=Segments("cut", cut_points, costs=CutCosts),
    variant=lambda job: CHAIN if isinstance(cut := job.method.get("cut"), list | tuple) or cut == AUTO else None,
    refuses={
        **SPLIT_MODEL_REFUSALS,
        "robust_rule": (
            "computes one gradient on the rows of all nodes together, so the trunk has no updates of nodes to compare"
        ),
    },
)

CHAIN: Method = replace(
    METHOD,
    roles=(
        METHOD.role("front"),
        replace(METHOD.role("trunk"), talks_to=("front", "stage")),
        Role(
            "stage",
            Stage,
            bound="free",
            count=lambda job, plan: len(plan.stage_tasks),
            stateful=True,
            insight=True,
            talks_to=("trunk", "stage"),
        ),
    ),
    lockstep=True,
    rates_at_slots=True,
)
"""The descriptor of a job whose `cut` is a list, or `auto` and so may become one."""
