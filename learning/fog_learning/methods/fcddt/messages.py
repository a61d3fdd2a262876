"""The settings and messages of `fcddt`, a form of split learning.

The method is Fog Computing-based Decomposed Deep Training (Qian and Barzegaran 2021). The model, a sequence of blocks
(top-level layers), is cut into a front, which runs on each node with data, and a trunk, which runs on one node. A front
is known by its slot, the number of its part of the data, and a row is one example. `Plan` is the `method` section of
the job file, and `method.py` describes the protocol.

A `Ref` is a reference to tensors, which travel beside the message. Tags and `name=` arguments are the names on the
wire. In gradients, l is the loss and z the activations at the cut.
"""

from __future__ import annotations

import math
from typing import Annotated, Final, Literal

from msgspec import UNSET, Meta, Struct, UnsetType, field

from fog_common.errors import ConfigError
from fog_common.runtime.machine import Metrics, Ref
from fog_common.wire.types import AnyFloat, NonNegativeInt, Round, ShortStr, Text
from fog_learning.core.costs.cut_codecs import CutCodec
from fog_learning.job.sections import Count

MIN_MICRO_BATCH_BYTES: Final = 512 * 1024
"""The minimum size of a micro-batch's activations.

The trunk divides a step into micro-batches so that the first gradients can travel while it computes the others. Below
this size, the overhead of one more computation outweighs that gain.
"""
MAX_MICRO_BATCHES: Final = 4
WHOLE_BATCH: Final = "whole_batch"
"""The metric by which `split_init` rules out micro-batches."""


