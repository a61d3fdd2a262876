"""How an operator asks a node for statistics of a data set, and what the node tells. The coordinator only passes both on.

The first query gets counts and moments, and the second gets histograms over bins that follow from the moments of all nodes. Where operator
and node have certificates, the figures and the bins travel in parcels that only these two open.
"""

from __future__ import annotations

from math import prod
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct

from fog_common.ids import Id
from fog_common.wire.data.inputs import ColumnKind
from fog_common.wire.security.signatures import SealedParcel
from fog_common.wire.types import FEW, Builtins, CertificateBytes, Dims, Moment, Text, Texts, Whole, Word

LEAST_COUNT: Final = 10
"""A node tells no count of rows below this."""
MIN_ROWS: Final = 20
"""The default of `data.min_rows` in a job file."""
BINS: Final = 32
"""Equal bins between two limits. One more lies below them, and one above."""
MOST_WORDS: Final = 50
"""Of a column that is not the label."""
MOST_BYTES: Final = 2_000_000
"""Of one node's figures."""

Told = Annotated[int, Meta(ge=LEAST_COUNT, le=1 << 53)]
Edge = Annotated[int, Meta(ge=0, le=BINS + 2)]
BinRun = tuple[Edge, Edge, Told]
"""(first bin, the bin behind the last, values in them)."""
Limits = Annotated[dict[Word, tuple[Moment, Moment]], Meta(max_length=FEW)]
"""Column -> where its equal bins begin and end."""
Content = Annotated[bytes, Meta(max_length=MOST_BYTES)]


class StatsAsk(Struct, frozen=True):
    """What is to be measured. The broker can read it, as it can read a job file."""

    ticket: Id
    """Chosen at random by the operator, for one query to one node."""
    data: Text
    label: Word = ""
    """'': a column with one of the usual names."""
    min_rows: Told = MIN_ROWS
    format: Builtins = {}
    """As `data.format` in a job file."""
    certificate: CertificateBytes = b""
    """The operator's, for whom the answer is sealed."""
    limits: Content | SealedParcel | None = None
    """`Limits` as msgpack; None in the first query."""

    def purpose(self, content: str) -> tuple[str, ...]:
        """What a parcel is bound to, so that it opens only if the query has arrived as it was sent."""
        return ("data stats", content, self.ticket, self.data, self.label, str(self.min_rows), msgspec.json.encode(self.format).decode())


class StatsQuery(Struct, frozen=True, tag="StatsQuery"):
    """Coordinator -> agent. It is repeated until the answer is there."""

    user: Word
    ask: StatsAsk


class StatsOrder(Struct, frozen=True):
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
    figures: Content | SealedParcel | None = None
    """`NodeFigures` as msgpack."""
    refusal: Annotated[str, Meta(max_length=1000)] = ""
    """Why there are none. It holds nothing of the data."""

    def __post_init__(self) -> None:
        if isinstance(self.figures, SealedParcel) and len(self.figures.wrapped) > MOST_BYTES + 100:
            raise ValueError("the figures are too long")

    @property
    def final(self) -> bool:
        return self.figures is not None or bool(self.refusal)


class ColumnFigures(Struct, frozen=True, omit_defaults=True):
    """One column or channel on one node."""

    kind: ColumnKind
    missing: Whole | None = 0
    """Rows without a value; None: some, but fewer than LEAST_COUNT."""
    moments: tuple[Moment, Annotated[float, Meta(ge=0, le=1e100)]] | None = None
    """(mean, standard deviation) of numbers and times."""
    words: Annotated[dict[Word, Told], Meta(max_length=FEW)] = {}
    """The most frequent words, booleans or classes, with their rows."""
    runs: Annotated[tuple[BinRun, ...], Meta(max_length=BINS + 2)] = ()
    """The histogram, in order. Bins with few values are joined, or left out."""
    withheld: bool = False
    """Only `kind` and `missing` are told."""


class NodeFigures(Struct, frozen=True, omit_defaults=True):
    """A data set on one node."""

    rows: Told | None = None
    """None: fewer than LEAST_COUNT, or unknown."""
    shape: Dims = ()
    """Of one example of arrays or images; () for a table."""
    label: Word = ""
    """The column that holds the label; '' without one."""
    columns: Annotated[dict[Word, ColumnFigures], Meta(max_length=FEW)] = {}
    """Empty if the node has fewer rows than `min_rows`."""
    notes: Texts = ()
    problem: Text = ""
    """Why the files cannot be read."""

    def __post_init__(self) -> None:
        if self.places > 1 << 40 or not self.places or (self.columns and self.rows is None):
            raise ValueError("the columns have no rows, or an impossible shape")
        for name, column in self.columns.items():
            edges = [edge for first, end, _ in column.runs for edge in (first, end)]
            counted = max(sum(column.words.values()), sum(run[2] for run in column.runs))
            if counted > self.values(name) or edges != sorted(edges) or any(first == end for first, end, _ in column.runs):
                raise ValueError("the counts of a column do not fit its rows")
            numeric = column.kind in ("number", "time")
            if (column.words and numeric) or (column.moments is not None and not (numeric and self.values(name))):
                raise ValueError("the figures of a column do not fit its kind")

    @property
    def places(self) -> int:
        """Values of a channel in one row."""
        return prod(self.shape[1:])

    def values(self, name: str) -> int:
        """The number of values in a column. Missing ones count if there are too few to tell."""
        return ((self.rows or 0) - (self.columns[name].missing or 0)) * (1 if name == self.label else self.places)
