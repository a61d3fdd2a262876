"""The statistics of a data set over all nodes, and the coordinator's reply from which they are built.

The command `fogctl data stats` collects each node's statistics, merges them, and prints them with findings, which are
warnings about the data. For privacy, a node never reports a count of rows below 10.
"""

from __future__ import annotations

from typing import Literal

from msgspec import Struct

from fog_common.wire.data.data_stats import StatsAnswer
from fog_common.wire.data.inputs import ColumnKind

FindingKind = Literal[
    "no_answer", "refused", "unreadable", "few_rows", "withheld", "shape", "missing_column", "kind",
    "missing_values", "constant", "missing_class", "rare_words", "unit", "outlier"
]  # fmt: skip
"""The kinds of finding, which docs/how-to/data-stats.md explains. Among the less obvious ones, `withheld` means that a
node's owner forbids some statistics, `kind` that a column has another type of value than on other nodes, `rare_words`
that some words may be misspelt, and `unit` that a column seems to be in another unit.
"""


class RelayedStats(Struct, frozen=True, kw_only=True):
    """One node's statistics, as the coordinator relays them."""

    answer: StatsAnswer | None = None
    """It is null if the node has not answered yet. Repeat the request to fetch the answer later."""
    absent: str = ""
    """If not empty, the reason why no answer is to be expected."""


class Histogram(Struct, frozen=True, kw_only=True):
    edges: tuple[float, ...]
    counts: tuple[int, ...]
    """There is one more count than `edges`: the first lies below all edges, and the last above. Counts are estimates
    where a node has merged bins.
    """


class ColumnStats(Struct, frozen=True, kw_only=True):
    """One column of a table or one channel of an array, on one node or on all."""

    name: str
    kind: ColumnKind
    missing: int
    """The number of rows without a value, apart from those on the nodes that `few_missing` counts."""
    few_missing: int = 0
    """The number of nodes on which 1 to 9 values are missing."""
    mean: float | None = None
    """Times are in seconds since 1970."""
    deviation: float | None = None
    """The standard deviation."""
    quartiles: tuple[float, ...] = ()
    """Estimated from the histogram."""
    histogram: Histogram | None = None
    """Only the statistics over all nodes have a histogram."""
    counts: dict[str, int] = {}
    """The number of rows with each category, boolean or class, the most frequent first. A node counts only if it has at
    least 10 such rows.
    """
    distance: float | None = None
    """How far one node's values are from those of the other nodes, from 0 (alike) to 1 (no overlap)."""


class ObjectStats(Struct, frozen=True, kw_only=True):
    """One class of photos with boxes. A node counts only if at least 10 of its photos show the class."""

    name: str
    photos: int
    boxes: int


class NodeStats(Struct, frozen=True, kw_only=True):
    node: str
    rows: int | None = None
    """The number of rows, or null if it is unknown or below 10."""
    distance: float | None = None
    """The largest of its columns' distances."""
    farthest: str = ""
    """The column with that distance."""
    columns: tuple[ColumnStats, ...] = ()
    """Empty if the node has given no statistics; a finding says why."""
    notes: tuple[str, ...] = ()
    """What the node has inferred or left out while reading its files."""
    objects: tuple[ObjectStats, ...] = ()
    """The classes of photos with boxes."""


class DataFinding(Struct, frozen=True, kw_only=True):
    """A problem in the data of some nodes, or the reason why they gave no statistics."""

    kind: FindingKind
    nodes: tuple[str, ...]
    column: str = ""
    text: str
    """A line for a person, which begins with the nodes."""


class DataStats(Struct, frozen=True, kw_only=True):
    """A data set over all nodes, with the fields of `fogctl data stats --json`."""

    data: str
    """The name of the data set."""
    rows: int
    """The total rows of the nodes that have given statistics."""
    label: str
    """The column with the label; '' without one."""
    columns: tuple[ColumnStats, ...]
    nodes: tuple[NodeStats, ...]
    findings: tuple[DataFinding, ...]
    objects: tuple[ObjectStats, ...] = ()
    """The classes of photos with boxes, the one with the most boxes first."""
