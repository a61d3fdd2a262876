"""Messages between the tasks of one model over several sources (protocol: fog_learning.research.vertical.junction).

life, era: the instance of the junction, and how often it began anew; number: the step, from 1; place: a source's slot, or a segment's number.
"""

from __future__ import annotations

from msgspec import Struct, field

from fog_common.runtime.machine import Ref
from fog_common.wire.types import AnyFloat, CheckpointLabel, NonNegativeInt, Round, ShortStr, SlotNumber, Text


class RollbackRequest(Struct, frozen=True, tag="Return"):
    """Junction -> source or segment: stand at the checkpoint of this label, or at the newest older one, and answer LabelReport."""

    junction_instance: ShortStr = field(name="life")
    generation: NonNegativeInt = field(name="era")
    label: CheckpointLabel


class LabelReport(Struct, frozen=True, tag="Here"):
    """Source or segment -> junction: the task stands at this label. learned: the last step of which it has learned. rows: ids and labels of a
    source's examples."""

    junction_instance: ShortStr = field(name="life")
    generation: NonNegativeInt = field(name="era")
    member_index: SlotNumber = field(name="place")
    label: CheckpointLabel
    last_learned_step: Round = field(name="learned")
    labelled_examples: Ref | None = field(default=None, name="rows")


class BeginStep(Struct, frozen=True, tag="Begin"):
    """Junction -> source: go on with this step. ids: those of the job's examples, for a source that has others. held: those by which the model is
    rated, if the sources have them."""

    junction_instance: ShortStr = field(name="life")
    generation: NonNegativeInt = field(name="era")
    step_number: Round = field(name="number")
    example_ids: Ref | None = field(default=None, name="ids")
    held_out_ids: Ref | None = field(default=None, name="held")


class Forward(Struct, frozen=True, tag="Forward"):
    """Upwards: the sender's output for the batch of the step."""

    junction_instance: ShortStr = field(name="life")
    generation: NonNegativeInt = field(name="era")
    step_number: Round = field(name="number")
    member_index: SlotNumber = field(name="place")
    features: Ref


class Backward(Struct, frozen=True, tag="Backward"):
    """Downwards: the gradient of what the receiver sent, and the loss of the step."""

    junction_instance: ShortStr = field(name="life")
    generation: NonNegativeInt = field(name="era")
    step_number: Round = field(name="number")
    gradient: Ref
    loss: AnyFloat


class Parameters(Struct, frozen=True, tag="Parameters"):
    """Source or segment -> junction: its parameters after this step, for a mean, an evaluation or the result. held: features of a source's held-out
    examples."""

    junction_instance: ShortStr = field(name="life")
    generation: NonNegativeInt = field(name="era")
    step_number: Round = field(name="number")
    member_index: SlotNumber = field(name="place")
    weights: Ref
    held_out_features: Ref | None = field(default=None, name="held")


class MeanBranch(Struct, frozen=True, tag="MeanBranch"):
    """Junction -> sources: the mean of all branches after this step."""

    junction_instance: ShortStr = field(name="life")
    generation: NonNegativeInt = field(name="era")
    step_number: Round = field(name="number")
    weights: Ref


class MemberStepFailed(Struct, frozen=True, tag="Trouble"):
    """Source or segment -> junction: it cannot do this step. why: the reason, for a person."""

    junction_instance: ShortStr = field(name="life")
    generation: NonNegativeInt = field(name="era")
    step_number: Round = field(name="number")
    member_index: SlotNumber = field(name="place")
    reason: Text = field(name="why")
