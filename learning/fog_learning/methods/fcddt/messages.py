"""The messages of `fcddt`, whose protocol `method.py` describes."""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta, Struct, field

from fog_common.runtime.machine import Metrics, Ref
from fog_common.wire.types import (
    MAX_FLEET_ITEMS,
    MAX_ITEMS,
    AnyFloat,
    CheckpointLabel,
    NonNegativeInt,
    Round,
    ShortStr,
    Task,
    Text,
)
from fog_learning.methods.fcddt.plan import MAX_MICRO_BATCHES

TRUNK: Final = "trunk"
StepKey = tuple[ShortStr, Round, NonNegativeInt]
"""The trunk's process (its instance), the step and the attempt, by which outdated messages and ops are known."""
Index = Annotated[int, Meta(ge=0, le=MAX_MICRO_BATCHES)]
Tensors = Annotated[dict[ShortStr, Ref], Meta(max_length=MAX_FLEET_ITEMS)]
"""Tensors under their names in the ops."""


def is_newer(key: StepKey, other: StepKey) -> bool:
    """A later attempt is newer, whatever its step."""
    return (key[2], key[1]) > (other[2], other[1])


class StepCall(Struct, frozen=True, tag="Step"):
    """Trunk -> fronts: run the steps up to `until_step` with these weights, each in at most `pieces` pieces."""

    key: StepKey
    until_step: Round
    front_weights: Ref
    pieces: Index = 1
    is_sole: bool = False
    opt: Ref | None = None
    """For a sole front (see `Trunk.sole_front`), its optimiser state."""


class ContinueSteps(Struct, frozen=True, tag="Go"):
    """Trunk -> fronts: like StepCall, but the fronts keep the weights that they have."""

    key: StepKey
    until_step: Round


class FrontActivations(Struct, frozen=True, tag="Rows"):
    """Front -> trunk: one piece's activations, and its labels unless u_shaped. The counts are of the whole batch."""

    key: StepKey
    slot: NonNegativeInt
    piece: Index
    activations: Ref
    examples: NonNegativeInt
    labels: NonNegativeInt
    """The labels that count in the loss."""


class TrunkOutputs(Struct, frozen=True, tag="Features"):
    """Trunk -> front (u_shaped): the tail's input for one piece. `total_labels` counts those of all fronts."""

    key: StepKey
    piece: Index
    features: Ref
    total_labels: NonNegativeInt


class TailGradient(Struct, frozen=True, tag="Heads"):
    """Front -> trunk (u_shaped): the gradient of TrunkOutputs, and that piece's part of the loss."""

    key: StepKey
    slot: NonNegativeInt
    piece: Index
    gradient: Ref
    loss: AnyFloat


class CutGradient(Struct, frozen=True, tag="Cut"):
    """Trunk -> front: the gradient of one piece's activations, or None if they came too late.

    `next_step` is the step that the front begins by itself. If it is 0, the front waits for a StepCall.
    """

    key: StepKey
    piece: Index
    gradient: Ref | None
    next_step: Round = 0
    total_labels: NonNegativeInt = 0


class FrontUpdate(Struct, frozen=True, tag="Local"):
    """Front -> trunk: its gradient (sync_every 1), or its weights and their examples since the last sync."""

    key: StepKey
    slot: NonNegativeInt
    gradient_or_weights: Ref
    examples: NonNegativeInt
    opt: Ref | None = None


class FrontStepFailed(Struct, frozen=True, tag="Trouble"):
    key: StepKey
    slot: NonNegativeInt
    reason: Text


# -- the stages ------------------------------------------------------------------------------


class Forward(Struct, frozen=True, tag="Forward"):
    """Towards the loss: micro-batch `index` of `count`. With u_shaped, the last stage sends it to the trunk."""

    key: StepKey
    index: Index
    count: Index
    tensors: Tensors
    total_labels: NonNegativeInt
    rows: Annotated[dict[NonNegativeInt, NonNegativeInt], Meta(max_length=MAX_FLEET_ITEMS)] = {}
    """With u_shaped, the rows of each slot in it."""


class Backward(Struct, frozen=True, tag="Backward"):
    """Towards the fronts: a micro-batch's gradient and loss. The last stage gets its labels so, from the trunk."""

    key: StepKey
    index: Index
    tensors: Tensors
    loss: AnyFloat = 0.0


class Loan(Struct, frozen=True, tag="Loan"):
    """Trunk -> stage: the tied weights for a step. Stage -> trunk: their gradient in that step."""

    key: StepKey
    tensors: Ref


class Commit(Struct, frozen=True, tag="Commit"):
    """Trunk -> stages: take the optimiser step. If it ends a round, save a checkpoint and send a StageReport."""

    key: StepKey
    anchors: Annotated[tuple[CheckpointLabel, ...], Meta(max_length=MAX_ITEMS)] | None
    wants_weights: bool


class RollCall(Struct, frozen=True, tag="RollCall"):
    """Trunk -> stages: go back to the newest checkpoint before the key's step, and send a StageReport."""

    key: StepKey
    wants_weights: bool = False


class StageReport(Struct, frozen=True, tag="Here"):
    """Stage -> trunk: it is at the checkpoint that the Commit with the key `saved_by` has asked for, if any."""

    key: StepKey
    saved_by: StepKey | None
    weights: Ref | None = None


class StageFailed(Struct, frozen=True, tag="StageFailed"):
    key: StepKey
    reason: Text


# -- evaluation ------------------------------------------------------------------------------


class HeldOutBatch(Struct, frozen=True, tag="HeldBatch"):
    """From the trunk through the stages and back to it: one batch of the held-out rows of the task `front`."""

    trunk_instance: ShortStr
    attempt: NonNegativeInt
    front: Task
    batch: NonNegativeInt
    activations: Ref


class FrontEvaluationRequest(Struct, frozen=True, tag="Evaluate"):
    """Trunk -> fronts: evaluate the model on the held-out rows, using these weights for the front."""

    trunk_instance: ShortStr = field(name="life")
    attempt: NonNegativeInt
    front_weights: Ref = field(name="local")


class HeldOutActivations(Struct, frozen=True, tag="HeldRows"):
    """Front -> trunk: the activations at the cut for one batch of held-out rows. Batches count from 0."""

    trunk_instance: ShortStr
    attempt: NonNegativeInt
    batch: NonNegativeInt
    activations: Ref


class HeldOutOutputs(Struct, frozen=True, tag="HeldOutputs"):
    """Trunk -> front: the trunk's outputs for that batch."""

    trunk_instance: ShortStr
    attempt: NonNegativeInt
    batch: NonNegativeInt
    features: Ref


class FrontEvaluationResult(Struct, frozen=True, tag="Evaluated"):
    """Front -> trunk: its metrics, in the form of `evaluation_sums`, or the reason why the evaluation failed."""

    trunk_instance: ShortStr
    attempt: NonNegativeInt
    metrics: Metrics = {}
    reason: Text = ""
