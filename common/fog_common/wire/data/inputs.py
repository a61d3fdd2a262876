"""Describes the meaning and the scale (the normalisation) of a model's inputs and outputs.

Before a job begins, each worker reports an `ExampleSummary` of its data. From these, the coordinator fixes the job's
`Inputs` for all nodes. A *source* is a slot of a job whose nodes hold different features of the same examples.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from math import isfinite
from typing import Annotated, Final, Literal

from msgspec import UNSET, Meta, Struct, UnsetType, field

from fog_common.ids import Id
from fog_common.wire.data.conventions import TableConventions
from fog_common.wire.data.media import ImageInput, SoundInput, TextInput
from fog_common.wire.data.windows import Windowing
from fog_common.wire.security.signatures import SealedEnvelope
from fog_common.wire.types import (
    Dims,
    Finite,
    FleetItems,
    FleetItemsBy,
    IdOrNone,
    Items,
    Moment,
    Names,
    NonNegativeFloat,
    NonNegativeInt,
    PositiveRatio,
    ShortStr,
    ShortStrs,
    SlotNumber,
    Text,
)

Vector = FleetItems[Finite]
"""One value for each channel, feature or output."""
Means = FleetItems[Moment]
UNKNOWN_WORD_EFFECT: Final = "takes it as none of its words, which an anomaly detector may report"
"""What a model does with an unknown or missing word, for the end of a warning."""
MAX_COUNTED_CLASSES: Final = 128
"""A job keeps class counts for its slots only if it has at most this many classes."""
ClassCounts = Annotated[tuple[NonNegativeInt, ...], Meta(max_length=MAX_COUNTED_CLASSES)]
"""The number of rows with each label."""
ColumnKind = Literal["number", "boolean", "time", "word"]
"""The type of a table's column. A `word` is a categorical value."""
MAX_LIBRARIES: Final = 100
_LIBRARY_PATTERN: Final = r"^[A-Za-z0-9][A-Za-z0-9_.+!-]{0,59}\Z"
_LibraryText = Annotated[str, Meta(pattern=_LIBRARY_PATTERN)]
Libraries = Annotated[dict[_LibraryText, _LibraryText], Meta(max_length=MAX_LIBRARIES)]
"""The version of each library, by name."""


def valid_libraries(versions: Mapping[str, str]) -> dict[str, str]:
    """Return the entries that are valid in `Libraries`, up to its size limit."""
    valid = [
        (name, version)
        for name, version in versions.items()
        if re.match(_LIBRARY_PATTERN, name) and re.match(_LIBRARY_PATTERN, version)
    ]
    return dict(valid[:MAX_LIBRARIES])


class Moments(Struct, frozen=True):
    """The count, means and sums of squared deviations (`m2`) of a node's training rows.

    They are computed per channel or feature, in float64. The moments of two nodes can be merged (Chan, Golub and
    LeVeque 1983).
    """

    rows: NonNegativeInt
    value_count: NonNegativeInt = field(name="values")
    """The number of values in each mean, which is `rows` times the values per channel, such as an image's pixels."""
    mean: Means = ()
    """The means of the inputs. It is empty if their scale need not be measured."""
    m2: Vector = ()
    target_mean: Means = ()
    """The means of a regression's targets, over `rows`. It is empty for classification."""
    target_m2: Vector = ()

    def __post_init__(self) -> None:
        squared_deviations = (*self.m2, *self.target_m2)
        lengths_match = len(self.mean) == len(self.m2) and len(self.target_mean) == len(self.target_m2)
        if self.rows < 1 or self.value_count < 1 or not lengths_match:
            raise ValueError("moments need at least one row, and a sum of squares for each mean")
        all_finite = all(map(isfinite, (*self.mean, *self.target_mean, *squared_deviations)))
        if not all_finite or min(squared_deviations, default=0.0) < 0:
            raise ValueError("moments are finite, and sums of squares not negative")


class SharedWeights(Struct, frozen=True):
    """What a node without the user's code must know of the arrays that a Learner shares for aggregation."""

    layout: ShortStr
    """Digest of their names, types and shapes."""
    values: NonNegativeInt
    """The number of elements in all of them."""
    size_bytes: NonNegativeInt
    dtypes: FleetItemsBy[Text, Annotated[str, Meta(pattern=r"^(F16|F64|[IU](8|16|32|64)|BOOL)\Z")]] = {}
    """The dtype of each array that is not float32."""
    buffers: Names = ()
    """The names of the arrays that no optimiser trains."""


