"""The messages of vertical federated learning (protocol: `fog_learning.methods.vertical.junction`).

Each message names the junction's process (`junction_instance`) and the number of its last roll call (`generation`), so
that outdated ones can be ignored. Steps count from 1, and share the bounded integer type `Round` with rounds.
`member_index` is the number of a source (its slot) or of a segment. `anchors` are those that the receiver's next
checkpoint names.
"""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta, Struct, field

from fog_common.runtime.machine import Ref
from fog_common.wire.types import AnyFloat, CheckpointLabel, NonNegativeInt, Round, ShortStr, SlotNumber, Text

KEPT_ANCHORS: Final = 4
Anchors = Annotated[tuple[CheckpointLabel, ...], Meta(max_length=KEPT_ANCHORS)] | None


class _AfterRollCall(Struct, frozen=True):
    junction_instance: ShortStr = field(name="life")
    generation: NonNegativeInt = field(name="era")


class StepMessage(_AfterRollCall, frozen=True):
    step_number: Round = field(name="number")

    @property
    def step_key(self) -> tuple[str, int, int]:
        return self.junction_instance, self.generation, self.step_number


class RollbackRequest(_AfterRollCall, frozen=True, tag="Return"):
    """Junction -> source or segment: roll back to this checkpoint or the newest older one, and send a LabelReport."""

    label: CheckpointLabel


class LabelReport(_AfterRollCall, frozen=True, tag="Here"):
    """Source or segment -> junction: the sender is at the checkpoint with this label.

    `last_learned_step` is the last step that trained it. `labelled_examples` holds the ids and classes of a
    source's examples, and has nothing to do with checkpoint labels.
    """

    member_index: SlotNumber = field(name="place")
    label: CheckpointLabel
    last_learned_step: Round = field(name="learned")
    labelled_examples: Ref | None = field(default=None, name="rows")
    state_bytes: NonNegativeInt = 0


class BeginStep(StepMessage, frozen=True, tag="Begin"):
    """Junction -> source: continue with this step.

    `example_ids` lists the examples on which the job trains. It is None if these are exactly the source's own.
    `held_out_ids` lists the examples on which the model is evaluated, if the sources have them.
    """

    example_ids: Ref | None = field(default=None, name="ids")
    held_out_ids: Ref | None = field(default=None, name="held")
    anchors: Anchors = None


class Forward(StepMessage, frozen=True, tag="Forward"):
    """Towards the loss: the sender's output for the batch of the step."""

    member_index: SlotNumber = field(name="place")
    features: Ref
    anchors: Anchors = None


class Backward(StepMessage, frozen=True, tag="Backward"):
    """Towards the sources: the gradient of what the receiver sent, and the loss of the step."""

    gradient: Ref
    loss: AnyFloat
    segment_bytes: NonNegativeInt = 0
    """The size of the features that the sender and all later segments have received in this step."""


class Parameters(StepMessage, frozen=True, tag="Parameters"):
    """Source or segment -> junction: its parameters after this step, for an average, an evaluation or the result."""

    member_index: SlotNumber = field(name="place")
    weights: Ref
    held_out_features: Ref | None = field(default=None, name="held")


class MeanBranch(StepMessage, frozen=True, tag="MeanBranch"):
    """Junction -> sources: the mean of all branches after this step."""

    weights: Ref


class MemberStepFailed(StepMessage, frozen=True, tag="Trouble"):
    """Source or segment -> junction: it cannot do this step. `reason` is shown to the user."""

    member_index: SlotNumber = field(name="place")
    reason: Text = field(name="why")
