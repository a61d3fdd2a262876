"""The settings, checks and roles that the two methods of vertical federated learning share.

These are `fpl` (flexible parallel learning, Malandrino and Chiasserini 2021) and `split` (Vepakomma et al. 2018). The
junction joins the branches' outputs, in `fpl` through a learned junction layer, and runs the shared blocks that follow.
Each block in `stages` starts a segment, which takes over from there on another node.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from msgspec import UNSET, UnsetType, to_builtins

from fog_common.compat.backports import Self
from fog_common.config import unknown_name_message
from fog_common.errors import ConfigError
from fog_common.runtime.machine import Machine, Peer
from fog_common.wire.types import StrictStruct
from fog_learning.core.costs.cut_codecs import CutCodec, check_cut_codec
from fog_learning.core.method import AUTO, ModelFacts, Role, round_log_of
from fog_learning.job.ineffective_keys import IneffectiveKeys
from fog_learning.job.sections import BlockName, Count, JobFile, Positive
from fog_learning.job.views import describe_shape_mismatch
from fog_learning.methods.vertical.junction import JunctionTask
from fog_learning.methods.vertical.members import JUNCTION, SegmentTask, ViewSource
from fog_learning.methods.vertical.messages import (
    Backward,
    BeginStep,
    Forward,
    LabelReport,
    MeanBranch,
    MemberStepFailed,
    Parameters,
    RollbackRequest,
)
from fog_learning.methods.vertical.step_schedule import StepSchedule
from fog_learning.models import MODELS, ModelSpec, Shape, placeholder_spec
from fog_learning.models.sources import JointSpec, branch_spec, source_input_shape

MESSAGES = (RollbackRequest, LabelReport, BeginStep, Forward, Backward, Parameters, MeanBranch, MemberStepFailed)

_ONE_OPTIMIZER_REASON = (
    "takes each step with the one optimiser of `train`, and makes no updates of nodes that a server could combine"
)
SPLIT_MODEL_REFUSALS = {
    "learner": (
        "passes activations and gradients between the parts of a model, "
        "and a Learner offers only whole rounds of training"
    ),
    "server_optimizer": _ONE_OPTIMIZER_REASON,
    "strategy": _ONE_OPTIMIZER_REASON,
    "asynchrony": (
        "needs the forward and backward pass of all parts on the same weights, "
        "so that a stale part has no valid gradient"
    ),
    "compression": (
        "sends activations and gradients, "
        "which are no changes of a common model (method.wire compresses the activations)"
    ),
}
"""The reason why a method that cuts the model does not support each of these features.

Each completes a sentence that begins with "method NAME".
"""
REFUSALS = {
    **SPLIT_MODEL_REFUSALS,
    "robust_rule": (
        "gets different features from each source, which are no estimates of one value that a rule could compare"
    ),
    "sampling": (
        "joins the features of all sources for each example, "
        "so that leaving one out changes the model's input and not its sample"
    ),
}


class SourceRules(StrictStruct):
    """How the job treats sources that do not answer, and how often it measures their contributions."""

    wait_s: Positive = 30.0
    """How many seconds a step waits for a source. After that, the source's features count as 0 until it returns."""
    forget_after: Count | None = None
    """Removes a source's part of the junction layer once the source has been absent for this many steps. If it is left
    out, the part is never removed.
    """
    worth_every: Count = 10
    """The number of evaluated rounds between measurements of each source's contribution, for which the model is
    evaluated without each source in turn. The last round is always measured.
    """


