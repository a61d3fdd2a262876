"""Meaning and scale of a model's inputs and outputs, as nodes tell it and a job fixes it."""

from __future__ import annotations

import re
from collections.abc import Mapping
from math import isfinite
from typing import Annotated, Final, Literal

from msgspec import UNSET, Meta, Struct, UnsetType, field

from fog_common.ids import Id
from fog_common.wire.data.media import ImageInput, TextInput
from fog_common.wire.data.windows import Windowing
from fog_common.wire.security.signatures import SealedEnvelope
from fog_common.wire.types import (
    MAX_FLEET_ITEMS,
    MAX_ITEMS,
    Dims,
    Finite,
    IdOrNone,
    Moment,
    Names,
    NonNegativeFloat,
    NonNegativeInt,
    ShortStr,
    ShortStrs,
    SlotNumber,
    Text,
)

Vector = Annotated[tuple[Finite, ...], Meta(max_length=MAX_FLEET_ITEMS)]
"""One for each channel, feature or output."""
Means = Annotated[tuple[Moment, ...], Meta(max_length=MAX_FLEET_ITEMS)]
MAX_COUNTED_CLASSES: Final = 128
"""Classes up to which a job keeps the class counts of its slots."""
ClassCounts = Annotated[tuple[NonNegativeInt, ...], Meta(max_length=MAX_COUNTED_CLASSES)]
"""Rows by label."""
ColumnKind = Literal["number", "boolean", "time", "word"]
MAX_LIBRARIES: Final = 100
_LIBRARY_PATTERN: Final = r"^[A-Za-z0-9][A-Za-z0-9_.+!-]{0,59}\Z"
_LibraryText = Annotated[str, Meta(pattern=_LIBRARY_PATTERN)]
Libraries = Annotated[dict[_LibraryText, _LibraryText], Meta(max_length=MAX_LIBRARIES)]
"""Name -> version."""


def valid_libraries(versions: Mapping[str, str]) -> dict[str, str]:
    """Return the first of these versions that `Libraries` can hold."""
    valid = [
        (name, version)
        for name, version in versions.items()
        if re.match(_LIBRARY_PATTERN, name) and re.match(_LIBRARY_PATTERN, version)
    ]
    return dict(valid[:MAX_LIBRARIES])


class Moments(Struct, frozen=True):
    """Count, means and sums of squared deviations of a node's training rows, per channel or feature, in float64. Two merge into one
    (Chan, Golub and LeVeque 1983)."""

    rows: NonNegativeInt
    value_count: NonNegativeInt = field(name="values")
    """Values behind each mean: rows times the places of a channel."""
    mean: Means = ()
    """() where the scale of the inputs needs no measure."""
    m2: Vector = ()
    target_mean: Means = ()
    """As `mean`, of the targets of a regression, over `rows`; () for classes."""
    target_m2: Vector = ()

    def __post_init__(self) -> None:
        squared_deviations = (*self.m2, *self.target_m2)
        if (
            self.rows < 1
            or self.value_count < 1
            or (len(self.mean), len(self.target_mean)) != (len(self.m2), len(self.target_m2))
        ):
            raise ValueError("moments need at least one row, and a sum of squares for each mean")
        if (
            not all(map(isfinite, (*self.mean, *self.target_mean, *squared_deviations)))
            or min(squared_deviations, default=0.0) < 0
        ):
            raise ValueError("moments are finite, and sums of squares not negative")


class SharedWeights(Struct, frozen=True):
    """What a node without the user's code must know of the arrays that a Learner shares."""

    layout: ShortStr
    """Digest of their names, types and shapes."""
    values: NonNegativeInt
    size_bytes: NonNegativeInt
    dtypes: Annotated[
        dict[Text, Annotated[str, Meta(pattern=r"^(F16|F64|[IU](8|16|32|64)|BOOL)\Z")]],
        Meta(max_length=MAX_FLEET_ITEMS),
    ] = {}
    """Of those that are not float32."""
    buffers: Names = ()
    """Those that no optimiser trains."""


class FlowerStrategy(Struct, frozen=True):
    """One of Flower's built-in strategies, as a node has found it in the job's ServerApp. `fog_learning.job.flower` checks it."""

    name: Annotated[str, Meta(pattern=r"^[A-Za-z]{1,40}\Z")]
    arguments: Annotated[dict[Annotated[str, Meta(pattern=r"^[a-z_0-9]{1,40}\Z")], Finite], Meta(max_length=16)] = {}


class LearnerCosts(Struct, frozen=True):
    """What the preflight of a Learner has measured on one node."""

    round_s: NonNegativeFloat
    """Estimated from a trial."""
    memory_bytes: NonNegativeInt
    """Peak of the Learner's process, and the copies of its state that the worker holds."""


class NodeColumn(Struct, frozen=True, omit_defaults=True):
    """A column of one node's training rows."""

    kind: ColumnKind = "number"
    rows: NonNegativeInt = 0
    """Those behind its mean in `ExampleSummary.moments`, which leaves out missing values; 0: it has no mean."""
    words: ShortStrs = ()
    """Those that may join the vocabulary. The worker of a sealed job moves them into `ExampleSummary.vocabulary`."""


