"""The messages with which an operator gets statistics of a data set from a node. The coordinator only relays them.

The first query returns counts and moments (means and standard deviations). The second returns histograms, whose bins
follow from the moments of all nodes. If the operator and the node have certificates, the statistics and the bins are
encrypted so that only these two can read them.
"""

from __future__ import annotations

from math import prod
from typing import Annotated, Final

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType, field

from fog_common.ids import Id
from fog_common.wire.data.inputs import ColumnKind
from fog_common.wire.data.table_patterns import TablePatterns
from fog_common.wire.security.signatures import SealedEnvelope
from fog_common.wire.types import (
    Builtins,
    CertificateBytes,
    Dims,
    ItemsBy,
    Moment,
    NonNegativeInt,
    ShortStr,
    ShortStrs,
    Text,
    Texts,
)

MIN_REPORTED_COUNT: Final = 10
"""For privacy, a node never reports a count of rows below this."""
MIN_ROWS: Final = 20
"""The default of `data.min_rows` in a job file."""
HISTOGRAM_BINS: Final = 32
"""The number of equal bins between two limits. One more bin lies below them, and one above."""
MAX_CATEGORIES: Final = 50
"""The most categories that are reported for a column other than the label."""
MAX_STATS_BYTES: Final = 2_000_000
_MAX_ENCRYPTED_STATS_BYTES: Final = MAX_STATS_BYTES + 100  # with room for what encryption adds

ReportedCount = Annotated[int, Meta(ge=MIN_REPORTED_COUNT, le=1 << 53)]  # up to 2^53, a float holds it exactly
BinEdge = Annotated[int, Meta(ge=0, le=HISTOGRAM_BINS + 2)]
BinRun = tuple[BinEdge, BinEdge, ReportedCount]
"""Adjacent bins that were merged, as (first bin, the bin after the last, number of values)."""
BinLimits = ItemsBy[ShortStr, tuple[Moment, Moment]]
"""The lower and upper limit of the range that each column's equal bins cover."""
StatsBytes = Annotated[bytes, Meta(max_length=MAX_STATS_BYTES)]


class OutlineRequest(Struct, frozen=True):
    """The settings of a job that decide which examples it gets from a data set."""

    data: Builtins
    """The keys of the job's section `data` that say how the files are read."""
    loss: ShortStr
    input_shape: Dims = ()
    """The job's `model.input_shape`, if it states one."""
    is_pretrained: bool = False


class ExampleOutline(Struct, frozen=True):
    """The examples that a job would get on one node."""

    shape: Dims
    classes: NonNegativeInt | None
    """The number of classes, or of a regression's targets. It is None if the node does not tell."""
    class_names: ShortStrs = ()
    """The names that the node may tell. There are none if the labels are the numbers of the classes."""
    is_image: bool = False
    """Whether the examples are image files, which the node can bring to any size."""
    fingerprint: ShortStr = ""
    """It is equal on nodes that have the same examples."""


class StatsRequest(Struct, frozen=True):
    """What a node is asked to measure. The broker can read it, as it can read a job file."""

    ticket: Id
    """The id of one query to one node, which the operator chooses at random."""
    data: Text
    """The name of the data set."""
    label: ShortStr = ""
    """The label column. If it is empty, the node looks for a column with one of the usual names."""
    min_rows: ReportedCount = MIN_ROWS
    """A node with fewer rows reports no statistics of its columns."""
    format: Builtins = {}
    """How to read the files, as with `data.format` in a job file."""
    certificate: CertificateBytes = b""
    """The certificate of the operator, for whom the answer is encrypted."""
    limits: StatsBytes | SealedEnvelope | None = None
    """`BinLimits` as msgpack, in plain or in an encrypted envelope; None in the first query."""
    with_patterns: bool | UnsetType = UNSET
    """Whether the statistics of a table are to include its `patterns`."""
    outline: OutlineRequest | UnsetType = UNSET
    """Asks for the shape and the classes of a job's examples, in place of statistics."""

    def associated_data(self, content: str) -> tuple[str, ...]:
        """Return the associated data of an encrypted envelope, which then opens only if the query arrived unaltered.

        `content` names the field that the envelope fills: "limits" or "figures".
        """
        outline = () if self.outline is UNSET else (msgspec.json.encode(self.outline, order="sorted").decode(),)
        return (
            "data stats",
            content,
            self.ticket,
            self.data,
            self.label,
            str(self.min_rows),
            msgspec.json.encode(self.format).decode(),
            *outline,
        )


class StatsQuery(Struct, frozen=True, tag="StatsQuery"):
    """The coordinator's message that relays a request to an agent. It is repeated until the answer arrives."""

    user: ShortStr
    request: StatsRequest = field(name="ask")