class JointSettings(StrictStruct, kw_only=True):
    """Keys of the `method` section."""

    stages: list[BlockName] = []
    """Splits the shared part of the model further. Each listed block starts a new segment, which runs on a separate
    node.
    """
    round_steps: Count = 20
    """The number of steps in a round. The model is evaluated at the end of a round."""
    save_every: Count | None = None
    """The number of steps between checkpoints, which must be a multiple of `round_steps`. After a crash, up to twice
    this many steps are repeated. If it is left out, a checkpoint is written after every round.
    """
    sources: SourceRules = SourceRules()
    """What happens when a source does not answer, and how often the sources' contributions are measured."""
    labels: str = ""
    """Where the labels come from. Give the name of a source (a key of `data.views`, or `source-SLOT`), or `junction`
    for the data set on the junction's node. If it is left out, every source sends its labels, and they must agree.
    """
    wire: CutCodec = "float32"
    """The codec for features and their gradients. `float32` sends them exactly, in the job's `train.dtype`. `float16`,
    `int8` and codecs such as `{quantize: 4}` or `{topk: 0.1}` send fewer bytes, but lose precision.
    """
    blocks: tuple[str, ...] | UnsetType = UNSET
    """Do not set this yourself. An upgrade records here the blocks by which a running job has cut a custom module."""

    @property
    def first_shared_block(self) -> int | str:
        """The first shared block as the job gives it: a name, a number from 0, -1 for the last block, or `auto`."""
        raise TypeError(f"{type(self).__name__} does not define first_shared_block")

    @property
    def first_shared_block_key(self) -> str:
        """The job key that sets the first shared block."""
        raise TypeError(f"{type(self).__name__} does not define first_shared_block_key")

    def with_first_shared_block(self, block: int) -> Self:
        """Return the same settings with this first shared block."""
        raise TypeError(f"{type(self).__name__} does not define with_first_shared_block")

    def cut_setting(self) -> dict[str, Any]:
        """Return the key of the `method` section that holds the first shared block, with its value."""
        key = self.first_shared_block_key.partition(".")[0]
        return {key: to_builtins(getattr(self, key))}

    @property
    def junction_init(self) -> str:
        """How the junction layer is initialised. It is empty if there is no such layer."""
        return ""

    @property
    def average_branches_every(self) -> int:
        """The number of steps between averages of the branches, or 0 if they are never averaged."""
        return 0


def roles() -> tuple[Role, ...]:
    """Return the roles of a vertical job."""
    return (
        Role("source", ViewSource, bound="slot", talks_to=(JUNCTION,)),
        Role(JUNCTION, JunctionTask, bound="free", stateful=True, insight=True, talks_to=("source", "segment")),
        Role(
            "segment",
            SegmentTask,
            bound="free",
            count=segment_count,
            stateful=True,
            insight=True,
            talks_to=(JUNCTION, "segment"),
        ),
    )


def segment_count(job: JobFile, plan: JointSettings) -> int:
    """Return the number of segment tasks after the junction."""
    return len(plan.stages)


def build(job: JobFile, plan: JointSettings, peer: Peer) -> Machine:
    """Return the object that runs the protocol (a state machine without I/O) for the task that `peer` describes."""
    schedule = StepSchedule(
        job.train.rounds,
        plan.round_steps,
        plan.save_every or plan.round_steps,
        plan.average_branches_every,
        job.evaluation,
        plan.sources.worth_every,
    )
    if peer.role == "source":
        return ViewSource(
            schedule=schedule, member_index=peer.slot, sends_labels=plan.labels in ("", source_name(job, peer.slot))
        )
    stage_count = len(plan.stages)
    segment_tasks = tuple("segment" if stage_count == 1 else f"segment-{index}" for index in range(stage_count))
    if peer.role == JUNCTION:
        return JunctionTask(
            schedule=schedule,
            round_log=round_log_of(job),
            segments=segment_tasks,
            wait_s=plan.sources.wait_s,
            forget_after=plan.sources.forget_after or 0,
            can_resize=bool(plan.junction_init),
            has_local_labels=plan.labels == JUNCTION,
        )
    index = segment_tasks.index(peer.task)
    return SegmentTask(
        schedule=schedule,
        member_index=index + 1,  # messages name a segment by its number from 1, and a source by its slot
        previous_task=segment_tasks[index - 1] if index else "",
        next_task=segment_tasks[index + 1] if index + 1 < stage_count else "",
    )


def source_name(job: JobFile, slot: int) -> str:
    """Return the name of a source as the user sees it."""
    return list(job.data.views)[slot] if slot < len(job.data.views) else f"source-{slot}"


