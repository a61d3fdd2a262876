"""How an operator asks a node for statistics of a data set, and what the node tells. The coordinator only passes both on.

The first query gets counts and moments, and the second gets histograms over bins that follow from the moments of all nodes. Where operator
and node have certificates, the figures and the bins travel in parcels that only these two open.
"""

from __future__ import annotations

from math import prod
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct, field

from fog_common.ids import Id
from fog_common.wire.data.inputs import ColumnKind
from fog_common.wire.security.signatures import SealedEnvelope
from fog_common.wire.types import (
    MAX_ITEMS,
    Builtins,
    CertificateBytes,
    Dims,
    Moment,
    NonNegativeInt,
    ShortStr,
    Text,
    Texts,
)

MIN_REPORTED_COUNT: Final = 10
"""A node tells no count of rows below this."""
MIN_ROWS: Final = 20
"""The default of `data.min_rows` in a job file."""
HISTOGRAM_BINS: Final = 32
"""Equal bins between two limits. One more lies below them, and one above."""
MAX_CATEGORIES: Final = 50
"""Of a column that is not the label."""
MAX_STATS_BYTES: Final = 2_000_000
"""Of one node's figures."""

ReportedCount = Annotated[int, Meta(ge=MIN_REPORTED_COUNT, le=1 << 53)]
BinEdge = Annotated[int, Meta(ge=0, le=HISTOGRAM_BINS + 2)]
BinRun = tuple[BinEdge, BinEdge, ReportedCount]
"""(first bin, the bin behind the last, values in them)."""
BinLimits = Annotated[dict[ShortStr, tuple[Moment, Moment]], Meta(max_length=MAX_ITEMS)]
"""Column -> where its equal bins begin and end."""
StatsBytes = Annotated[bytes, Meta(max_length=MAX_STATS_BYTES)]


class StatsRequest(Struct, frozen=True):
    """What is to be measured. The broker can read it, as it can read a job file."""

    ticket: Id
    """Chosen at random by the operator, for one query to one node."""
    data: Text
    label: ShortStr = ""
    """'': a column with one of the usual names."""
    min_rows: ReportedCount = MIN_ROWS
    format: Builtins = {}
    """As `data.format` in a job file."""
    certificate: CertificateBytes = b""
    """The operator's, for whom the answer is sealed."""
    limits: StatsBytes | SealedEnvelope | None = None
    """`BinLimits` as msgpack; None in the first query."""

    def associated_data(self, content: str) -> tuple[str, ...]:
        """What a parcel is bound to, so that it opens only if the query has arrived as it was sent."""
        return (
            "data stats",
            content,
            self.ticket,
            self.data,
            self.label,
            str(self.min_rows),
            msgspec.json.encode(self.format).decode(),
        )


class StatsQuery(Struct, frozen=True, tag="StatsQuery"):
    """Coordinator -> agent. It is repeated until the answer is there."""

    user: ShortStr
    request: StatsRequest = field(name="ask")


class StatsWorkItem(Struct, frozen=True):
    """Agent -> the child process that measures the data set."""

    node: Id
    query: StatsQuery
    path: Text
    withhold_classes: bool = False
    identity: Texts = ()
    """The files of the agent's `identity:` section, in the order of its keys; () without one."""


class StatsAnswer(Struct, frozen=True, tag="StatsAnswer"):
    """Agent -> coordinator. With neither figures nor a refusal, it says that the node is at work."""

    node: Id
    ticket: Id
    figures: StatsBytes | SealedEnvelope | None = None
    """`DatasetSummary` as msgpack."""
    refusal: Annotated[str, Meta(max_length=1000)] = ""
    """Why there are none. It holds nothing of the data."""

    def __post_init__(self) -> None:
        if isinstance(self.figures, SealedEnvelope) and len(self.figures.wrapped) > MAX_STATS_BYTES + 100:
            raise ValueError("the figures are too long")

    @property
    def is_final(self) -> bool:
        return self.figures is not None or bool(self.refusal)


class ColumnSummary(Struct, frozen=True, omit_defaults=True):
    """One column or channel on one node."""

    kind: ColumnKind
    missing: NonNegativeInt | None = 0
    """Rows without a value; None: some, but fewer than MIN_REPORTED_COUNT."""
    moments: tuple[Moment, Annotated[float, Meta(ge=0, le=1e100)]] | None = None
    """(mean, standard deviation) of numbers and times."""
    category_counts: Annotated[dict[ShortStr, ReportedCount], Meta(max_length=MAX_ITEMS)] = field(
        default={}, name="words"
    )
    """The most frequent words, booleans or classes, with their rows."""
    bin_runs: Annotated[tuple[BinRun, ...], Meta(max_length=HISTOGRAM_BINS + 2)] = field(default=(), name="runs")
    """The histogram, in order. Bins with few values are joined, or left out."""
    withheld: bool = False
    """Only `kind` and `missing` are told."""


class DatasetSummary(Struct, frozen=True, omit_defaults=True):
    """A data set on one node."""

    rows: ReportedCount | None = None
    """None: fewer than MIN_REPORTED_COUNT, or unknown."""
    shape: Dims = ()
    """Of one example of arrays or images; () for a table."""
    label: ShortStr = ""
    """The column that holds the label; '' without one."""
    columns: Annotated[dict[ShortStr, ColumnSummary], Meta(max_length=MAX_ITEMS)] = {}
    """Empty if the node has fewer rows than `min_rows`."""
    notes: Texts = ()
    problem: Text = ""
    """Why the files cannot be read."""

    def __post_init__(self) -> None:
        if self.values_per_channel > 1 << 40 or not self.values_per_channel or (self.columns and self.rows is None):
            raise ValueError("the columns have no rows, or an impossible shape")
        for name, column in self.columns.items():
            edges = [edge for first, end, _ in column.bin_runs for edge in (first, end)]
            total_count = max(sum(column.category_counts.values()), sum(run[2] for run in column.bin_runs))
            if (
                total_count > self.value_count(name)
                or edges != sorted(edges)
                or any(first == end for first, end, _ in column.bin_runs)
            ):
                raise ValueError("the counts of a column do not fit its rows")
            is_numeric = column.kind in ("number", "time")
            if (column.category_counts and is_numeric) or (
                column.moments is not None and not (is_numeric and self.value_count(name))
            ):
                raise ValueError("the figures of a column do not fit its kind")

    @property
    def values_per_channel(self) -> int:
        """Values of a channel in one row."""
        return prod(self.shape[1:])

    def value_count(self, name: str) -> int:
        """The number of values in a column. Missing ones count if there are too few to tell."""
        return ((self.rows or 0) - (self.columns[name].missing or 0)) * (
            1 if name == self.label else self.values_per_channel
        )