class Plan(Struct, frozen=True, forbid_unknown_fields=True):
    cut: int | str = 1
    """Where the model is cut into the front, which runs on the nodes, and the trunk. Give the number of blocks in the
    front, or the name of its last block. With `auto`, the coordinator chooses it from the nodes' speeds and bandwidths.
    """
    backward: Literal["cut_gradient", "frozen_front"] = "cut_gradient"
    """With `cut_gradient`, the trunk sends back the gradient at the cut, and the whole model is trained. With
    `frozen_front`, only the trunk is trained, and no gradients are sent back.
    """
    round_steps: Count = 20
    """The number of steps in a round. After each round, the trunk writes a checkpoint and evaluates the model."""
    sync_every: Count = 1
    """The number of steps between averages of the nodes' fronts. It must divide `round_steps`. With 1, training is
    equivalent to training the uncut model. Larger values send less, but let the fronts drift apart.
    """
    u_shaped: bool = False
    """If `true`, the last `tail` blocks and the loss also run on the nodes, so that the labels are not sent. The
    gradients can still reveal them.
    """
    tail: Count = 1
    """With `u_shaped`, the number of blocks at the end of the model that run on the nodes."""
    straggler_rate: Annotated[float, Meta(ge=0, lt=1)] = 0.0
    """The fraction of the live nodes that a step need not wait for. If the nodes' data differs, a value above 0 biases
    the model towards the fast nodes.
    """
    wire: CutCodec = "float32"
    """The codec for activations and their gradients. `float32` sends them exactly, in the job's `train.dtype`.
    `float16`, `int8` and codecs such as `{quantize: 4}` or `{topk: 0.1}` send fewer bytes, but lose precision.
    """
    blocks: tuple[str, ...] | UnsetType = UNSET
    """Do not set this yourself. An upgrade records here the blocks by which a running job has cut a custom module."""

    @property
    def is_front_frozen(self) -> bool:
        return self.backward == "frozen_front"

    @property
    def takes_local_steps(self) -> bool:
        """Whether the nodes take local optimiser steps between syncs."""
        return self.sync_every > 1 and not self.is_front_frozen

    @property
    def is_pipelined(self) -> bool:
        """Whether some fronts may get their gradient while the trunk computes that of others."""
        return not self.is_front_frozen and not self.u_shaped

    def micro_batches(self, fronts: int, size_bytes: float) -> int:
        """Return into how many micro-batches the trunk divides a step whose activations total `size_bytes`."""
        if not self.is_pipelined:
            return 1
        return max(1, min(fronts, MAX_MICRO_BATCHES, int(size_bytes // MIN_MICRO_BATCH_BYTES)))

    def is_sync(self, step: int) -> bool:
        """Whether the nodes' fronts are averaged after this step."""
        return step % self.sync_every == 0

    def quorum_size(self, live_count: int) -> int:
        """Return how many of `live_count` fronts a step waits for."""
        # The 1e-9 keeps a floating-point error from rounding a whole number up.
        return max(1, math.ceil((1.0 - self.straggler_rate) * live_count - 1e-9))


def trunk_block_range(plan: Plan, blocks: tuple[str, ...]) -> tuple[int, int]:
    """Return the first block of the trunk and the first block after it. Raise ConfigError for an impossible cut."""
    names = ", ".join(blocks)
    trunk_end = len(blocks) - (plan.tail if plan.u_shaped else 0)
    if len(blocks) < 2:
        raise ConfigError(
            f"method.cut: the model has one block with weights ({names}), and a cut needs two; "
            "choose a method that trains it uncut"
        )
    if isinstance(plan.cut, str):
        if plan.cut not in blocks:
            raise ConfigError(f"method.cut: the model has no block {plan.cut!r}; it has {names}")
        trunk_start = blocks.index(plan.cut) + 1
    else:
        trunk_start = plan.cut
    if not 1 <= trunk_start < len(blocks):
        side = "nodes" if trunk_start >= len(blocks) else "trunk"
        raise ConfigError(
            f"method.cut: {plan.cut!r} puts every block on the {side}; "
            f"the model has {len(blocks)} blocks ({names}), cut 1 to {len(blocks) - 1}"
        )
    if trunk_start >= trunk_end:
        raise ConfigError(
            f"method.tail: {plan.tail} blocks after the cut at {plan.cut!r} leave the trunk none; "
            f"the model has {len(blocks)} ({names})"
        )
    return trunk_start, trunk_end


# -- messages --------------------------------------------------------------------------------
# Each names the trunk's process (its instance), the step and the attempt at it, so that outdated ones can be ignored.
# Step numbers use the integer type `Round`, although they count steps.


class StepCall(Struct, frozen=True, tag="Step"):
    """Trunk -> fronts: run the forward pass of the steps from `step_number` to `until_step` with these weights."""

    trunk_instance: ShortStr = field(name="life")
    step_number: Round = field(name="number")
    attempt: NonNegativeInt
    front_weights: Ref = field(name="local")
    until_step: Round = field(name="until")


class ContinueSteps(Struct, frozen=True, tag="Go"):
    """Trunk -> fronts: like StepCall, but the fronts keep the weights that they have."""

    trunk_instance: ShortStr = field(name="life")
    step_number: Round = field(name="number")
    attempt: NonNegativeInt
    until_step: Round = field(name="until")


class FrontActivations(Struct, frozen=True, tag="Rows"):
    """Front -> trunk: activations at the cut, and labels unless u_shaped, of the front's batch."""

    trunk_instance: ShortStr = field(name="life")
    step_number: Round = field(name="number")
    attempt: NonNegativeInt
    slot: NonNegativeInt
    activations: Ref = field(name="rows")
    examples: NonNegativeInt


class TrunkOutputs(Struct, frozen=True, tag="Features"):
    """Trunk -> front (u_shaped): the trunk's output for the front's rows. `total_rows` counts those of all fronts."""

    trunk_instance: ShortStr = field(name="life")
    step_number: Round = field(name="number")
    attempt: NonNegativeInt
    features: Ref
    total_rows: NonNegativeInt = field(name="total")


class TailGradient(Struct, frozen=True, tag="Heads"):
    """Front -> trunk (u_shaped): dl/dfeatures, and this front's part of the loss."""

    trunk_instance: ShortStr = field(name="life")
    step_number: Round = field(name="number")
    attempt: NonNegativeInt
    slot: NonNegativeInt
    gradient: Ref = field(name="heads")
    loss: AnyFloat


class CutGradient(Struct, frozen=True, tag="Cut"):
    """Trunk -> front: dl/dz of the front's rows, or None if they came too late.

    `next_step` is the step that the front begins by itself. If it is 0, the front waits for a StepCall.
    """

    trunk_instance: ShortStr = field(name="life")
    step_number: Round = field(name="number")
    attempt: NonNegativeInt
    gradient: Ref | None = field(name="cut")
    next_step: Round = field(default=0, name="next")


class FrontUpdate(Struct, frozen=True, tag="Local"):
    """Front -> trunk: its gradient (sync_every 1), or its weights and their examples since the last sync."""

    trunk_instance: ShortStr = field(name="life")
    step_number: Round = field(name="number")
    attempt: NonNegativeInt
    slot: NonNegativeInt
    gradient_or_weights: Ref = field(name="local")
    examples: NonNegativeInt


class FrontStepFailed(Struct, frozen=True, tag="Trouble"):
    """Front -> trunk: the front cannot do this step. `reason` is shown to the user."""

    trunk_instance: ShortStr = field(name="life")
    step_number: Round = field(name="number")
    attempt: NonNegativeInt
    slot: NonNegativeInt
    reason: Text = field(name="why")


# -- federated evaluation (fog_learning.methods.fcddt.evaluation) --------------------------


class FrontEvaluationRequest(Struct, frozen=True, tag="Evaluate"):
    """Trunk -> fronts: evaluate the model on the held-out rows, using these weights for the front."""

    trunk_instance: ShortStr = field(name="life")
    attempt: NonNegativeInt
    front_weights: Ref = field(name="local")


class HeldOutActivations(Struct, frozen=True, tag="HeldRows"):
    """Front -> trunk: the activations at the cut for one batch of held-out rows. Batches count from 0."""

    trunk_instance: ShortStr = field(name="life")
    attempt: NonNegativeInt
    batch: NonNegativeInt
    activations: Ref = field(name="rows")


class HeldOutOutputs(Struct, frozen=True, tag="HeldOutputs"):
    """Trunk -> front: the trunk's outputs for that batch."""

    trunk_instance: ShortStr = field(name="life")
    attempt: NonNegativeInt
    batch: NonNegativeInt
    features: Ref


class FrontEvaluationResult(Struct, frozen=True, tag="Evaluated"):
    """Front -> trunk: its metrics, in the form of `evaluation_sums`, or the reason why the evaluation failed."""

    trunk_instance: ShortStr = field(name="life")
    attempt: NonNegativeInt
    metrics: Metrics = field(default={}, name="part")
    reason: Text = field(default="", name="why")