class FlowerStrategy(Struct, frozen=True):
    """A built-in aggregation strategy of the Flower framework, as a node has found it in the job's ServerApp.

    `fog_learning.job.flower` checks it.
    """

    name: Annotated[str, Meta(pattern=r"^[A-Za-z]{1,40}\Z")]
    arguments: Annotated[dict[Annotated[str, Meta(pattern=r"^[a-z_0-9]{1,40}\Z")], Finite], Meta(max_length=16)] = {}


class LearnerCosts(Struct, frozen=True):
    """What a dry run of a Learner has measured on one node, before the job begins."""

    round_s: NonNegativeFloat
    """The estimated duration of a round."""
    memory_bytes: NonNegativeInt
    """The peak memory of the Learner's process, plus the copies of its state that the worker holds."""
    min_batch_share: PositiveRatio = 1.0
    """What the Learner's method of this name returns."""


class NodeColumn(Struct, frozen=True, omit_defaults=True):
    """A column of one node's training rows."""

    kind: ColumnKind = "number"
    rows: NonNegativeInt = 0
    """The number of rows in the column's mean in `ExampleSummary.moments`, which omits missing values. It is 0 if the
    column has no mean.
    """
    words: ShortStrs = ()
    """The categories that may join the vocabulary. The worker of a sealed job moves them into
    `ExampleSummary.vocabulary`.
    """


class ExampleSummary(Struct, frozen=True):
    """The shape and statistics of a worker's examples, from which the job's `Inputs` are derived.

    The worker includes it in its reports until it starts running the job.
    """

    shape: Dims
    """The shape of one example."""
    features: Names = ()
    """The names of the columns. It is empty for arrays and images."""
    classes: Names = ()
    """The names of the classes. It is empty if they are only numbered."""
    shift: Vector = ()
    """Together with `divide`, the fixed scale of a well-known data set. It is empty if the scale is measured."""
    divide: Vector = ()
    moments: Moments | None = None
    """It is None if nothing needs to be measured, or if the rows are too few to report."""
    rows: FleetItemsBy[SlotNumber, NonNegativeInt] = {}
    """The number of training rows in each of this worker's slots. No update of a slot may claim more examples."""
    data: IdOrNone = ""
    """The name of the data set, if this worker's sources use another one than the job's `data.name`."""
    other_datasets: Items[ExampleSummary] = field(default=(), name="others")
    """The summaries of further data sets, if this worker's sources use several."""
    class_counts: FleetItemsBy[SlotNumber, ClassCounts] = field(default={}, name="counts")
    """The number of training rows in each slot by label, as far as the node discloses them."""
    shared: SharedWeights | UnsetType = UNSET
    """The shared arrays of a job with a Learner. `shape` is then empty."""
    costs: LearnerCosts | UnsetType = UNSET
    libraries: Libraries | UnsetType = UNSET
    """The versions of Python and of the libraries that the Learner's process has imported."""
    columns: FleetItems[NodeColumn] | UnsetType = UNSET
    """One for each of `features`, unless all are plain numbers. `shape` and `moments` are those of the raw columns."""
    vocabulary: SealedEnvelope | UnsetType = UNSET
    """The words of `columns`, encrypted for the coordinator (see `fog_common.sealing.vocabulary`)."""
    windows: Windowing | UnsetType = UNSET
    """How the rows of a table become examples, for a job with `data.windows`."""
    image: ImageInput | UnsetType = UNSET
    text: TextInput | UnsetType = UNSET
    """`image` and `text` say how an image file or a text becomes an example."""
    flower: FlowerStrategy | UnsetType = UNSET
    """The strategy of a job with a Flower app."""
    declarations: FleetItemsBy[NonNegativeInt, ShortStr] | UnsetType = UNSET
    """For each slot, the digest of what its Learner declares about its data in the attributes `classes`, `features`,
    `image` and `sound`.
    """
    conventions: TableConventions | UnsetType = UNSET
    """How the node's tables write times and missing values."""
    sound: SoundInput | UnsetType = UNSET
    """How a WAV file becomes an example."""
    file_order: Names | UnsetType = UNSET
    """`features` in the order of the node's table, if that is another one and the job does not list them."""
    label_shape: Dims | UnsetType = UNSET