class StatsWorkItem(Struct, frozen=True):
    """What the agent passes to the child process that measures the data set."""

    node: Id
    query: StatsQuery
    path: Text
    withhold_classes: bool = False
    """The node's policy forbids reporting the number of rows in each class."""
    identity: Texts = ()
    """The paths of the node's certificate and key files, in the order of the keys of the agent's `identity:` section;
    () without one.
    """


class StatsAnswer(Struct, frozen=True, tag="StatsAnswer"):
    """An agent's answer to a `StatsQuery`. Without `figures` and `refusal`, it means that the node is still working."""

    node: Id
    ticket: Id
    figures: StatsBytes | SealedEnvelope | None = None
    """The statistics, which are a `DatasetSummary` in msgpack."""
    refusal: Annotated[str, Meta(max_length=1000)] = ""
    """Why there are no statistics. The text reveals nothing about the data."""

    def __post_init__(self) -> None:
        if isinstance(self.figures, SealedEnvelope) and len(self.figures.wrapped) > _MAX_ENCRYPTED_STATS_BYTES:
            raise ValueError("the statistics are too long")

    @property
    def is_final(self) -> bool:
        return self.figures is not None or bool(self.refusal)


class ColumnSummary(Struct, frozen=True, omit_defaults=True):
    """The statistics of one column of a table, or one channel of an array, on one node."""

    kind: ColumnKind
    missing: NonNegativeInt | None = 0
    """The number of rows without a value. None means some, but fewer than `MIN_REPORTED_COUNT`."""
    moments: tuple[Moment, Annotated[float, Meta(ge=0, le=1e100)]] | None = None
    """(mean, standard deviation) of numbers and times."""
    category_counts: ItemsBy[ShortStr, ReportedCount] = field(default={}, name="words")
    """The number of rows with each of the most frequent categories, booleans or classes."""
    bin_runs: Annotated[tuple[BinRun, ...], Meta(max_length=HISTOGRAM_BINS + 2)] = field(default=(), name="runs")
    """The histogram, in order. Bins with few values are joined, or left out."""
    withheld: bool = False
    """Only `kind` and `missing` are reported."""


class DatasetSummary(Struct, frozen=True, omit_defaults=True):
    """The statistics of a data set on one node."""

    rows: ReportedCount | None = None
    """The number of rows, or None if it is unknown or below `MIN_REPORTED_COUNT`."""
    shape: Dims = ()
    """The shape of one example of arrays or images. It is empty for a table."""
    label: ShortStr = ""
    """The column that holds the label; '' without one."""
    columns: ItemsBy[ShortStr, ColumnSummary] = {}
    """Empty if the node has fewer rows than `min_rows`."""
    notes: Texts = ()
    problem: Text = ""
    """Why the files cannot be read."""
    objects: ItemsBy[ShortStr, tuple[ReportedCount, ReportedCount]] | None = None
    """For photos with boxes: the number of photos that show each class, and the number of its boxes."""
    patterns: TablePatterns | None = None
    """How a table is built, if the request asks for that and `columns` is not empty."""
    outline: ExampleOutline | None = None
    """The answer to `StatsRequest.outline`. The summary then has nothing else."""

    def __post_init__(self) -> None:
        has_impossible_shape = self.values_per_channel > 1 << 40 or not self.values_per_channel
        if has_impossible_shape or (self.columns and self.rows is None):
            raise ValueError("the columns have no rows, or an impossible shape")
        if any(photos > min(boxes, self.rows or 0) for photos, boxes in (self.objects or {}).values()):
            raise ValueError("the counts of a class do not fit the photos")
        for name, column in self.columns.items():
            edges = [edge for first, end, _ in column.bin_runs for edge in (first, end)]
            total_count = max(sum(column.category_counts.values()), sum(count for _, _, count in column.bin_runs))
            has_bad_bins = edges != sorted(edges) or any(first == end for first, end, _ in column.bin_runs)
            if total_count > self.value_count(name) or has_bad_bins:
                raise ValueError("the counts of a column do not fit its rows")
            is_numeric = column.kind in ("number", "time")
            has_stray_moments = column.moments is not None and not (is_numeric and self.value_count(name))
            if (column.category_counts and is_numeric) or has_stray_moments:
                raise ValueError("the statistics of a column do not fit its kind")

    @property
    def values_per_channel(self) -> int:
        """The number of values that one channel has in one row."""
        return prod(self.shape[1:])

    def value_count(self, name: str) -> int:
        """Return the number of values in a column. It includes the missing ones if they are too few to report."""
        rows_with_value = (self.rows or 0) - (self.columns[name].missing or 0)
        values_per_row = 1 if name == self.label else self.values_per_channel
        return rows_with_value * values_per_row