class ExampleSummary(Struct, frozen=True):
    """Form and numbers of a worker's examples, from which the job's `Inputs` are made. Told until the worker's tasks are live."""

    shape: Dims
    """Of one example."""
    features: Names = ()
    """As Inputs.features."""
    classes: Names = ()
    """As Inputs.classes."""
    shift: Vector = ()
    """With divide: the constant scale of a known data set in its usual form; () = measured."""
    divide: Vector = ()
    moments: Moments | None = None
    """None: nothing needs to be measured, or the rows are too few to tell."""
    rows: Annotated[dict[SlotNumber, NonNegativeInt], Meta(max_length=MAX_FLEET_ITEMS)] = {}
    """slot -> its training rows, for the slots of this worker: no update of them may claim more examples."""
    data: IdOrNone = ""
    """Name of the data set, if the sources here see another one than the job's `data.name`."""
    other_datasets: Annotated[tuple[ExampleSummary, ...], Meta(max_length=MAX_ITEMS)] = field(default=(), name="others")
    """Of further data sets, if the sources here see several."""
    class_counts: Annotated[dict[SlotNumber, ClassCounts], Meta(max_length=MAX_FLEET_ITEMS)] = field(
        default={}, name="counts"
    )
    """slot -> its training rows by label, as far as the node tells them."""
    shared: SharedWeights | UnsetType = UNSET
    """Of a job with a Learner, whose `shape` is ()."""
    costs: LearnerCosts | UnsetType = UNSET
    libraries: Libraries | UnsetType = UNSET
    """The Python of the Learner's process, and the libraries that it has imported."""
    columns: Annotated[tuple[NodeColumn, ...], Meta(max_length=MAX_FLEET_ITEMS)] | UnsetType = UNSET
    """One for each of `features`, unless all are plain numbers. `shape` and `moments` are those of the raw columns."""
    vocabulary: SealedEnvelope | UnsetType = UNSET
    """The words of `columns`, for the coordinator alone (fog_common.sealing.vocabulary)."""
    windows: Windowing | UnsetType = UNSET
    """As Inputs.windows."""
    image: ImageInput | UnsetType = UNSET
    text: TextInput | UnsetType = UNSET
    """Both as in Inputs."""
    flower: FlowerStrategy | UnsetType = UNSET
    """Of a job with a Flower app."""
    declarations: Annotated[dict[NonNegativeInt, ShortStr], Meta(max_length=MAX_FLEET_ITEMS)] | UnsetType = UNSET
    """Slot -> digest of its Learner's `classes`, `features`, `image` and `sound`."""


class Scale(Struct, frozen=True):
    """Scale from stored values to a model's inputs: (value - shift) / divide, per channel or feature; a single entry serves all."""

    shift: Vector
    divide: Vector


TIME_PERIODS_S: Final = (86_400.0, 604_800.0)
"""A day and a week."""


class InputColumn(Struct, frozen=True, omit_defaults=True):
    """A column of the raw rows that a model takes, and how it becomes numbers.

    A number stays as it is, and a boolean is 0 or 1. A time, in seconds since 1970 in UTC, gives the sine and the cosine of its phase in each of
    TIME_PERIODS_S. A word gives one number for each of `words`: 1 at its own place and 0 elsewhere, so an unknown word gives only zeros.
    """

    name: Text
    kind: ColumnKind = "number"
    words: Names = ()
    """The vocabulary, which travels only sealed."""
    fill: Finite | None = None
    """Stands for a missing value other than a word; None: a row must have the value."""

    @property
    def width(self) -> int:
        """How many numbers it gives."""
        return len(self.words) if self.kind == "word" else 2 * len(TIME_PERIODS_S) if self.kind == "time" else 1


class Inputs(Struct, frozen=True):
    """Meaning of a model's inputs and outputs: fixed when the job begins, the same for all its nodes, and a part of its result."""

    shape: Dims
    """Of one example."""
    shift: Vector = ()
    """An input is (stored value - shift) / divide, per channel or feature; one entry serves all. (): each node has its own scale."""
    divide: Vector = ()
    target_shift: Vector = ()
    """A target of a regression is (stored value - target_shift) / target_divide, per output; () for classes."""
    target_divide: Vector = ()
    features: Names = ()
    """Names of the columns, in the model's order; () for arrays and images."""
    classes: Names = ()
    """Names of the outputs, in order; () = their numbers."""
    others: Annotated[dict[Id, Inputs], Meta(max_length=MAX_FLEET_ITEMS)] = {}
    """Name of a data set -> its examples, for sources that see another one than the job's `data.name`."""
    shared: SharedWeights | UnsetType = UNSET
    """Of a job with a Learner, whose `shape` is ()."""
    frozen: ShortStr | UnsetType = UNSET
    """Digest of the frozen base of the job's module, which all nodes have, and which stays out of messages and checkpoints."""
    columns: Annotated[tuple[InputColumn, ...], Meta(max_length=MAX_FLEET_ITEMS)] | UnsetType = UNSET
    """One for each of `features`, unless all are plain numbers. The first axis of `shape` and the scale are those of the numbers that they give."""
    vocabulary: Annotated[bytes, Meta(max_length=1_000_000)] | UnsetType = UNSET
    """Only in the table of a sealed job: the words of `columns`, encrypted (fog_common.sealing.vocabulary)."""
    windows: Windowing | UnsetType = UNSET
    """How the rows of a table become examples, for a job with `data.windows`."""
    image: ImageInput | UnsetType = UNSET
    """How an image file becomes an example, for a job that trains on such files."""
    text: TextInput | UnsetType = UNSET
    """How a text becomes an example, for a pretrained text model."""

    @property
    def raw_shape(self) -> tuple[int, ...]:
        """Of one example as it is stored."""
        return self.shape if self.columns is UNSET else (len(self.columns), *self.shape[1:])

    def for_dataset(self, data: str) -> Inputs | None:
        """Of a data set as ExampleSummary.data names it; None if no source sees it."""
        return self.others.get(data) if data else self
