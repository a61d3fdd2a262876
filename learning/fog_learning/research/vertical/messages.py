"""Messages between the tasks of one model over several sources (protocol: fog_learning.research.vertical.junction).

life, era: the instance of the junction, and how often it began anew; number: the step, from 1; place: a source's slot, or a segment's number.
"""

from __future__ import annotations

from msgspec import Struct

from fog_common.runtime.machine import Ref
from fog_common.wire.types import AnyFloat, Label, Round, SlotNumber, Text, Whole, Word


class Return(Struct, frozen=True, tag="Return"):
    """Junction -> source or segment: stand at the checkpoint of this label, or at the newest older one, and answer AtLabel."""

    life: Word
    era: Whole
    label: Label


class AtLabel(Struct, frozen=True, tag="Here"):
    """Source or segment -> junction: the task stands at this label. learned: the last step of which it has learned. rows: ids and labels of a
    source's examples."""

    life: Word
    era: Whole
    place: SlotNumber
    label: Label
    learned: Round
    rows: Ref | None = None


class Begin(Struct, frozen=True, tag="Begin"):
    """Junction -> source: go on with this step. ids: those of the job's examples, for a source that has others. held: those by which the model is
    rated, if the sources have them."""

    life: Word
    era: Whole
    number: Round
    ids: Ref | None = None
    held: Ref | None = None


class Forward(Struct, frozen=True, tag="Forward"):
    """Upwards: the sender's output for the batch of the step."""

    life: Word
    era: Whole
    number: Round
    place: SlotNumber
    features: Ref


class Backward(Struct, frozen=True, tag="Backward"):
    """Downwards: the gradient of what the receiver sent, and the loss of the step."""

    life: Word
    era: Whole
    number: Round
    gradient: Ref
    loss: AnyFloat


class Parameters(Struct, frozen=True, tag="Parameters"):
    """Source or segment -> junction: its parameters after this step, for a mean, an evaluation or the result. held: features of a source's held-out
    examples."""

    life: Word
    era: Whole
    number: Round
    place: SlotNumber
    weights: Ref
    held: Ref | None = None


class MeanBranch(Struct, frozen=True, tag="MeanBranch"):
    """Junction -> sources: the mean of all branches after this step."""

    life: Word
    era: Whole
    number: Round
    weights: Ref


class StepTrouble(Struct, frozen=True, tag="Trouble"):
    """Source or segment -> junction: it cannot do this step. why: the reason, for a person."""

    life: Word
    era: Whole
    number: Round
    place: SlotNumber
    why: Text