def check(job: JobFile, plan: JointSettings) -> None:
    check_cut_codec(plan.wire, "method.wire")
    if plan.save_every and plan.save_every % plan.round_steps:
        raise ConfigError(
            f"method.save_every: expected a multiple of method.round_steps ({plan.round_steps}), got {plan.save_every}"
        )
    built_in_model = MODELS.get(str(job.model.get("name")))
    if plan.first_shared_block == AUTO and built_in_model is None:
        raise ConfigError(
            f"method.{plan.first_shared_block_key}: auto needs a built-in model; "
            "name the first shared block of your module"
        )
    if built_in_model is not None:  # a custom module's blocks are known only on a node, where `preflight` checks them
        # With `auto` the cut is not chosen yet, so check `stages` against the earliest possible one.
        plan_with_cut = plan.with_first_shared_block(1) if plan.first_shared_block == AUTO else plan
        cut_points(plan_with_cut, placeholder_spec(job.model).block_names)
    source_names = [source_name(job, slot) for slot in range(len(job.data.views) or job.nodes.count or 0)]
    if plan.labels not in ("", JUNCTION, *source_names) and source_names:
        raise ConfigError(
            f"method.labels: {plan.labels!r}: {unknown_name_message(plan.labels, [*source_names, JUNCTION], 'source')}"
        )
    if plan.sources.forget_after and not plan.junction_init:
        raise ConfigError(
            "method.sources.forget_after: the number of sources is fixed without a junction layer; remove the key"
        )
    views = job.data.resolved_views
    if plan.average_branches_every and (
        describe_shape_mismatch(views, None) or not all(view.uses_job_defaults for view in views.values())
    ):
        raise ConfigError(
            "method.share_branches_every: the sources have blocks of different shapes, "
            "which cannot be averaged; remove the key"
        )
    where = job.evaluation.where
    if job.data.local and where == "central":
        raise ConfigError(
            "evaluation.where: no node has the examples of all sources (data.local: true); use federated or none"
        )
    if where == "federated" and not job.data.local:
        raise ConfigError(
            "evaluation.where: with data.views the junction's node has the test part of all sources; "
            "use central or none"
        )


def ineffective_keys(job: JobFile, plan: JointSettings) -> Iterator[IneffectiveKeys]:
    if job.evaluation.where == "none":
        yield IneffectiveKeys("method.sources", ("worth_every",), "nothing is evaluated with evaluation.where: none")
    steps = job.train.rounds * plan.round_steps
    if plan.average_branches_every > steps:
        yield IneffectiveKeys("method", ("share_branches_every",), f"the job ends after {steps} steps", "lower it")


def joint_spec(job: JobFile, plan: JointSettings, spec: ModelSpec) -> JointSpec | None:
    """Describe the model over all sources, given the built-in model `spec`.

    Return None if the coordinator chooses the cut (`auto`), or if the job file does not tell the number of sources and
    their shapes. Raise ConfigError if the sources' features cannot be joined.
    """
    shapes = [source_input_shape(job, spec, slot) for slot in range(job.stated_data_node_count)]
    if plan.first_shared_block == AUTO or not shapes or None in shapes:
        return None
    first_shared_block = cut_points(plan, spec.block_names)[0]
    branches = tuple(
        branch_spec(job.data.view(slot), job.model, spec, shape, first_shared_block)
        for slot, shape in enumerate(shapes)
        if shape is not None
    )
    joint = JointSpec(branches, spec, first_shared_block, junction=bool(plan.junction_init))
    joint.check(plan.junction_init)
    return joint


def parameter_shapes(job: JobFile, plan: JointSettings, spec: ModelSpec) -> dict[str, Shape]:
    joint = joint_spec(job, plan, spec)
    return {} if joint is None else joint.parameter_shapes()


def cut_points(plan: JointSettings, blocks: tuple[str, ...]) -> tuple[int, ...]:
    """Return the first block of each segment after the branches. Raise ConfigError for an impossible cut."""
    key = plan.first_shared_block_key
    configured_block = plan.first_shared_block
    names = ", ".join(blocks)
    if isinstance(configured_block, str) and configured_block not in blocks:
        raise ConfigError(f"method.{key}: the model has no block {configured_block!r}; it has {names}")
    if isinstance(configured_block, str):
        first_shared_block = blocks.index(configured_block)
    elif configured_block == -1:
        first_shared_block = len(blocks) - 1
    else:
        first_shared_block = configured_block
    if not 0 < first_shared_block < len(blocks):
        raise ConfigError(
            f"method.{key}: {configured_block!r} leaves no block "
            f"{'on the sources' if first_shared_block < 1 else 'after them'}; the model has {names}"
        )
    if unknown := [stage for stage in plan.stages if stage not in blocks]:
        raise ConfigError(f"method.stages: the model has no block {unknown[0]!r}; it has {names}")
    cuts = (first_shared_block, *(blocks.index(stage) for stage in plan.stages))
    if list(cuts) != sorted(set(cuts)):
        raise ConfigError(
            f"method.stages: {', '.join(plan.stages)} must be in the model's order and come after "
            f"{blocks[first_shared_block]}; the model has {names}"
        )
    return cuts


def preflight(model: ModelFacts, plan: JointSettings) -> list[str]:
    """Check the cuts against the model as a node has built it, before the job starts.

    A bad cut raises ConfigError, so the returned list of further problems is always empty.
    """
    cut_points(plan, model.blocks)
    return []