class Scale(Struct, frozen=True):
    """The normalisation `(value - shift) / divide`, per channel or feature. A single entry applies to all of them."""

    shift: Vector
    divide: Vector


TIME_PERIODS_S: Final = (86_400.0, 604_800.0)
"""A day and a week."""


class InputColumn(Struct, frozen=True, omit_defaults=True):
    """A column of the raw rows that a model takes, and how it becomes numbers.

    A number stays as it is, and a boolean is 0 or 1. A time, in seconds since 1970 in UTC, gives the sine and the
    cosine of its phase in each of TIME_PERIODS_S. A word gives one number for each of `words`: 1 at its own place and 0
    elsewhere, so an unknown word gives only zeros.
    """

    name: Text
    kind: ColumnKind = "number"
    words: Names = ()
    """The vocabulary, which travels only encrypted."""
    fill: Finite | None = None
    """The value that replaces a missing one, unless the column holds words. With None, every row must have a value."""

    @property
    def width(self) -> int:
        """The number of model inputs that the column becomes."""
        if self.kind == "word":
            return len(self.words)
        if self.kind == "time":
            return 2 * len(TIME_PERIODS_S)
        return 1


class Inputs(Struct, frozen=True):
    """The meaning of a model's inputs and outputs.

    It is fixed when the job begins, is the same on all nodes, and becomes part of the job's result.
    """

    shape: Dims
    """The shape of one example."""
    shift: Vector = ()
    """An input is `(stored value - shift) / divide`, per channel or feature. A single entry applies to all of them. It
    is empty if each node has its own scale.
    """
    divide: Vector = ()
    target_shift: Vector = ()
    """A target of a regression is (stored value - target_shift) / target_divide, per output; () for classes."""
    target_divide: Vector = ()
    features: Names = ()
    """Names of the columns, in the model's order; () for arrays and images."""
    classes: Names = ()
    """The names of the outputs, in order. It is empty if the classes are only numbered."""
    others: FleetItemsBy[Id, Inputs] = {}
    """The inputs of each further data set, for sources that use another one than the job's `data.name`."""
    shared: SharedWeights | UnsetType = UNSET
    """The shared arrays of a job with a Learner. `shape` is then empty."""
    frozen: ShortStr | UnsetType = UNSET
    """The digest of the frozen weights of the job's custom model. All nodes have them, so they stay out of messages and
    checkpoints.
    """
    columns: FleetItems[InputColumn] | UnsetType = UNSET
    """One for each of `features`, unless all are plain numbers. The scale and the first axis of `shape` refer to the
    encoded columns.
    """
    vocabulary: Annotated[bytes, Meta(max_length=1_000_000)] | UnsetType = UNSET
    """The words of `columns`, encrypted (see `fog_common.sealing.vocabulary`). It is set only in the copy that the
    coordinator sends to the nodes of a sealed job.
    """
    windows: Windowing | UnsetType = UNSET
    """How the rows of a table become examples, for a job with `data.windows`."""
    image: ImageInput | UnsetType = UNSET
    """How an image file becomes an example, for a job that trains on such files."""
    text: TextInput | UnsetType = UNSET
    """How a text becomes an example, for a pretrained text model."""
    conventions: TableConventions | UnsetType = UNSET
    """How the training tables wrote times and missing values, as far as the nodes agreed."""
    sound: SoundInput | UnsetType = UNSET
    """How a WAV file becomes an example, for a job that trains on such files."""
    needs_names: bool | UnsetType = UNSET
    """A training table had its columns in another order than `features`, so values without names are refused."""
    label_shape: Dims | UnsetType = UNSET
    """The shape of one example's labels, if each token or pixel has one. Evaluations then count labels as examples."""

    @property
    def raw_shape(self) -> tuple[int, ...]:
        """The shape of one example as it is stored, before its columns are encoded."""
        return self.shape if self.columns is UNSET else (len(self.columns), *self.shape[1:])

    def for_dataset(self, data: str) -> Inputs | None:
        """Return the inputs of the data set that an `ExampleSummary.data` names, or None if no source uses it."""
        return self.others.get(data) if data else self
